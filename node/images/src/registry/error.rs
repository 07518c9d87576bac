//! Classifies failed registry requests. The kind of a failure decides who backs off, and for how long.

use std::io;

use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use rialto_node_base::sys::process::wall_ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ImageError;

/// A failed registry request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, JsonSchema)]
#[error("{reason}")]
pub struct RegistryError {
    pub kind: Kind,
    pub reason: String,
    /// The time until the next request is allowed, if it is known.
    pub retry_after_ms: Option<u64>,
}

/// The cause of a [`RegistryError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "RegistryErrorKind")]
pub enum Kind {
    /// The registry does not have the manifest or blob.
    Missing,
    Denied,
    /// The response was unexpected or its content was corrupt.
    Refused,
    /// The registry reported a server error.
    Busy,
    /// The registry asked its client to slow down.
    Limited,
    /// No connection could be made.
    Unreachable,
    /// The connection broke or timed out.
    Interrupted,
    /// This machine's disk, settings or credential helper failed.
    Local,
}

impl Kind {
    pub fn because(self, reason: impl Into<String>) -> RegistryError {
        RegistryError { kind: self, reason: reason.into(), retry_after_ms: None }
    }

    /// Returns whether another machine with the same credentials would get the same response.
    pub fn is_shared(self) -> bool {
        !matches!(self, Kind::Unreachable | Kind::Interrupted | Kind::Local)
    }

    /// Returns whether an immediate retry may succeed.
    pub fn is_transient(self) -> bool {
        matches!(self, Kind::Busy | Kind::Unreachable | Kind::Interrupted)
    }
}

impl From<RegistryError> for ImageError {
    fn from(error: RegistryError) -> Self {
        ImageError::Missing(error.reason)
    }
}

impl From<io::Error> for RegistryError {
    fn from(error: io::Error) -> Self {
        Kind::Local.because(error.to_string())
    }
}

/// Converts a transport error of a request to `server`.
pub(super) fn transport(server: &str, error: &reqwest::Error) -> RegistryError {
    let cause = root_cause(error);
    if error.is_connect() {
        Kind::Unreachable.because(format!("cannot connect to {server}: {cause}"))
    } else if error.is_timeout() {
        Kind::Interrupted.because(format!("{server} did not answer in time"))
    } else {
        Kind::Interrupted.because(format!("the connection to {server} broke: {cause}"))
    }
}

/// Returns the root cause of an error. The top-level message of reqwest omits the cause and includes a URL that may
/// hold a secret.
pub(super) fn root_cause(error: &reqwest::Error) -> String {
    let mut source = std::error::Error::source(error);
    let mut text = None;
    while let Some(cause) = source {
        text = Some(cause.to_string());
        source = cause.source();
    }
    text.unwrap_or_else(|| match () {
        () if error.is_timeout() => "the request timed out".into(),
        () if error.is_connect() => "cannot connect".into(),
        () => "the connection was interrupted".into(),
    })
}

/// Parses `Retry-After`, which holds seconds or a date. A date is relative to the server's clock.
pub(super) fn retry_after_ms(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(text.parse().map_or(u64::MAX, |seconds: u64| seconds.saturating_mul(1_000)));
    }
    let sent = headers.get(DATE).and_then(|date| unix_ms(date.to_str().ok()?));
    Some(unix_ms(text)?.saturating_sub(sent.unwrap_or_else(wall_ms)))
}

/// Parses an HTTP date such as `Sun, 06 Nov 1994 08:49:37 GMT`.
fn unix_ms(date: &str) -> Option<u64> {
    const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let fields: Vec<&str> = date.split([' ', ':']).collect();
    let [_, day, month, year, hour, minute, second, "GMT"] = fields[..] else { return None };
    let number = |text: &str| text.parse::<u16>().ok().map(u64::from);
    let month = MONTHS.iter().position(|name| *name == month)? as u64;
    // Count years from March, so that a leap day is the last day of its year.
    let (year, month) =
        if month < 2 { (number(year)?.checked_sub(1)?, month + 10) } else { (number(year)?, month - 2) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + number(day)?;
    let days = days.checked_sub(719_469)?;
    Some((((days * 24 + number(hour)?) * 60 + number(minute)?) * 60 + number(second)?) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        assert_eq!(unix_ms("Sun, 06 Nov 1994 08:49:37 GMT"), Some(784_111_777_000));
        assert_eq!(unix_ms("Thu, 01 Jan 1970 00:00:00 GMT"), Some(0));
        for (value, wait) in [
            ("120", Some(120_000)),
            ("99999999999999999999999", Some(u64::MAX)),
            ("Sun, 06 Nov 1994 08:50:07 GMT", Some(30_000)),
            ("Sun, 06 Nov 1994 08:00:00 GMT", Some(0)),
            ("-1", None),
            ("", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(DATE, "Sun, 06 Nov 1994 08:49:37 GMT".parse().unwrap());
            headers.insert(RETRY_AFTER, value.parse().unwrap());
            assert_eq!(retry_after_ms(&headers), wait, "{value}");
        }
    }
}
