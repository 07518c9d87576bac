//! The settings and the state of a machine's proxy, as other machines see them.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The default port of `--http`.
pub const HTTP_PORT: u16 = 80;
/// The default port of `--https`.
pub const HTTPS_PORT: u16 = 443;
/// The maximum length of [`ProxyState::trouble`], in characters.
const TROUBLE_MAX: usize = 500;

/// A part of a machine's `listeners` record. A machine with default settings and without routes omits it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ProxyState {
    /// The TCP ports that the proxy uses while routes exist. `None` stands for the default ports.
    pub ports: Option<Vec<u16>>,
    /// The addresses at which the proxy listens now.
    pub listening: Vec<SocketAddr>,
    /// Why the proxy does not serve one of its addresses.
    pub trouble: Option<String>,
}

impl ProxyState {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The TCP ports that the proxy uses while routes exist.
    pub fn ports(&self) -> &[u16] {
        self.ports.as_deref().unwrap_or(&[HTTP_PORT, HTTPS_PORT])
    }

    /// Truncates the lists and the text, and removes control characters.
    pub(super) fn bound(&mut self) {
        self.ports.iter_mut().for_each(|ports| ports.truncate(2));
        self.listening.truncate(2);
        if let Some(trouble) = &mut self.trouble {
            *trouble = trouble.chars().filter(|c| !c.is_control()).take(TROUBLE_MAX).collect();
        }
    }
}
