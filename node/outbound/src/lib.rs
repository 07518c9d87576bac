//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Connections to the addresses that users name, such as webhooks, mail servers and log receivers.
//!
//! A peer makes these connections from its machine's own network, where the firewall rules for tasks do not apply. A
//! [`Guard`] therefore checks each address after it is resolved, and the connection goes to that same address.
//!
//! | Module | Contents |
//! |---|---|
//! | `guard` | The guard's interface, and checked name resolution |
//! | `http` | The HTTP client |
//!
//! # Invariants
//!
//! - A peer connects on a namespace's behalf only through this crate, and only to the address that the guard has
//!   checked.

mod guard;
mod http;
#[cfg(test)]
mod tests;

pub use guard::{Guard, Unrestricted, connect, resolve};
pub use http::{Client, Request, Response, host_of};

/// The reason why a request has no response. It never contains a URL's path or credentials, which may be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL, a header or a certificate is malformed. A retry cannot help.
    #[error("{0}")]
    Invalid(String),
    /// The guard forbids the address.
    #[error("{0}")]
    Refused(String),
    /// The name does not resolve, or the connection failed or timed out.
    #[error("{0}")]
    Unreachable(String),
}
