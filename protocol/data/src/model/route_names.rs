//! The syntax of the host names, domains, paths and address ranges of routes, and the names below the cluster domain.
//!
//! Each parser returns the normal form of its text, which is the only one that peers store, or an error message.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::app::is_dns_label;
use crate::base::ids::{AppId, hex};

/// The domain in a namespace's policy that covers all names.
pub(crate) const ALL_DOMAINS: &str = "*";
/// The maximum length of a DNS name, in bytes.
const NAME_BYTES_MAX: usize = 253;
/// The maximum length of one of its labels.
const LABEL_BYTES_MAX: usize = 63;
/// The maximum length of a path prefix, in bytes.
const PATH_BYTES_MAX: usize = 256;
/// The number of hexadecimal digits at the end of an automatic name that would be ambiguous without them.
const HASH_DIGITS: usize = 16;

/// Shortens and escapes a user's text for a message.
pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.escape_debug().take(80).collect::<String>())
}

/// Returns an error message unless `normal` accepts a text and leaves it as it is.
pub(super) fn unless_normal(text: &str, normal: fn(&str) -> Result<String, String>) -> Option<String> {
    match normal(text) {
        Ok(normal) => (normal != text).then(|| format!("write {} as '{normal}'", quoted(text))),
        Err(message) => Some(message),
    }
}

/// Parses a domain, such as `example.com` or `test`.
pub(crate) fn domain(text: &str) -> Result<String, String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let advice = if !name.is_ascii() {
        "write an international name in its ASCII form, such as xn--bcher-kva.example"
    } else if name.parse::<IpAddr>().is_ok() || name.rsplit('.').take(1).all(|last| last.parse::<u64>().is_ok()) {
        "use a name, not an address"
    } else if name.contains([':', '/']) {
        "leave out the scheme, the port and the path"
    } else if name.contains('*') {
        "only a route's host can have a wildcard, as its whole first label; a domain covers its subdomains"
    } else if name.len() > NAME_BYTES_MAX || !name.split('.').all(is_dns_label) {
        "use at most 253 characters, in labels of at most 63 letters, digits and inner hyphens"
    } else {
        return Ok(name);
    };
    Err(format!("invalid name {}; {advice}", quoted(text)))
}

/// Parses the cluster domain, which leaves room for one more label.
pub(super) fn cluster_domain(text: &str) -> Result<String, String> {
    let (name, most) = (domain(text)?, NAME_BYTES_MAX - LABEL_BYTES_MAX - 1);
    if name.len() > most { Err(format!("the cluster domain can have at most {most} characters")) } else { Ok(name) }
}

/// Parses the host of a route: a name, or `*.` and a domain.
pub fn host(text: &str) -> Result<String, String> {
    let name = match text.strip_prefix("*.") {
        Some(rest) => format!("*.{}", domain(rest)?),
        None => domain(text)?,
    };
    if name.len() > NAME_BYTES_MAX || !name.contains('.') && name != "localhost" {
        return Err(format!("invalid host {}; use a full name such as shop.example.com, or auto", quoted(text)));
    }
    Ok(name)
}

