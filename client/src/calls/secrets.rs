//! The calls for secrets.

use hyper::Method;
use rialto_protocol::api::{Envelope, OutdatedSecrets, SecretBody, SecretChange, SecretSet, Secrets};

use super::{Query, escaped};
use crate::session::REPOSITORY_TIME;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the secrets without their values (`GET /v1/secrets`).
    pub async fn secrets(&self) -> Result<Envelope<Secrets>, Error> {
        self.call_json(Call::get("/v1/secrets")).await
    }

    /// Sets a secret (`PUT /v1/secrets/{name}`).
    pub async fn set_secret(&self, name: &str, value: &[u8]) -> Result<Envelope<SecretSet>, Error> {
        let body = SecretBody::of(value);
        // The peer tries a secret of backups on their repositories.
        let call = Call::with(Method::PUT, format!("/v1/secrets/{}", escaped(name)), &body);
        self.call_json(call.waiting(REPOSITORY_TIME)).await
    }

    /// Like [`Client::set_secret`], and reports the tasks that keep an old value. With `force`, it sets even a value that
    /// cuts backups off.
    pub async fn change_secret(&self, name: &str, value: &[u8], force: bool) -> Result<Envelope<SecretChange>, Error> {
        let mut query = Query::new(format!("/v1/secrets/{}", escaped(name)));
        query.add("force", force.then_some("true"));
        self.call_json(Call::with(Method::PUT, query.0, &SecretBody::of(value)).waiting(REPOSITORY_TIME)).await
    }

    /// Reports whether setting a secret to this value would change it (`POST /v1/secrets/{name}/compare`).
    pub async fn compare_secret(&self, name: &str, value: &[u8]) -> Result<Envelope<SecretSet>, Error> {
        let path = format!("/v1/secrets/{}/compare", escaped(name));
        self.call_json(Call::with(Method::POST, path, &SecretBody::of(value))).await
    }

    /// Lists the secrets that changed after an app's services were rolled out (`GET /v1/apps/{app}/secrets`).
    pub async fn outdated_secrets(&self, app: &str) -> Result<Envelope<OutdatedSecrets>, Error> {
        self.call_json(Call::get(format!("/v1/apps/{}/secrets", escaped(app)))).await
    }

    /// Removes a secret (`DELETE /v1/secrets/{name}`).
    pub async fn remove_secret(&self, name: &str) -> Result<Envelope<SecretSet>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/secrets/{}", escaped(name)))).await
    }
}
