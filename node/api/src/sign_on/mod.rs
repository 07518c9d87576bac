//! Single sign-on.
//!
//! - `providers` lets a cluster administrator manage the providers and their rules.
//! - `sign_in` turns an identity into a token. Its routes need no credentials.

pub mod providers;
pub mod sign_in;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::Json;
use rialto_node_base::background;
use rialto_node_base::pool::Pool;
use rialto_node_oidc::{Error, Issuer};
use rialto_operations::sign_in::SsoProviderSpec;
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::model::secret::SETTING_PREFIX;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::model::token::SIGN_ON_CREATOR;

use crate::Api;
use crate::http::error::Problem;

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

/// The sign-ins in progress for one client address. All addresses together have twice as many.
const ATTEMPTS_MAX: usize = 8;

/// This peer's state of single sign-on.
pub struct SignOn {
    /// The providers that have been used, by name. Each caches its keys.
    issuers: Mutex<BTreeMap<String, Arc<Issuer>>>,
    attempts: Pool,
}

impl Default for SignOn {
    fn default() -> Self {
        Self { issuers: Mutex::default(), attempts: Pool::new(ATTEMPTS_MAX) }
    }
}

impl SignOn {
    fn issuers(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Issuer>>> {
        self.issuers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a path belongs to a route of `sign_in`.
pub fn is_public(path: &str) -> bool {
    matches!(path, "/v1/sso" | "/v1/sso/begin" | "/v1/sso/finish" | "/v1/sso/exchange")
}

/// Returns the client of a provider, which is new if its settings have changed.
fn issuer_of(api: &Api, name: &str, spec: &SsoProviderSpec) -> Result<Arc<Issuer>, Error> {
    let mut issuers = api.sign_on.issuers();
    if let Some(issuer) = issuers.get(name).filter(|issuer| issuer.spec() == spec) {
        return Ok(issuer.clone());
    }
    let issuer = Arc::new(connect(api, spec)?);
    issuers.insert(name.into(), issuer.clone());
    Ok(issuer)
}

fn connect(api: &Api, spec: &SsoProviderSpec) -> Result<Issuer, Error> {
    Issuer::new(spec.clone(), crate::outbound::client(&api.handle, CLUSTER))
}

/// The stored name of a provider's client secret.
fn secret_of(provider: &str) -> String {
    format!("{SETTING_PREFIX}sso/{provider}")
}

/// The creator that the records of a provider's tokens name.
fn creator_of(provider: &str) -> String {
    format!("{SIGN_ON_CREATOR}{provider}")
}

fn no_such_provider(name: &str) -> Problem {
    Problem::not_found(format!("identity provider {name}")).hint("`rialto sso ls` lists the providers")
}

fn problem(error: Error) -> Problem {
    match error {
        Error::Invalid(message) => Problem::invalid(message),
        Error::Refused(message) => Problem::new(ErrorCode::Unauthorized, message),
        other => Problem::new(ErrorCode::Unreachable, other.to_string())
            .hint("check the provider's URL and certificate, and that this machine can reach it"),
    }
}

/// Runs work that must not stop halfway when its client disconnects.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, Problem>> + Send + 'static,
) -> Result<T, Problem> {
    background::spawn(work).await.map_err(|_| Problem::going_down())?
}
