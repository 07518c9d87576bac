//! The headers that the proxy reads, removes and adds.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};

use super::client::Client;
use super::routes::Trusted;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(super) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// A header's value. Text that cannot be one, such as a line break, gives an empty value.
pub(super) fn value(text: impl Into<Bytes>) -> HeaderValue {
    HeaderValue::from_maybe_shared(text.into()).unwrap_or(HeaderValue::from_static(""))
}

/// The elements of a comma-separated list in all lines of a header.
pub(super) fn elements(headers: &HeaderMap, name: HeaderName) -> impl DoubleEndedIterator<Item = &[u8]> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b',')).map(<[u8]>::trim_ascii)
}

pub(super) fn lists(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    elements(headers, name).any(|element| element.eq_ignore_ascii_case(token.as_bytes()))
}

pub(super) fn starts_with(text: &[u8], prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// Replaces the lines of a header by one line, which ends with `last`.
pub(super) fn join(headers: &mut HeaderMap, name: HeaderName, separator: &str, last: Option<&HeaderValue>) {
    let lines: Vec<_> = headers.get_all(&name).iter().chain(last).map(HeaderValue::as_bytes).collect();
    let line = value(lines.join(separator.as_bytes()));
    headers.insert(name, line);
}

/// Removes the headers that concern only one connection, and those whose name `also` accepts.
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap, also: impl Fn(&str) -> bool) {
    let listed = elements(headers, header::CONNECTION).filter(|name| !name.eq_ignore_ascii_case(b"keep-alive"));
    let listed: Vec<_> = listed.filter_map(|name| HeaderName::from_bytes(name).ok()).collect();
    for name in listed {
        headers.remove(name);
    }
    let is_removed = |name: &&HeaderName| match name.as_str() {
        "connection" | "keep-alive" | "te" | "transfer-encoding" | "upgrade" | "http2-settings" => true,
        "proxy-connection" | "proxy-authenticate" | "proxy-authorization" => true,
        name => also(name),
    };
    while let Some(name) = headers.keys().find(is_removed).cloned() {
        headers.remove(name);
    }
}

/// Where a request comes from, after the word of trusted proxies.
pub(super) struct Origin {
    pub address: IpAddr,
    pub is_https: bool,
    is_trusted: bool,
}

impl Origin {
    pub fn new(client: &Client, headers: &HeaderMap, trusted: &Trusted) -> Self {
        let is_trusted = trusted.contains(client.address);
        let mut origin = Self { address: client.address, is_https: client.accepted.tls.is_some(), is_trusted };
        if !is_trusted {
            return origin;
        }
        let hops = |name: HeaderName, parameter: &str| -> Vec<&[u8]> {
            if headers.contains_key(&name) {
                return elements(headers, name).collect();
            }
            let pairs = elements(headers, header::FORWARDED).flat_map(|element| element.split(|&byte| byte == b';'));
            let pairs = pairs.map(<[u8]>::trim_ascii).filter(|pair| starts_with(pair, parameter));
            pairs.map(|pair| &pair[parameter.len()..]).collect()
        };
        // Each proxy appends its client, so everything before the last untrusted address may be forged.
        for hop in hops(X_FORWARDED_FOR, "for=").into_iter().rev() {
            origin.address = parse_hop(hop).unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            if !trusted.contains(origin.address) {
                break;
            }
        }
        origin.is_https |= hops(X_FORWARDED_PROTO, "proto=").first().is_some_and(|proto| starts_with(proto, "https"));
        origin
    }

    /// Whether a request's header must not reach a backend.
    pub fn is_forged(&self, name: &str) -> bool {
        // CGI and its descendants read `_` as `-`, and turn `Proxy` into the variable `HTTP_PROXY`.
        let is_like = |pattern: &str| {
            name.len() >= pattern.len()
                && name.bytes().zip(pattern.bytes()).all(|(a, b)| a == b || (a, b) == (b'_', b'-'))
        };
        let is_forwarding = name == "forwarded" || is_like("x-forwarded") || is_like("x-real-ip");
        name == "proxy" || (is_forwarding && (!self.is_trusted || name.contains('_')))
    }

    /// Tells the backend about the client. The headers of untrusted clients are already gone.
    pub fn describe(&self, client: &Client, host: &HeaderValue, headers: &mut HeaderMap) {
        let proto = if self.is_https { "https" } else { "http" };
        let has_chain = self.is_trusted && headers.contains_key(header::FORWARDED);
        let is_direct = self.address == client.address;
        let address = if is_direct { client.address_text.clone() } else { value(self.address.to_string()) };
        let (hop, text) = if has_chain { (client.address, &client.address_text) } else { (self.address, &address) };
        let (open, close) = if hop.is_ipv6() { ("for=\"[", "]\";host=\"") } else { ("for=", ";host=\"") };
        let parts =
            [open.as_bytes(), text.as_bytes(), close.as_bytes(), host.as_bytes(), b"\";proto=", proto.as_bytes()];
        let forwarded = value(parts.concat());
        if self.is_trusted {
            if !is_direct {
                headers.entry(X_FORWARDED_FOR).or_insert(address.clone());
            }
            join(headers, X_FORWARDED_FOR, ", ", Some(&client.address_text));
            join(headers, header::FORWARDED, ", ", Some(&forwarded));
        } else {
            headers.insert(X_FORWARDED_FOR, address.clone());
            headers.insert(header::FORWARDED, forwarded);
        }
        headers.insert(X_REAL_IP, address);
        headers.entry(X_FORWARDED_HOST).or_insert_with(|| host.clone());
        headers.entry(X_FORWARDED_PROTO).or_insert(HeaderValue::from_static(proto));
    }
}

/// Reads an address that may have quotes, brackets and a port.
fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let hop = std::str::from_utf8(hop).ok()?.trim_matches('"');
    let address =
        hop.parse::<SocketAddr>().map(|address| address.ip()).or_else(|_| hop.trim_matches(['[', ']']).parse());
    address.ok().as_ref().map(IpAddr::to_canonical)
}
