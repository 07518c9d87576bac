//! The value of `--bootstrap`: the address or DNS name of cluster members.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::Deserialize;

use super::LISTEN_PORT;

/// Maximum length of a DNS name (RFC 1035).
const NAME_CHARS_MAX: usize = 254;

/// An IP address or a DNS name, with the port of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
#[non_exhaustive]
pub struct Bootstrap {
    pub host: String,
    pub port: u16,
}

impl FromStr for Bootstrap {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bracketed = || text.strip_prefix('[')?.strip_suffix(']')?.parse::<Ipv6Addr>().ok().map(IpAddr::V6);
        let ip = text.parse::<IpAddr>().ok().or_else(bracketed);
        let found = match text.parse::<SocketAddr>().ok().or(ip.map(|ip| SocketAddr::new(ip, LISTEN_PORT))) {
            Some(address) if address.ip().is_unspecified() => None,
            Some(address) => Some(Self { host: address.ip().to_string(), port: address.port() }),
            None => named(text),
        };
        found.filter(|found| found.port != 0).ok_or_else(|| {
            format!(
                "{text:?} is not a valid bootstrap address; use HOST or HOST:PORT, with an IP address or a DNS name"
            )
        })
    }
}

fn named(text: &str) -> Option<Bootstrap> {
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, LISTEN_PORT),
    };
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_name = host.len() <= NAME_CHARS_MAX && host.strip_suffix('.').unwrap_or(host).split('.').all(is_label);
    // The resolver would read digits alone as an abbreviated address.
    let is_numeric = host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (is_name && !is_numeric).then(|| Bootstrap { host: host.into(), port })
}

impl TryFrom<String> for Bootstrap {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for Bootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}
