//! Registry credentials. They apply to one namespace on all machines, and the API never returns passwords.

use axum::Json;
use rialto_protocol::api::{Envelope, LoginBody, LoginRow, Logins, SecretSet};
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::secret::{canonical_registry, login_fault, login_name, registry_fault};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, switch};

/// Maximum length of a user name or password. It is large because a password may be a token.
const BYTES_MAX: usize = 16 << 10;

pub async fn list(api: Shared) -> Result<Json<Envelope<Logins>>, Problem> {
    api.answer(|view| Ok(Logins { logins: view.logins() })).await
}

/// The query of `PUT /v1/logins/{registry}`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Setting {
    /// Skips checking the credentials with the registry.
    #[serde(deserialize_with = "switch")]
    unchecked: bool,
}

pub async fn set(
    api: Shared,
    Segment(registry): Segment,
    Options(setting): Options<Setting>,
    extract::Json(body): extract::Json<LoginBody>,
) -> Result<Json<Envelope<SecretSet>>, Problem> {
    if let Some(fault) = login_fault(&registry) {
        let next_step = "use an address that every machine can reach, or set 'registries.credentials' on each machine";
        return Err(Problem::invalid(fault).at("registry").hint(next_step));
    }
    let registry = canonical_registry(&registry).to_string();
    for (field, value) in [("user", &body.user), ("password", &body.password)] {
        if value.is_empty() || value.len() > BYTES_MAX {
            return Err(Problem::invalid(format!("the {field} must be 1 to {BYTES_MAX} bytes long")).at(field));
        }
    }
    if !setting.unchecked {
        let opened = api.images.enter(registry.clone(), body.clone()).await;
        opened.map_err(|error| Problem::invalid(format!("cannot log in to {registry}: {error}")).at("registry"))?;
    }
    let login = serde_json::to_vec(&body).map_err(|error| Problem::invalid(error.to_string()))?;
    let changed = api
        .secrets
        .put_as(api.caller.scope.clone(), qualify(api.namespace(), &login_name(&registry)), Some(login))
        .await?;
    api.answer_with(SecretSet { name: registry, changed }).await
}

pub async fn remove(
    api: Shared,
    Segment(registry): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<LoginRow>>, Problem> {
    check(&registry)?;
    let registry = canonical_registry(&registry).to_string();
    let asked = registry.clone();
    let found = api.read(move |view| view.logins().into_iter().find(|row| row.registry == asked));
    let row = found.await?;
    let row = row.ok_or_else(|| Problem::not_found(format!("login for {registry}")))?;
    api.secrets.put_as(api.caller.scope.clone(), qualify(api.namespace(), &login_name(&registry)), None).await?;
    api.answer_with(row).await
}

fn check(registry: &str) -> Result<(), Problem> {
    registry_fault(registry).map_or(Ok(()), |fault| Err(Problem::invalid(fault).at("registry")))
}
