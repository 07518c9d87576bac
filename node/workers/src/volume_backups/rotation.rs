//! Changes the password of all repositories that use one secret.
//!
//! A rotation adds a key for the new password to every repository, replaces the secret, and then removes the keys of
//! the other passwords. A hidden secret lists all of them until it has ended, because only a password identifies its key.
//!
//! # Invariants
//!
//! - After each step, the value of the secret opens every repository. Repeating a rotation continues it.
//! - A key is removed only after the other machines have the new secret, so the loss of this one loses no password.

use std::time::Duration;

use rialto_node_backups::restic::{Cause, Credentials, Restic};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::Repository;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use super::trial::{start, validate};
use crate::Scoped;
use crate::http::error::Problem;

/// The most passwords that unfinished rotations of one secret may leave behind.
const PASSWORDS_MAX: usize = 8;
/// The most keys with one password that are removed. restic itself tries no more than these.
const KEYS_MAX: usize = 20;
/// How often a change of the keys is repeated while a backup has locked the repository, and the pause before each.
const LOCKED_RETRIES_MAX: usize = 24;
const LOCKED_INTERVAL: Duration = Duration::from_secs(5);

/// A rotation that runs on this peer.
pub struct Rotation {
    scoped: Scoped,
    secret: String,
    value: Vec<u8>,
    credentials: Credentials,
    password: String,
    /// The passwords whose keys must go.
    retired: Vec<String>,
    /// The stored name and the value of the hidden secret.
    list: (String, Vec<u8>),
    _turn: OwnedMutexGuard<Option<super::job::Requested>>,
}

impl Rotation {
    /// Validates the new value of a secret, and records the passwords. It changes no repository. With `force`, it
    /// forgets the oldest password if there are too many.
    pub async fn begin(scoped: &Scoped, secret: &str, value: Vec<u8>, force: bool) -> Result<Self, Problem> {
        let name = secret.to_string();
        let found = scoped.read(move |view| (view.rotation_secret(&name), view.repositories_of_secret(&name)));
        let (list_name, repositories) = found.await?;
        let turn = scoped.backups.turn_of(&list_name).try_lock_owned();
        let turn = turn.map_err(|_| conflict(format!("a rotation of secret {secret} is already running")))?;

        let old = scoped.secrets.read(qualify(scoped.namespace(), secret)).await?;
        let old = old.ok_or_else(|| Problem::not_found(format!("secret {secret}")))?;
        if repositories.is_empty() {
            return Err(conflict(format!("no backup uses secret {secret}")));
        }
        let credentials = validate(secret, &value, repositories.iter().map(|repository| &repository.target))?;
        let password = credentials.password().unwrap_or_default().to_string();
        // restic reads a new password from a file, and trims it.
        if password.trim() != password {
            return Err(Problem::invalid("the new password starts or ends with white space"));
        }

        let listed = scoped.secrets.read(list_name.clone()).await?;
        let mut retired: Vec<String> = listed.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        let old = Credentials::parse(&old).unwrap_or_default();
        for known in old.password().into_iter().chain([password.as_str()]) {
            retired.retain(|other| other != known);
            retired.push(known.into());
        }
        if retired.len() > PASSWORDS_MAX && !force {
            let problem = conflict(format!("secret {secret} has too many unfinished rotations"));
            let hint =
                "finish one of them, by repeating it with its file, or add --force to forget the oldest password";
            return Err(problem.hint(hint));
        }
        // No rotation ends while a repository is gone for good.
        retired.drain(..retired.len().saturating_sub(PASSWORDS_MAX));

        let json = serde_json::json!(retired).to_string().into_bytes();
        scoped.secrets.put(list_name.clone(), Some(json.clone())).await?;

        retired.retain(|other| *other != password);
        let scoped = scoped.clone();
        let secret = secret.to_string();
        Ok(Self { scoped, secret, value, credentials, password, retired, list: (list_name, json), _turn: turn })
    }

