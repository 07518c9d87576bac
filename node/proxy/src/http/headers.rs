//! The headers that the proxy reads, removes and adds.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};

use super::client::Client;
use super::routes::Trusted;

pub(super) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(super) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(super) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(super) const EVENT_STREAM: &str = "text/event-stream";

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
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name.as_str()) || also(name.as_str())).cloned() {
        headers.remove(name);
    }
}

pub(super) fn is_hop_by_hop(name: &str) -> bool {
    matches!(name, "connection" | "keep-alive" | "te" | "transfer-encoding" | "upgrade" | "http2-settings")
        || matches!(name, "proxy-connection" | "proxy-authenticate" | "proxy-authorization")
}

/// Removes a header, and those that CGI or PHP would read as the same one. They turn `-` and `.` into `_`.
pub(super) fn remove_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let variable = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'_' };
    let is_same = |other: &&HeaderName| other.as_str().bytes().map(variable).eq(name.as_str().bytes().map(variable));
    while let Some(other) = headers.keys().find(is_same).cloned() {
        headers.remove(other);
    }
}

/// Leaves a response one plain `Content-Length`, or none. HTTP/2 clients refuse anything else.
pub(super) fn merge_lengths(headers: &mut HeaderMap) {
    let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let mut lines = headers.get_all(header::CONTENT_LENGTH).iter();
    if lines.next().is_none_or(|line| is_number(line.as_bytes())) && lines.next().is_none() {
        return;
    }
    let lengths: Vec<_> = elements(headers, header::CONTENT_LENGTH).collect();
    let length = lengths.first().filter(|first| is_number(first) && lengths.iter().all(|other| other == *first));
    match length.map(|length| value(length.to_vec())) {
        Some(length) => headers.insert(header::CONTENT_LENGTH, length),
        None => headers.remove(header::CONTENT_LENGTH),
    };
}

pub(super) fn scheme(is_https: bool) -> &'static str {
    if is_https { "https" } else { "http" }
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
        // The proxy's own connection says nothing about its client's. Traefik states `wss` for a WebSocket.
        if let Some(proto) = hops(X_FORWARDED_PROTO, "proto=").first().filter(|proto| !proto.is_empty()) {
            let proto = proto.strip_prefix(b"\"").unwrap_or(proto);
            origin.is_https = starts_with(proto, "https") || starts_with(proto, "wss");
        }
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
        let proto = scheme(self.is_https);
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
