//! The cookie that keeps a client at one task.
//!
//! Its name and its value are digests of names that every machine knows. All proxies therefore agree without a shared key,
//! and the cookie reveals no address.

use hyper::HeaderMap;
use hyper::header::{self, HeaderValue};
use sha2::{Digest, Sha256};

use super::headers;

pub(super) struct Cookie {
    /// The name and `=`. Each service has its own, because several can share a host.
    start: String,
}

impl Cookie {
    pub fn new(service: &str) -> Self {
        Self { start: format!("rialto-{:08x}=", digest(service) >> 32) }
    }

    /// The ticket that a request has.
    pub fn read(&self, headers: &HeaderMap) -> Option<u64> {
        let mut cookies = headers.get(header::COOKIE)?.as_bytes().split(|&byte| byte == b';');
        let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(self.start.as_bytes()))?;
        u64::from_str_radix(std::str::from_utf8(value).ok()?, 16).ok()
    }

    /// The cookie grants nothing, so pages of other sites may send it. Browsers allow that only for a secure cookie.
    pub fn set(&self, ticket: u64, is_secure: bool) -> HeaderValue {
        let scope = if is_secure { "Secure; SameSite=None" } else { "SameSite=Lax" };
        headers::value(format!("{}{ticket:016x}; Path=/; HttpOnly; {scope}", self.start))
    }
}

/// The cookie's value for a task.
pub(super) fn ticket(task: &str) -> u64 {
    digest(task)
}

fn digest(text: &str) -> u64 {
    Sha256::digest(text)[..8].iter().fold(0, |number, &byte| (number << 8) | u64::from(byte))
}
