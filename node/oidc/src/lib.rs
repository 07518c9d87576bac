//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The client of an OpenID Connect provider.
//!
//! It keeps nothing about a sign-in, so one peer can finish what another has begun.
//!
//! | Module | Contents |
//! |---|---|
//! | `discovery` | The provider's endpoints and keys, and their cache |
//! | `code` | The authorization code flow, for people |
//! | `jwt` | The parts of a token, and its signature |
//! | `verify` | The checks of an identity token |

mod code;
mod discovery;
mod jwt;
#[cfg(test)]
mod tests;
mod verify;

use rialto_node_outbound::Client;
use rialto_operations::sign_in::SsoProviderSpec;
use tokio::sync::Mutex;

pub use verify::is_addressed_to;

/// The reason why a sign-in has failed. It never contains a token or a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or a part of the request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The code or the identity token is not valid.
    #[error("{0}")]
    Refused(String),
    /// The provider cannot be reached, or its response is unusable.
    #[error("{0}")]
    Unavailable(String),
}

impl From<rialto_node_outbound::Error> for Error {
    fn from(error: rialto_node_outbound::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// One provider.
pub struct Issuer {
    spec: SsoProviderSpec,
    http: Client,
    /// The lock is held during a download, so callers share it.
    cache: Mutex<discovery::Cache>,
}

impl Issuer {
    /// Checks the issuer's URL and the root. It sends no request.
    pub fn new(spec: SsoProviderSpec, http: Client) -> Result<Self, Error> {
        discovery::check_issuer(&spec.issuer)?;
        let http = match &spec.root {
            Some(pem) => http.trusting(pem).map_err(|error| Error::Invalid(error.to_string()))?,
            None => http,
        };
        Ok(Self { spec, http, cache: Mutex::default() })
    }

    pub fn spec(&self) -> &SsoProviderSpec {
        &self.spec
    }

    /// Checks that the provider responds, and offers what the settings need.
    pub async fn check(&self) -> Result<(), Error> {
        let known = self.known(false).await?;
        if self.spec.ci { Ok(()) } else { known.metadata.code_endpoints().map(drop) }
    }
}
