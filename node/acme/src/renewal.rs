//! Asks an authority when it wants a certificate to be replaced (RFC 9773).

use std::ops::Range;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use crate::transport::Transport;
use crate::{Certificate, Directory, Error};

const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(6 * 3_600);
const INTERVAL_MAX: Duration = Duration::from_secs(12 * 3_600);

/// The renewal information of an authority. It needs no account.
pub struct RenewalInfo {
    transport: Transport,
    url: String,
}

/// What an authority suggests for one certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Suggestion {
    /// When to renew. For a revoked certificate, the window has passed.
    pub window: Range<u64>,
    /// When to ask again.
    pub interval: Duration,
}

impl RenewalInfo {
    /// `None` if the authority offers none.
    pub async fn of(directory: &Directory) -> Result<Option<Self>, Error> {
        let transport = Transport::new(directory)?;
        let (listed, _) = transport.get(&directory.url).await?;
        let url = listed["renewalInfo"].as_str().map(|url| url.trim_end_matches('/').to_owned());
        Ok(url.map(|url| Self { transport, url }))
    }

    pub async fn suggestion(&self, certificate: &Certificate) -> Result<Suggestion, Error> {
        let unnamed = || Error::invalid("the certificate has no authority key identifier");
        let url = format!("{}/{}", self.url, certificate.identifier().ok_or_else(unnamed)?);
        let (body, retry_after) = self.transport.get(&url).await?;
        let window = window(&body).ok_or_else(|| Error::refused("the authority's renewal window is invalid"))?;
        Ok(Suggestion { window, interval: retry_after.unwrap_or(INTERVAL).clamp(INTERVAL_MIN, INTERVAL_MAX) })
    }
}

fn window(body: &Value) -> Option<Range<u64>> {
    let time = |name: &str| body["suggestedWindow"][name].as_str()?.parse::<Timestamp>().ok();
    let seconds = |time: Timestamp| u64::try_from(time.as_second()).unwrap_or(0);
    let (start, end) = time("start").zip(time("end")).filter(|(start, end)| start < end)?;
    Some(seconds(start)..seconds(end))
}
