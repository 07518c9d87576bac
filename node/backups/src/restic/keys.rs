//! Adds and removes the keys of a repository. Each key holds the repository's master key, encrypted with one password.

use serde::Deserialize;

use super::process::Patience;
use super::{Cause, Error, Restic};

/// The maximum size of a list of keys, in bytes of JSON.
const LIST_BYTES_MAX: usize = 1 << 20;

#[derive(Deserialize)]
struct Key {
    id: String,
    current: bool,
}

impl Restic {
    /// The same repository with another password.
    pub fn with_password(&self, password: &str) -> Self {
        let mut environment = self.environment.clone();
        environment.retain(|(name, _)| name != super::credentials::PASSWORD);
        environment.push((super::credentials::PASSWORD.into(), password.into()));

        let mut context = super::error::Context::clone(&self.context);
        context.secrets.push(password.into());
        Self { runner: self.runner.clone(), context: context.into(), program: self.program.clone(), environment }
    }

    /// The ID of the key that the password opens, or `None` if the password is wrong. It writes nothing.
    ///
    /// # Errors
    ///
    /// Fails like [`Restic::probe`], except for a wrong password.
    pub async fn key(&self) -> Result<Option<String>, Error> {
        let mut running = self.start(&["key", "list", "--json", "--no-lock"], Patience::Short).await?;
        let mut json = Vec::new();
        while json.len() <= LIST_BYTES_MAX {
            match running.output().await {
                Ok(Some(bytes)) => json.extend(bytes),
                Ok(None) => break,
                Err(error) if error.cause == Cause::WrongPassword => return Ok(None),
                Err(error) => return Err(error),
            }
        }

        let keys: Vec<Key> = serde_json::from_slice(&json).unwrap_or_default();
        match keys.into_iter().find(|key| key.current) {
            Some(key) => Ok(Some(key.id)),
            None => Err(Error::other(format!("cannot list the keys of {}", self.context.repository))),
        }
    }

    /// Adds a key for another password, and checks that it opens the repository.
    ///
    /// # Errors
    ///
    /// Fails if the target cannot be written, or if another process has locked the whole repository.
    pub async fn add_key(&self, password: &str) -> Result<(), Error> {
        let file = self.runner.write_file("password", password.into()).await?;
        self.run_alone(&["key", "add", "--new-password-file", &file], Patience::Short).await?;
        self.with_password(password).probe().await
    }

    /// Removes a key. restic refuses to remove the one with which it has opened the repository.
    ///
    /// # Errors
    ///
    /// Fails with [`Cause::Locked`] while another process uses the repository.
    pub async fn remove_key(&self, id: &str) -> Result<(), Error> {
        self.run_alone(&["key", "remove", id], Patience::Short).await
    }
}
