//! Cluster-wide registry logins. They are used if a machine has no credentials of its own, or if those are denied.

use futures::future::BoxFuture;
use rialto_data::model::app::NAMESPACE;

use super::registry_config::{Credentials, Endpoint};

/// Provides the cluster's registry logins.
pub trait Logins: Send + Sync {
    /// Returns the default namespace's login for a registry, or `None` if there is none.
    fn login(&self, registry: &str) -> BoxFuture<'_, Result<Option<Login>, String>>;

    /// Like [`Logins::login`], for any namespace. By default, only the default namespace has logins.
    fn login_in(&self, namespace: &str, registry: &str) -> BoxFuture<'_, Result<Option<Login>, String>> {
        if namespace == NAMESPACE { self.login(registry) } else { Box::pin(async { Ok(None) }) }
    }
}

/// The provider without any logins.
pub struct NoLogins;

impl Logins for NoLogins {
    fn login(&self, _: &str) -> BoxFuture<'_, Result<Option<Login>, String>> {
        Box::pin(async { Ok(None) })
    }
}

/// A user name and password for a registry. Never log it.
pub struct Login {
    pub user: String,
    pub password: String,
}

impl From<Login> for Credentials {
    fn from(Login { user, password }: Login) -> Self {
        Credentials::Password { user, password }
    }
}

/// Adds a namespace's logins to endpoints. A login that cannot be decrypted is skipped, because the registry may allow
/// anonymous access. The machine's own credentials serve only the default namespace.
pub async fn log_in(endpoints: &mut [Endpoint], logins: &dyn Logins, namespace: &str) {
    for endpoint in endpoints {
        if namespace != NAMESPACE {
            (endpoint.credentials, endpoint.helper) = (None, None);
        }
        match logins.login_in(namespace, &endpoint.host).await {
            Ok(login) => {
                endpoint.login =
                    login.map(Credentials::from).filter(|login| endpoint.credentials.as_ref() != Some(login))
            }
            Err(reason) => tracing::warn!(
                registry = endpoint.host,
                reason,
                "cannot read the registry login; continuing without it"
            ),
        }
    }
}
