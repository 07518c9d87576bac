//! Manages the cluster's secrets on this peer.
//!
//! It encrypts the secrets that users set, decrypts those that local tasks need, and seals the cluster key to other
//! members when this peer is responsible for that. It never stores plaintext.
//!
//! # Invariants
//!
//! - The brain, the disk and the logs hold secrets only in encrypted form. They reach a shim through memory.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_api as api;
use rialto_node_base::identity::{Identity, random};
use rialto_node_base::sealing::{SealError, SecretKey};
use rialto_node_driver::handle::Handle;
use rialto_node_executor::Unseal;
use rialto_node_images::{Login, Logins};
use rialto_node_runner::{Failure, Next, OrClosed, Worker};
use rialto_protocol::api::LoginBody;
use rialto_protocol::base::ids::KeyId;
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::secret::{KeyMaintenance, Seal, Sealed, Secret, login_name};
use rialto_protocol::model::tls::RootName;

/// Changes are batched for this long before they are checked.
const BATCH_DELAY: Duration = Duration::from_millis(500);

/// Encrypts and decrypts secrets with this peer's identity.
pub struct SecretManager {
    identity: Identity,
    handle: Handle,
}

/// The reason why a secret cannot be read or set.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Refused(#[from] RequestError),
    #[error("the peer is shutting down")]
    GoingDown,
    #[error("this machine has not received the secret's encryption key yet; try again in a moment")]
    NoKey,
    #[error("the secret is not set; set it with `rialto secret create`")]
    NotSet,
}

impl From<SecretError> for RequestError {
    fn from(error: SecretError) -> Self {
        match error {
            SecretError::Refused(error) => error,
            other => RequestError::Denied(other.to_string()),
        }
    }
}

impl SecretManager {
    pub fn new(identity: Identity, handle: Handle) -> Self {
        Self { identity, handle }
    }

    fn open_key(&self, sealed: Option<&Sealed>) -> Result<SecretKey, SecretError> {
        Ok(SecretKey::open(sealed.ok_or(SecretError::NoKey)?, &self.identity)?)
    }

    async fn key(&self, id: KeyId) -> Result<SecretKey, SecretError> {
        let sealed = self.handle.view(move |view| view.sealed_key(&id));
        self.open_key(sealed.await.ok_or(SecretError::GoingDown)?.as_ref())
    }

    /// Returns the current encryption key, creating one if none exists.
    async fn current(&self) -> Result<(KeyId, SecretKey), SecretError> {
        let found = self.handle.view(|view| (view.secret_key(), view.secret_readers()));
        let (id, readers) = found.await.ok_or(SecretError::GoingDown)?;
        match id {
            Some(id) => Ok((id, self.key(id).await?)),
            None => self.new_key(&readers).await,
        }
    }

    async fn new_key(&self, readers: &[rialto_protocol::base::ids::PeerId]) -> Result<(KeyId, SecretKey), SecretError> {
        let (id, key) = (KeyId(random().map_err(SealError::Random)?), SecretKey::draw()?);
        self.seal_for(id, &key, readers).await?;
        Ok((id, key))
    }

    /// Seals a key to each reader. A member with an unusable public key is skipped and cannot read secrets.
    async fn seal_for(
        &self,
        id: KeyId,
        key: &SecretKey,
        readers: &[rialto_protocol::base::ids::PeerId],
    ) -> Result<(), SecretError> {
        let sealed = readers.iter().filter_map(|peer| Some((*peer, key.seal_to(peer).ok()?))).collect();
        let at = self.handle.view(move |view| view.secret_key_made(&id));
        let at = at.await.ok_or(SecretError::GoingDown)?;
        self.handle.request(Request::Seal(Seal { key: id, at, sealed })).await?;
        Ok(())
    }

    async fn store(&self, by: Option<Scope>, name: String, value: Option<Vec<u8>>) -> Result<bool, SecretError> {
        if let (Some(value), Ok(held)) = (&value, self.get(&name).await)
            && *value == held
        {
            return Ok(false);
        }
        let (key, sealed) = match value {
            Some(value) => {
                let (id, key) = self.current().await?;
                (id, Some(key.seal(&name, &value)?))
            }
            None => (KeyId::default(), None),
        };
        let secret = Secret { name, at: 0, key, sealed };
        let request = Request::Secret { secret, anew: false };
        let request = match by {
            Some(scope) => Request::Scoped { scope, request: Box::new(request) },
            None => request,
        };
        self.handle.request(request).await?;
        Ok(true)
    }

    async fn get(&self, name: &str) -> Result<Vec<u8>, SecretError> {
        let asked = name.to_string();
        let found = self.handle.view(move |view| view.secret(&asked));
        let (secret, key) = found.await.ok_or(SecretError::GoingDown)?.ok_or(SecretError::NotSet)?;
        let sealed = secret.sealed.ok_or(SecretError::NotSet)?;
        Ok(self.open_key(key.as_ref())?.unseal(name, &sealed)?)
    }

