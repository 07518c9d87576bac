//! The address `ssh://[USER@]HOST[:PORT]`.
//!
//! The user and the host consist only of characters that mean nothing to a shell, and neither starts with a hyphen.
//! `ssh` may put them into a `ProxyCommand`, and must not take them for an option.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::BadEndpoint;

/// The start of every SSH address.
pub const SCHEME: &str = "ssh://";

/// A machine, as the user's `ssh` knows it. The host may be an alias in the configuration of `ssh`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    user: Option<String>,
    /// An IPv6 address has no brackets.
    host: String,
    port: Option<u16>,
}

impl Address {
    /// Converts the destination and the port of an `ssh` command line.
    ///
    /// # Errors
    ///
    /// The destination has special characters.
    pub fn of_destination(text: &str, port: Option<u16>) -> Result<Self, BadEndpoint> {
        if text.starts_with(SCHEME) {
            let address: Self = text.parse()?;
            return Ok(Self { port: port.or(address.port), ..address });
        }

        let (user, host) = split_user(text);
        Self::checked(user, host, port).map_err(|why| BadEndpoint { text: text.into(), why })
    }

    /// Returns the arguments that name the machine to `ssh`. They end its options.
    pub(super) fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(port) = self.port {
            arguments.extend(["-p".into(), port.to_string()]);
        }
        if let Some(user) = &self.user {
            arguments.extend(["-l".into(), user.clone()]);
        }
        arguments.extend(["--".into(), self.host.clone()]);
        arguments
    }

    fn checked(user: Option<&str>, host: &str, port: Option<u16>) -> Result<Self, &'static str> {
        if user.is_some_and(|user| !is_word(user, "._-+@")) {
            return Err("the user is not a valid name");
        }
        if !is_word(host, "._-+:%") {
            return Err("the host is not a valid name or address");
        }
        if port == Some(0) {
            return Err(BAD_PORT);
        }
        Ok(Self { user: user.map(Into::into), host: host.into(), port })
    }
}

const BAD_PORT: &str = "the port must be a number from 1 to 65535";

fn is_word(text: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed)
}

/// Splits at the last `@`, because the name of a user may have one too.
fn split_user(text: &str) -> (Option<&str>, &str) {
    text.rsplit_once('@').map_or((None, text), |(user, rest)| (Some(user), rest))
}

impl FromStr for Address {
    type Err = BadEndpoint;

    fn from_str(text: &str) -> Result<Self, BadEndpoint> {
        let bad = |why| BadEndpoint { text: text.into(), why };
        let rest = text.strip_prefix(SCHEME).ok_or_else(|| bad("expected ssh://[USER@]HOST[:PORT]"))?;
        let (user, rest) = split_user(rest.strip_suffix('/').unwrap_or(rest));

        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !rest.ends_with(']') => (host, Some(port.parse().map_err(|_| bad(BAD_PORT))?)),
            _ => (rest, None),
        };
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']').ok_or_else(|| bad("the closing bracket is missing"))?,
            None if host.contains(':') => return Err(bad("an IPv6 address must be in brackets")),
            None => host,
        };
        Self::checked(user, host, port).map_err(bad)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        write!(f, "{SCHEME}{user}{host}{port}")
    }
}

impl TryFrom<String> for Address {
    type Error = BadEndpoint;

    fn try_from(text: String) -> Result<Self, BadEndpoint> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_its_text_and_becomes_arguments() {
        for (text, arguments) in [
            ("ssh://m1", "-- m1"),
            ("ssh://root@m1.example:2222", "-p 2222 -l root -- m1.example"),
            ("ssh://ada@corp@[::1]", "-l ada@corp -- ::1"),
            ("ssh://[::1]:22", "-p 22 -- ::1"),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
            assert_eq!(address.arguments().join(" "), arguments);
        }
    }

    #[test]
    fn options_and_shell_syntax_are_refused() {
        for rest in ["", "@m1", "-v", "-v@m1", "a@-v", "a b", "$(a)", "a;b@m1", "m1/a", "m1:0", "m1:x", "::1", "[::1"] {
            assert!(format!("ssh://{rest}").parse::<Address>().is_err(), "{rest}");
        }
        assert!("root@m1".parse::<Address>().is_err());
    }

    #[test]
    fn a_destination_becomes_an_address() {
        for (destination, port, text) in [
            ("root@m1", None, "ssh://root@m1"),
            ("root@::1", Some(2222), "ssh://root@[::1]:2222"),
            ("ssh://m1:23", None, "ssh://m1:23"),
        ] {
            assert_eq!(Address::of_destination(destination, port).unwrap().to_string(), text);
        }
    }
}
