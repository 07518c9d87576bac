//! Secret endpoints: set, compare, list and remove. None of them returns a secret's value.

use axum::Json;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_node_base::background::spawn_blocking;
use rialto_node_workers::Scoped;
use rialto_node_workers::volume_backups::trial;
use rialto_protocol::api::{Envelope, OutdatedSecrets, SecretBody, SecretChange, SecretSet, Secrets};
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::volume::{SECRET_BYTES_MAX, whole_name_fault};
use rialto_protocol::model::{AppSpec, secret_env};
use rialto_protocol::view::SecretHolders;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment, switch};

/// The query of a request that changes a secret.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForceOptions {
    /// Makes the change even if the secret may then no longer open some of its backups.
    #[serde(default, deserialize_with = "switch")]
    pub force: bool,
}

pub async fn list(api: Shared) -> Result<Json<Envelope<Secrets>>, Problem> {
    api.answer(|view| Ok(Secrets { secrets: view.secrets() })).await
}

pub async fn set(
    api: Shared,
    Segment(name): Segment,
    Options(ForceOptions { force }): Options<ForceOptions>,
    extract::Json(body): extract::Json<SecretBody>,
) -> Result<Json<Envelope<SecretChange>>, Problem> {
    let stored = stored_name(&api, &name)?;
    let value = value_of(&body)?;
    super::routing::passwords::check_secret(&api, &name, &value).await?;
    check_variable(&api, &name, &value).await?;
    if !force {
        trial::check_change(&Scoped::new(&api.context, api.namespace()), &name, &value).await?;
    }
    let changed = api.secrets.put_as(api.caller.scope.clone(), stored, Some(value)).await?;

    // A repeated request changes nothing, but the answer to the first one may have been lost.
    let secret = name.clone();
    let holders = api.read(move |view| match changed {
        true => view.secret_holders(&[secret], |_, _| false),
        false => view.earlier_secret_holders(&secret),
    });
    let remarks = describe(&api, holders.await?).await;
    api.answer_with(SecretChange::new(SecretSet { name, changed }, remarks)).await
}

/// Refuses a value with which the next task of a service could not start.
async fn check_variable(api: &Shared, name: &str, value: &[u8]) -> Result<(), Problem> {
    if secret_env::value_of(value).is_some() {
        return Ok(());
    }
    let secret = name.to_string();
    match api.read(move |view| view.variable_from_secret(&secret)).await? {
        Some(variable) => Err(Problem::invalid(secret_env::nul_fault(name, &variable)).at("value")),
        None => Ok(()),
    }
}

/// Refuses the secrets of a deploy if one of the app's variables cannot hold its value.
pub(super) fn check_variables(app: &str, spec: &AppSpec, secrets: &[(String, Vec<u8>)]) -> Result<(), Problem> {
    for (name, _) in secrets.iter().filter(|(_, value)| secret_env::value_of(value).is_none()) {
        let mut variables = spec.services.values().flat_map(|service| service.container.secret_variables());
        if let Some(variable) = variables.find(|variable| variable.secret.of(app) == *name) {
            return Err(Problem::invalid(secret_env::nul_fault(name, variable.name)).at("secrets"));
        }
    }
    Ok(())
}

/// The remarks about the tasks that hold an old value. `None` if the peer is shutting down.
pub(super) async fn describe(api: &Shared, holders: SecretHolders) -> Option<Vec<String>> {
    if !holders.needs_history() {
        return Some(holders.remarks());
    }
    let permit = api.pools.histories.take(api.namespace()).await;
    let remarks = spawn_blocking(move || {
        let _permit = permit;
        holders.remarks()
    });
    remarks.await.ok()
}

/// Reports whether setting this value would change the secret.
pub async fn compare(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<SecretBody>,
) -> Result<Json<Envelope<SecretSet>>, Problem> {
    let stored = stored_name(&api, &name)?;
    let value = value_of(&body)?;
    // Setting a secret replaces a value that cannot be read.
    let changed = api.secrets.read(stored).await.ok().flatten() != Some(value);
    api.answer_with(SecretSet { name, changed }).await
}

/// Lists the secrets that changed after an app's services were rolled out.
pub async fn outdated(api: Shared, Segment(app): Segment) -> Result<Json<Envelope<OutdatedSecrets>>, Problem> {
    api.answer(move |view| view.outdated_secrets(&app).ok_or_else(|| super::apps::no_such_app(&app))).await
}

pub async fn remove(
    api: Shared,
    Segment(name): Segment,
    Options(ForceOptions { force }): Options<ForceOptions>,
) -> Result<Json<Envelope<SecretSet>>, Problem> {
    let stored = stored_name(&api, &name)?;
    if !force {
        trial::check_removal(&Scoped::new(&api.context, api.namespace()), &name).await?;
    }
    let changed = api.secrets.put_as(api.caller.scope.clone(), stored, None).await?;
    api.answer_with(SecretSet { name, changed }).await
}

pub(super) fn value_of(body: &SecretBody) -> Result<Vec<u8>, Problem> {
    let value = STANDARD.decode(&body.value);
    let value = value.map_err(|_| Problem::invalid("the value is not valid base64").at("value"))?;
    if value.is_empty() || value.len() > SECRET_BYTES_MAX {
        let message = format!("a secret must be 1 to {SECRET_BYTES_MAX} bytes long; this one has {}", value.len());
        return Err(Problem::invalid(message).at("value"));
    }
    Ok(value)
}

/// Validates the name of a secret in the caller's namespace, and returns the name under which it is stored.
pub(super) fn stored_name(api: &Shared, name: &str) -> Result<String, Problem> {
    match whole_name_fault(name) {
        Some(fault) => Err(Problem::invalid(fault).at("name")),
        None => Ok(qualify(api.namespace(), name)),
    }
}
