//! Peer addresses.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The address of a peer's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A Unix socket. Anyone who can open it has administrator access.
    Socket(PathBuf),
    /// A TCP address, which requires a token.
    Tcp {
        /// A host name or an IP address. An IPv6 address has no brackets.
        host: String,
        port: u16,
    },
}

/// The error for a string that is not a valid [`Endpoint`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not a peer address: {why}")]
pub struct BadEndpoint {
    pub text: String,
    pub why: &'static str,
}

impl Endpoint {
    /// Parses `https://HOST[:PORT]`, for [`crate::Client::over_tls`].
    ///
    /// # Errors
    ///
    /// The text has another form.
    pub fn parse_https(text: &str) -> Result<Self, BadEndpoint> {
        let bad = |why| BadEndpoint { text: text.to_string(), why };
        let rest = text.strip_prefix("https://").ok_or_else(|| bad("expected https://HOST:PORT"))?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let port = if rest.ends_with(']') || !rest.contains(':') { ":443" } else { "" };
        format!("http://{rest}{port}").parse().map_err(|error: BadEndpoint| bad(error.why))
    }

    /// Returns the value of the `Host` header.
    pub(crate) fn authority(&self) -> String {
        match self {
            Endpoint::Socket(_) => "localhost".into(),
            Endpoint::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Endpoint::Tcp { host, port } => format!("{host}:{port}"),
        }
    }
}

/// Parses `http://HOST:PORT`, `unix:PATH`, or a path that starts with `/` or `.`.
impl FromStr for Endpoint {
    type Err = BadEndpoint;

    fn from_str(text: &str) -> Result<Self, BadEndpoint> {
        let bad = |why| BadEndpoint { text: text.to_string(), why };
        if let Some(path) = text.strip_prefix("unix:") {
            let path = path.strip_prefix("//").unwrap_or(path);
            return if path.is_empty() { Err(bad("the path is missing")) } else { Ok(Self::Socket(path.into())) };
        }
        if text.starts_with(['/', '.']) {
            return Ok(Self::Socket(text.into()));
        }
        if text.starts_with("https://") {
            return Err(bad("an HTTPS address needs Endpoint::parse_https and Client::over_tls"));
        }
        let rest = text.strip_prefix("http://").ok_or_else(|| bad("expected http://HOST:PORT or unix:PATH"))?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = rest.rsplit_once(':').ok_or_else(|| bad("the port is missing"))?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port > 0)
            .ok_or_else(|| bad("the port must be a number from 1 to 65535"))?;
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']').ok_or_else(|| bad("the closing bracket is missing"))?,
            None if host.contains(':') => return Err(bad("an IPv6 address must be in brackets")),
            None => host,
        };
        if host.is_empty() || host.contains(|c: char| c.is_whitespace() || c.is_control() || "/?#@[]".contains(c)) {
            return Err(bad("the host is not a valid name or address"));
        }
        Ok(Self::Tcp { host: host.to_string(), port })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Socket(path) => write!(f, "{}", path.display()),
            Endpoint::Tcp { .. } => write!(f, "http://{}", self.authority()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed() {
        let tcp = |host: &str, port| Ok(Endpoint::Tcp { host: host.into(), port });
        for (text, endpoint) in [
            ("/run/r.sock", Ok(Endpoint::Socket("/run/r.sock".into()))),
            ("./r.sock", Ok(Endpoint::Socket("./r.sock".into()))),
            ("unix:///run/r.sock", Ok(Endpoint::Socket("/run/r.sock".into()))),
            ("unix:r.sock", Ok(Endpoint::Socket("r.sock".into()))),
            ("http://m1:7401", tcp("m1", 7401)),
            ("http://10.0.0.1:80/", tcp("10.0.0.1", 80)),
            ("http://[::1]:80", tcp("::1", 80)),
        ] {
            assert_eq!(text.parse::<Endpoint>(), endpoint, "{text}");
        }
        for text in [
            "",
            "m1",
            "m1:80",
            "https://m1:80",
            "http://",
            "http://:1",
            "http://m1",
            "http://m1:0",
            "http://m1:x",
            "http://::1:80",
            "http://[::1:80",
            "http://a b:1",
            "http://a@b:1",
            "http://a/b:1",
            "unix:",
        ] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }

    #[test]
    fn https_addresses_have_a_default_port() {
        for (text, host, port) in [("https://a:1/", "a", 1), ("https://a", "a", 443), ("https://[::1]", "::1", 443)] {
            assert_eq!(Endpoint::parse_https(text), Ok(Endpoint::Tcp { host: host.into(), port }));
        }
        for text in ["http://a:1", "https://", "https://a/b", "/run/r.sock"] {
            assert!(Endpoint::parse_https(text).is_err(), "{text}");
        }
    }

    #[test]
    fn display_and_parse_round_trip() {
        for text in ["/run/r.sock", "http://m1:7401", "http://[::1]:80"] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        }
    }
}
