//! Looks up an image name in its registries, for a deploy.

use super::fetch::Sources;
use super::pull::nowhere;
use super::registry::Kind;
use super::throttle::Purpose;
use super::{ImageError, Images};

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

    /// Like [`Images::resolve`], but classifies the failure.
    #[doc(hidden)]
    pub async fn look_up(&self, name: &str) -> Result<String, LookupError> {
        self.query_registries(name).await.unwrap_or_else(|error| Err(LookupError::Unreachable(error.to_string())))
    }

    async fn query_registries(&self, name: &str) -> Result<Result<String, LookupError>, ImageError> {
        let sources = Sources::new(self, name, &[], &(), Purpose::Lookup).await?;
        let (mut kinds, mut reasons) = (Vec::new(), Vec::new());
        for throttled in &sources.registries {
            match throttled.resolve().await {
                Ok(digest) => return Ok(Ok(digest.to_string())),
                Err(error) => {
                    kinds.push(error.kind);
                    reasons.push(format!("{}: {error}", throttled.registry.host()));
                }
            }
        }
        let is_final = |kind: &Kind| matches!(kind, Kind::Missing | Kind::Denied | Kind::Unreachable);
        let reason = reasons.join("; ");
        // The registry itself is last. A mirror cannot prove that an image does not exist.
        Ok(Err(match kinds.last() {
            None => return Err(nowhere(reasons)),
            Some(Kind::Missing) => LookupError::NotFound(reason),
            Some(Kind::Denied) => LookupError::Denied(reason),
            Some(_) if kinds.iter().all(is_final) => LookupError::Unreachable(reason),
            Some(_) => LookupError::Failed(reason),
        }))
    }
}
