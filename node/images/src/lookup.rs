//! Looks up an image name in its registries, for a deploy.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::fetch::Sources;
use super::pull::nowhere;
use super::registry::Kind;
use super::throttle::Purpose;
use super::{ImageError, Images};

/// The time for all requests of a lookup.
const REQUESTS_WITHIN: Duration = Duration::from_secs(24);
/// The time after a request's deadline in which it can still report which server it waited for.
const GRACE: Duration = Duration::from_millis(500);

/// The reason why an image name was not resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LookupError {
    /// The registry does not have the image.
    #[error("{0}")]
    NotFound(String),
    /// The registry denied access. Docker Hub also does so for a repository that does not exist.
    #[error("{0}")]
    Denied(String),
    /// No connection to the registry could be made, as in a cluster without internet access.
    #[error("{0}")]
    Unreachable(String),
    /// The registry or a mirror was slow, overloaded or faulty.
    #[error("{0}")]
    Failed(String),
}

impl Images {
    /// Returns the digest that a name currently has at its registry.
    pub async fn resolve(&self, name: &str) -> Result<String, ImageError> {
        self.query_registries(name).await?.map_err(|error| ImageError::Missing(error.to_string()))
    }

    /// Like [`Images::resolve`], but classifies the failure. Both end within 25 s.
    #[doc(hidden)]
    pub async fn look_up(&self, name: &str) -> Result<String, LookupError> {
        self.query_registries(name).await.unwrap_or_else(|error| Err(LookupError::Unreachable(error.to_string())))
    }

    async fn query_registries(&self, name: &str) -> Result<Result<String, LookupError>, ImageError> {
        let end = Instant::now() + REQUESTS_WITHIN;
        let sources = Sources::new(self, name, &[], &(), Purpose::Lookup).await?;

        let mut kinds = Vec::new();
        let mut reasons = Vec::new();
        let mut of_registry = None;
        for throttled in sources.in_turn() {
            // Leave a third of the time to the next source, if there can be one.
            let has_fallback = sources.registries.iter().any(|other| other.is_fallback() && other.is_down());
            let has_next = if throttled.is_mirror() { !throttled.is_fallback() } else { has_fallback };
            let left = end.saturating_duration_since(Instant::now());
            let deadline = if has_next { end - left / 3 } else { end };

            // The outer limit ends a response that trickles, and a wait for the cluster's gate.
            let resolved = timeout_at(deadline + GRACE, throttled.resolve_until(Some(deadline))).await;
            let late = |_| Err(Kind::Interrupted.because("the registry did not answer in time"));
            let error = match resolved.unwrap_or_else(late) {
                Ok(digest) => return Ok(Ok(digest.to_string())),
                Err(error) => error,
            };

            kinds.push(error.kind);
            if !throttled.is_mirror() {
                of_registry = Some(error.kind);
            }
            let reason = format!("{}: {error}", throttled.registry.host());
            if !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }

        let is_final = |kind: &Kind| matches!(kind, Kind::Missing | Kind::Denied | Kind::Unreachable);
        let reason = reasons.join("; ");
        // A mirror cannot prove that an image does not exist.
        Ok(Err(match of_registry {
            None => return Err(nowhere(reasons)),
            Some(Kind::Missing) => LookupError::NotFound(reason),
            Some(Kind::Denied) => LookupError::Denied(reason),
            Some(_) if kinds.iter().all(is_final) => LookupError::Unreachable(reason),
            Some(_) => LookupError::Failed(reason),
        }))
    }
}
