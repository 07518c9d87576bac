//! An account at an ACME authority: its registration and its stored form.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use instant_acme::{ExternalAccountKey, NewAccount};
use rialto_primitives::Backoff;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::sleep;

use crate::retries::{Retries, WAIT_MAX};
use crate::transport::{Transport, from_library};
use crate::{Error, ErrorKind};

/// The maximum length of the ID and of the key of an external account.
const EXTERNAL_MAX: usize = 1_024;
/// The version of a stored account.
const VERSION: u32 = 1;

/// Where an authority is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Directory {
    pub url: String,
    /// Certificates in PEM format that may sign the directory's own certificate, besides the machine's roots.
    pub root: Option<String>,
}

impl Directory {
    pub fn new(url: impl Into<String>, root: Option<String>) -> Self {
        Self { url: url.into(), root }
    }
}

/// The credentials that tie a new account to the user's account with the authority (RFC 8555, section 7.3.4).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAccount {
    id: String,
    key: Vec<u8>,
}

impl ExternalAccount {
    /// `key` is in base64, with either alphabet.
    pub fn new(id: &str, key: &str) -> Result<Self, Error> {
        if !(1..=EXTERNAL_MAX).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::invalid("the key ID of the external account must be one word"));
        }
        let digits =
            key.trim_start_matches('\u{feff}').trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
        let key = BASE64_URL_SAFE_NO_PAD.decode(digits).ok().filter(|key| (1..=EXTERNAL_MAX).contains(&key.len()));
        let key = key.ok_or_else(|| Error::invalid("the HMAC key of the external account must be in base64"))?;
        Ok(Self { id: id.into(), key })
    }
}

/// A registered account, with its directory and its private key. Any machine can use it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Account {
    version: u32,
    directory: Directory,
    url: String,
    /// PKCS #8 in base64.
    key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    external: Option<ExternalAccount>,
}

/// An account whose directory has been read.
pub(crate) struct Session {
    pub account: instant_acme::Account,
    transport: Transport,
}

impl Session {
    /// Waits before a poll, as long as the latest response asks within [`WAIT_MAX`]. Some authorities ask for a day and
    /// are ready within minutes.
    pub async fn pause(&self, polls: &mut Backoff) {
        let wanted = self.transport.latest_retry_after().map_or(Duration::ZERO, |wanted| wanted.min(WAIT_MAX));
        sleep(polls.fail().max(wanted)).await;
    }
}

impl Account {
    /// Creates an account with a new key, and agrees to the authority's terms. The caller has the user's consent.
    /// `contact` is an email address.
    pub async fn register(directory: Directory, contact: &str) -> Result<Self, Error> {
        Self::register_with(directory, contact, None).await
    }

    /// Like [`Account::register`], for an authority that may require an external account.
    pub async fn register_with(
        directory: Directory,
        contact: &str,
        external: Option<ExternalAccount>,
    ) -> Result<Self, Error> {
        let contact = mailto(contact);
        let new = NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
        let binding = external.as_ref().map(|external| ExternalAccountKey::new(external.id.clone(), &external.key));
        let mut retries = Retries::before_order();
        let (account, credentials) = loop {
            let builder = instant_acme::Account::builder_with_http(Box::new(Transport::new(&directory)?));
            match builder.create(&new, directory.url.clone(), binding.as_ref()).await.map_err(from_library) {
                Ok(created) => break created,
                Err(error) => retries.after(error).await?,
            }
        };
        let key = BASE64_URL_SAFE_NO_PAD.encode(credentials.private_key().secret_pkcs8_der());
        Ok(Self { version: VERSION, directory, url: account.id().to_owned(), key, external })
    }

    /// Creates another account at the same directory, and for the same external account.
    pub async fn replacement(&self, contact: &str) -> Result<Self, Error> {
        Self::register_with(self.directory.clone(), contact, self.external.clone()).await
    }

    /// Whether the authority refuses the account, because it has lost or deactivated it. The request sets the contact.
    pub async fn is_refused(&self, contact: &str) -> bool {
        let Ok(session) = self.connect().await else { return false };
        let result = session.account.update_contacts(&[&mailto(contact)]).await.map_err(from_library);
        result.is_err_and(|error| {
            error.kind == ErrorKind::UnknownAccount || error.kind == ErrorKind::Refused && !error.is_passing()
        })
    }

    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    pub fn external(&self) -> Option<&ExternalAccount> {
        self.external.as_ref()
    }

    /// Identifies the account. An authority that is set up again may reuse its URL.
    pub(crate) fn fingerprint(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(&self.key))
    }

    /// The result contains the key, so it must be stored as a secret.
    pub fn encode(&self) -> Vec<u8> {
        // The fields are strings and a number, so serialization cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        serde_json::from_slice::<Self>(bytes).ok().filter(|account| account.version == VERSION).ok_or_else(unreadable)
    }

    pub(crate) async fn connect(&self) -> Result<Session, Error> {
        let key = BASE64_URL_SAFE_NO_PAD.decode(&self.key).map_err(|_| unreadable())?;
        let transport = Transport::new(&self.directory)?;
        let builder = instant_acme::Account::builder_with_http(Box::new(transport.clone()));
        let account = builder.from_parts(self.url.clone(), key.into(), self.directory.url.clone());
        Ok(Session { account: account.await.map_err(from_library)?, transport })
    }
}

fn mailto(contact: &str) -> String {
    format!("mailto:{}", contact.trim_start_matches("mailto:"))
}

fn unreadable() -> Error {
    Error::invalid("the stored ACME account has a format that this version cannot parse")
}