    /// The repositories that use the secret now. A backup may create one at any time.
    pub async fn repositories(&self) -> Result<Vec<Repository>, Problem> {
        let name = self.secret.clone();
        self.scoped.read(move |view| view.repositories_of_secret(&name)).await
    }

    /// Makes the new password open a repository. Returns whether the repository exists.
    pub async fn add_key(&self, repository: &Repository) -> Result<bool, Problem> {
        Ok(self.open(repository).await?.is_some())
    }

    /// Replaces the secret.
    pub async fn switch(&self, by: Scope) -> Result<(), Problem> {
        self.scoped.secrets.put_as(by, self.stored(), Some(self.value.clone())).await?;
        Ok(())
    }

    /// Makes the new password the only known one that opens a repository. Returns whether the repository exists.
    pub async fn remove_old_keys(&self, repository: &Repository) -> Result<bool, Problem> {
        let Some(restic) = self.open(repository).await? else { return Ok(false) };
        for password in &self.retired {
            self.remove_keys_of(&restic, password).await?;
        }
        Ok(true)
    }

    /// Forgets the old passwords, unless a rotation on another peer has added to them.
    pub async fn end(self) -> Result<(), Problem> {
        let (name, json) = &self.list;
        if self.scoped.secrets.read(name.clone()).await?.as_ref() == Some(json) {
            self.scoped.secrets.put(name.clone(), None).await?;
        }
        Ok(())
    }

    /// Opens a repository with the new password, and first adds its key if necessary.
    async fn open(&self, repository: &Repository) -> Result<Option<Restic>, Problem> {
        let location = &repository.location;
        let absent = || match repository.has_backups {
            true => Err(conflict(format!("{location} had a repository, and has none now"))),
            false => Ok(None),
        };
        let Some(restic) = start(&self.scoped, repository, &self.credentials, true).await? else { return absent() };
        match restic.key().await {
            Ok(Some(_)) => return Ok(Some(restic)),
            Ok(None) => {}
            Err(error) if error.cause == Cause::NoRepository => return absent(),
            Err(error) => return Err(error.into()),
        }

        for password in self.retired.iter().rev() {
            let old = restic.with_password(password);
            let mut retries = 0;
            loop {
                match old.add_key(&self.password).await {
                    Ok(()) => return Ok(Some(restic)),
                    Err(error) if error.cause == Cause::WrongPassword => break,
                    Err(error) if error.cause == Cause::Locked && retries < LOCKED_RETRIES_MAX => retries += 1,
                    Err(error) => return Err(error.into()),
                }
                sleep(LOCKED_INTERVAL).await;
            }
        }
        Err(conflict(format!("neither the present password nor the new one opens {location}")))
    }

    /// Removes keys until the password is seen to fail.
    async fn remove_keys_of(&self, restic: &Restic, password: &str) -> Result<(), Problem> {
        let old = restic.with_password(password);
        for _ in 0..KEYS_MAX {
            let Some(key) = old.key().await? else { return Ok(()) };
            let mut retries = 0;
            loop {
                // Somebody may have gone back to an old password meanwhile.
                if self.scoped.secrets.read(self.stored()).await?.as_ref() != Some(&self.value) {
                    return Err(conflict(format!("secret {} was changed during the rotation", self.secret)));
                }
                match restic.remove_key(&key).await {
                    Ok(()) => break,
                    Err(error) if error.cause == Cause::Locked && retries < LOCKED_RETRIES_MAX => retries += 1,
                    Err(error) => return Err(error.into()),
                }
                sleep(LOCKED_INTERVAL).await;
            }
        }
        Err(conflict("an old password still opens the repository after the removal of its keys".into()))
    }

    fn stored(&self) -> String {
        qualify(self.scoped.namespace(), &self.secret)
    }
}

fn conflict(message: String) -> Problem {
    Problem::new(ErrorCode::Conflict, message)
}