/// Whether a host is a domain or lies below it.
pub(crate) fn is_within(host: &str, domain: &str) -> bool {
    domain == ALL_DOMAINS || host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Parses a path prefix. It has no character that a client could encode in two ways with different meanings.
pub fn path_prefix(text: &str) -> Result<String, String> {
    let path = text.strip_suffix('/').unwrap_or(text);
    let is_segment = |segment: &str| {
        !matches!(segment, "" | "." | "..") && segment.chars().all(|c| c.is_ascii_alphanumeric() || "-._~".contains(c))
    };
    if !text.starts_with('/') || path.len() > PATH_BYTES_MAX || !path.split('/').skip(1).all(is_segment) {
        return Err(format!(
            "invalid path {}; use a prefix such as /api, which also covers the paths below it, with at most \
             {PATH_BYTES_MAX} letters, digits and -._~/",
            quoted(text)
        ));
    }
    Ok(if path.is_empty() { "/" } else { path }.into())
}

/// Parses an address, or a range such as `10.0.0.0/8`. The normal form always has a prefix length.
pub fn address_range(text: &str) -> Result<String, String> {
    let invalid = || format!("invalid address range {}; use a form such as 192.0.2.7 or 10.0.0.0/8", quoted(text));
    let (address, length) = text.split_once('/').map_or((text, None), |(address, length)| (address, Some(length)));
    // The proxy sees a mapped address as the IPv4 address that it stands for.
    let address = address.parse::<IpAddr>().ok().filter(|address| address.to_canonical() == *address);
    let address = address.ok_or_else(invalid)?;
    let bits: u32 = if address.is_ipv4() { 32 } else { 128 };
    let length = length.map_or(Some(bits), |length| length.parse().ok().filter(|length| *length <= bits));
    let length = length.ok_or_else(invalid)?;
    let mask = u128::MAX.checked_shl(bits - length).unwrap_or(0);
    let first = match address {
        IpAddr::V4(address) => IpAddr::from(Ipv4Addr::from_bits(address.to_bits() & mask as u32)),
        IpAddr::V6(address) => IpAddr::from(Ipv6Addr::from_bits(address.to_bits() & mask)),
    };
    Ok(format!("{first}/{length}"))
}

/// The first label of a service's name below the cluster domain: `SERVICE-APP-NAMESPACE`.
///
/// That form identifies the service if only the app's name has hyphens. Any other label ends in a hash of the three
/// names, which no label of the first form does.
pub fn auto_label(app: &AppId, service: &str) -> String {
    let whole = format!("{service}-{}-{}", app.name, app.namespace);
    if is_dns_label(&whole) && !service.contains('-') && !app.namespace.contains('-') && !is_hash(&app.namespace) {
        return whole;
    }
    let names = format!("{service}/{}/{}", app.name, app.namespace);
    let hash = hex(&blake3::derive_key("rialto route name 1", names.as_bytes())[..HASH_DIGITS / 2]);
    // Certificate authorities refuse some names with two hyphens in a row.
    let words: Vec<&str> = whole.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let mut start = words.join("-").to_ascii_lowercase();
    start.truncate(LABEL_BYTES_MAX - HASH_DIGITS - 1);
    format!("{}-{hash}", start.trim_end_matches('-'))
}

/// Whether a label could be the [automatic one](auto_label) of a service in a namespace for which `is_meant` holds.
/// A hash does not reveal its namespace, so it always could.
pub fn may_be_auto_label(label: &str, is_meant: impl Fn(&str) -> bool) -> bool {
    label.rsplit_once('-').is_some_and(|(start, last)| is_hash(last) || start.contains('-') && is_meant(last))
}

fn is_hash(word: &str) -> bool {
    word.len() == HASH_DIGITS && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn texts_get_one_normal_form() {
        assert_eq!(host("Shop.Example.COM.").unwrap(), "shop.example.com");
        assert_eq!(host("*.Example.com").unwrap(), "*.example.com");
        assert_eq!(host("localhost").unwrap(), "localhost");
        assert_eq!(
            ["/", "/api/", "/.well-known"].map(|text| path_prefix(text).unwrap()),
            ["/", "/api", "/.well-known"]
        );
        let ranges = ["192.0.2.7", "10.1.2.3/8", "1.2.3.4/0", "2001:DB8::1/32", "::1/0"];
        let normal = ["192.0.2.7/32", "10.0.0.0/8", "0.0.0.0/0", "2001:db8::/32", "::/0"];
        assert_eq!(ranges.map(|text| address_range(text).unwrap()), normal);
    }

    #[test]
    fn an_invalid_text_gets_advice() {
        let long = format!("{}test", "abc.".repeat(63));
        for (text, advice) in [
            ("bücher.example", "ASCII form"),
            ("192.0.2.1", "not an address"),
            ("::1", "not an address"),
            ("https://a.test", "the scheme"),
            ("a.test:80", "the port"),
            ("a.*.test", "first label"),
            ("*", "first label"),
            ("shop", "full name"),
            ("", "labels"),
            ("a..test", "labels"),
            ("a_b.test", "labels"),
            ("a.test\n", "labels"),
            (long.as_str(), "253"),
        ] {
            let message = host(text).unwrap_err();
            assert!(message.contains(advice) && !message.contains('\n'), "{text}: {message}");
        }
        for text in ["", "api", "//", "/a//b", "/a/../b", "/a/*", "/a%2fb", "/a?b", "/a b"] {
            assert!(path_prefix(text).is_err(), "{text}");
        }
        for text in ["", "10.0.0.0/33", "10.0.0/8", "10.0.0.0/", "::ffff:10.0.0.1", "any"] {
            assert!(address_range(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_domain_covers_whole_labels() {
        let covered = ["a.test", "b.a.test", "*.a.test", "ba.test", "*.test"].map(|host| is_within(host, "a.test"));
        assert_eq!(covered, [true, true, true, false, false]);
    }

    #[test]
    fn no_two_services_get_the_same_label() {
        let label = |service: &str, name: &str, namespace: &str| {
            auto_label(&AppId { namespace: namespace.into(), name: name.into(), generation: 1 }, service)
        };
        assert_eq!(label("web", "shop-feature-x", "team"), "web-shop-feature-x-team");
        let (long, longer, hashed) = ("a".repeat(62), "a".repeat(63), label("A", "b", "a"));
        let names = ["a", "b", "a-b", "b-a", "a--b", &hashed[hashed.len() - HASH_DIGITS..], &long, &longer];
        let mut seen = BTreeSet::new();
        for service in names.into_iter().chain(["A", "a_b", "_", "xn-"]) {
            for app in names.into_iter().chain(["a_b"]) {
                for namespace in names {
                    let label = label(service, app, namespace);
                    assert!(is_dns_label(&label) && label.get(2..4) != Some("--"), "{label}");
                    assert!(may_be_auto_label(&label, |last| last == namespace), "{label}");
                    assert!(seen.insert(label), "{service} {app} {namespace}");
                }
            }
        }
    }
}
