//! Secret endpoints: set, compare, list and remove. None of them returns a secret's value.

use axum::Json;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use rialto_protocol::api::{Envelope, OutdatedSecrets, SecretBody, SecretSet, Secrets};
use rialto_protocol::effect::RequestError;
use rialto_protocol::model::volume::{SECRET_BYTES_MAX, whole_name_fault};

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment};

/// Encrypts and stores secrets.
pub trait SecretStore: Send + Sync + 'static {
    /// Sets a secret, or removes it if `value` is `None`. Returns `false` if nothing changed.
    fn put(&self, name: String, value: Option<Vec<u8>>) -> BoxFuture<'_, Result<bool, RequestError>>;

    /// Decrypts a secret, for a backup or a comparison. Returns `None` if it is not set.
    fn read(&self, name: String) -> BoxFuture<'_, Result<Option<Vec<u8>>, RequestError>> {
        Box::pin(async move { Err(RequestError::Denied(format!("this peer cannot decrypt secret {name}"))) })
    }
}

pub async fn list(api: Shared) -> Result<Json<Envelope<Secrets>>, Problem> {
    api.answer(|view| Ok(Secrets { secrets: view.secrets() })).await
}

pub async fn set(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<SecretBody>,
) -> Result<Json<Envelope<SecretSet>>, Problem> {
    check(&name)?;
    let changed = api.secrets.put(name.clone(), Some(value_of(&body)?)).await?;
    api.answer_with(SecretSet { name, changed }).await
}

/// Reports whether setting this value would change the secret.
pub async fn compare(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<SecretBody>,
) -> Result<Json<Envelope<SecretSet>>, Problem> {
    check(&name)?;
    let value = value_of(&body)?;
    // Setting a secret replaces a value that cannot be read.
    let changed = api.secrets.read(name.clone()).await.ok().flatten() != Some(value);
    api.answer_with(SecretSet { name, changed }).await
}

/// Lists the secrets that changed after an app's services were rolled out.
pub async fn outdated(api: Shared, Segment(app): Segment) -> Result<Json<Envelope<OutdatedSecrets>>, Problem> {
    api.answer(move |view| view.outdated_secrets(&app).ok_or_else(|| super::apps::no_such_app(&app))).await
}

pub async fn remove(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<SecretSet>>, Problem> {
    check(&name)?;
    let changed = api.secrets.put(name.clone(), None).await?;
    api.answer_with(SecretSet { name, changed }).await
}

fn value_of(body: &SecretBody) -> Result<Vec<u8>, Problem> {
    let value = STANDARD.decode(&body.value);
    let value = value.map_err(|_| Problem::invalid("the value is not valid base64").at("value"))?;
    if value.is_empty() || value.len() > SECRET_BYTES_MAX {
        let message = format!("a secret must be 1 to {SECRET_BYTES_MAX} bytes long; this one has {}", value.len());
        return Err(Problem::invalid(message).at("value"));
    }
    Ok(value)
}

fn check(name: &str) -> Result<(), Problem> {
    whole_name_fault(name).map_or(Ok(()), |fault| Err(Problem::invalid(fault).at("name")))
}