    async fn serve(&self, duty: KeyMaintenance) -> Result<(), SecretError> {
        if let Some(readers) = duty.new_key {
            self.new_key(&readers).await?;
            return Ok(());
        }
        let (id, key) = self.current().await?;
        if !duty.newcomers.is_empty() {
            self.seal_for(id, &key, &duty.newcomers).await?;
        }
        let mut served = Ok(());
        for secret in duty.stale {
            // A damaged secret does not stop the others from being re-encrypted.
            served = served.and(self.reencrypt(id, &key, secret).await);
        }
        served
    }

    async fn reencrypt(&self, id: KeyId, key: &SecretKey, secret: Secret) -> Result<(), SecretError> {
        let Some(sealed) = &secret.sealed else { return Ok(()) };
        let text = self.key(secret.key).await?.unseal(&secret.name, sealed)?;
        let sealed = Some(key.seal(&secret.name, &text)?);
        self.handle.request(Request::Secret { secret: Secret { key: id, sealed, ..secret }, anew: true }).await?;
        Ok(())
    }
}

/// Distributes and rotates keys when this peer is responsible.
pub struct KeyKeeper(pub Arc<SecretManager>);

impl Worker for KeyKeeper {
    fn changes(&self) -> BoxFuture<'static, bool> {
        let mut changes = self.0.handle.changes();
        changes.mark_unchanged();
        Box::pin(async move {
            let is_running = changes.changed().await.is_ok();
            // Few changes concern secrets, so batch them.
            tokio::time::sleep(BATCH_DELAY).await;
            is_running
        })
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        let duty = self.0.handle.view(|view| view.secret_duty()).await.or_closed()?;
        if !duty.is_none() {
            self.0.serve(duty).await.map_err(|error| format!("cannot distribute or rotate the secret key: {error}"))?;
        }
        Ok(Next::OnChange)
    }
}

/// The cluster's TLS roots, which are stored as secrets.
impl SecretManager {
    /// Returns the ID of the current encryption key, creating one if none exists.
    pub async fn current_key_id(&self) -> Result<KeyId, SecretError> {
        Ok(self.current().await?.0)
    }

    pub async fn root(&self, name: &RootName) -> Result<Vec<u8>, SecretError> {
        self.get(&name.to_string()).await
    }

    /// Stores a root under the key that its name records.
    pub async fn add_root(&self, name: RootName, root: &[u8]) -> Result<(), SecretError> {
        let sealed = self.key(name.key).await?.seal(&name.to_string(), root)?;
        self.write_root(name, Some(sealed)).await
    }

    pub async fn remove_root(&self, name: RootName) -> Result<(), SecretError> {
        self.write_root(name, None).await
    }

    async fn write_root(&self, name: RootName, sealed: Option<Vec<u8>>) -> Result<(), SecretError> {
        let key = if sealed.is_some() { name.key } else { KeyId::default() };
        let secret = Secret { name: name.to_string(), at: 0, key, sealed };
        self.handle.request(Request::Secret { secret, anew: false }).await?;
        Ok(())
    }
}

impl Unseal for SecretManager {
    fn unseal(&self, name: &str) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        let name = name.to_string();
        async move { self.get(&name).await.map_err(|error| error.to_string()) }.boxed()
    }
}

impl Logins for SecretManager {
    fn login(&self, registry: &str) -> BoxFuture<'_, Result<Option<Login>, String>> {
        self.login_in(rialto_protocol::model::app::NAMESPACE, registry)
    }

    fn login_in(&self, namespace: &str, registry: &str) -> BoxFuture<'_, Result<Option<Login>, String>> {
        let name = rialto_protocol::model::namespace::qualify(namespace, &login_name(registry));
        async move {
            match self.get(&name).await {
                Ok(text) => match serde_json::from_slice(&text) {
                    Ok(LoginBody { user, password }) => Ok(Some(Login { user, password })),
                    // Omit the parser's error, which could quote the password.
                    Err(_) => Err("the stored login has a format that this version cannot parse".into()),
                },
                Err(SecretError::NotSet) => Ok(None),
                Err(error) => Err(error.to_string()),
            }
        }
        .boxed()
    }
}

impl api::SecretStore for SecretManager {
    fn read(&self, name: String) -> BoxFuture<'_, Result<Option<Vec<u8>>, RequestError>> {
        async move {
            match self.get(&name).await {
                Ok(value) => Ok(Some(value)),
                Err(SecretError::NotSet) => Ok(None),
                Err(error) => Err(RequestError::Denied(error.to_string())),
            }
        }
        .boxed()
    }

    fn put(&self, name: String, value: Option<Vec<u8>>) -> BoxFuture<'_, Result<bool, RequestError>> {
        async move { Ok(self.store(None, name, value).await?) }.boxed()
    }

    fn put_as(&self, by: Scope, name: String, value: Option<Vec<u8>>) -> BoxFuture<'_, Result<bool, RequestError>> {
        async move { Ok(self.store(Some(by), name, value).await?) }.boxed()
    }
}
