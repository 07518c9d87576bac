//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Obtains and inspects the certificates of routes. The crate knows nothing about the cluster, and stores nothing.
//!
//! | Source of a [`Certificate`] | Entry point |
//! |---|---|
//! | An ACME authority | [`Account::register`] once, then [`Account::validate`] and [`Account::collect`] for each host |
//! | The cluster's authority for private names | [`Authority::generate`] once, then [`Authority::issue`] |
//! | A user's secret | [`Certificate::from_pem`] |
//!
//! Hosts are in lower case, have no final dot, and may start with `*.`. Times are seconds since the Unix epoch.

mod account;
mod authority;
mod certificate;
mod dns;
mod error;
mod issuance;
mod order;
mod pem;
mod renewal;
mod retries;
#[cfg(test)]
mod tests;
mod transport;

pub use account::{Account, Directory, ExternalAccount};
pub use authority::{Authority, challenge_certificate, self_signed};
pub use certificate::{Certificate, validity};
pub use dns::{Dns, TsigKey};
pub use error::{Error, ErrorKind};
pub use issuance::ValidatedOrder;
pub use order::{Method, ORDER_TIMEOUT};
pub use renewal::{RenewalInfo, Suggestion};

/// Whether `name` consists of DNS labels that are safe in a certificate and as the argument of a command.
fn is_plain_name(name: &str) -> bool {
    let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    let is_label =
        |label: &str| (1..=63).contains(&label.len()) && !label.starts_with('-') && label.bytes().all(is_plain);
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns `host` without the `*.` of a wildcard, or an error if it is not a host name.
fn base_name(host: &str) -> Result<&str, Error> {
    let base = host.strip_prefix("*.").unwrap_or(host);
    if is_plain_name(base) && base.parse::<std::net::IpAddr>().is_err() {
        return Ok(base);
    }
    Err(Error::invalid(format!("{host:?} is not a host name in lower case")))
}
