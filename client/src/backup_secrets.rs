//! Checks, forces and rotates the secrets of backups.

use hyper::Method;
use rialto_protocol::api::{Envelope, SecretBody, SecretSet};
use rialto_recovery::api::RecoveryLine;
use rialto_recovery::secrets::{SecretCheck, SecretCheckBody};

use crate::calls::{Query, escaped};
use crate::session::REPOSITORY_TIME;
use crate::transport::Call;
use crate::{Client, Error, Lines};

impl Client {
    /// Fails if a deploy would be refused because of the secrets of its backups (`POST /v1/backup-secrets/check`).
    pub async fn check_backup_secrets(&self, body: &SecretCheckBody) -> Result<Envelope<SecretCheck>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/backup-secrets/check", body).waiting(REPOSITORY_TIME)).await
    }

    /// Like [`Client::remove_secret`], even if the secret has the password of backups.
    pub async fn force_remove_secret(&self, name: &str) -> Result<Envelope<SecretSet>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/secrets/{}?force=true", escaped(name)))).await
    }

    /// Gives a secret a new value, and its repositories the password in it (`POST /v1/backup-secrets/{name}/rotate`).
    /// With `force`, a repository that fails is left out.
    ///
    /// The last line is [`RecoveryLine::Rotated`] or [`RecoveryLine::Failed`].
    pub async fn rotate_password(&self, name: &str, value: &[u8], force: bool) -> Result<Lines<RecoveryLine>, Error> {
        let mut query = Query::new(format!("/v1/backup-secrets/{}/rotate", escaped(name)));
        query.add("force", force.then_some("true"));
        self.follow(Call::with(Method::POST, query.0, &SecretBody::of(value))).await
    }
}
