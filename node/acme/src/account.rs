//! An account at an ACME authority: its registration and its stored form.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use instant_acme::{AccountBuilder, NewAccount};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::transport::{Transport, from_library};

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

    fn client(&self) -> Result<AccountBuilder, Error> {
        Ok(instant_acme::Account::builder_with_http(Box::new(Transport::new(self)?)))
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
}

impl Account {
    /// Creates an account with a new key, and agrees to the authority's terms. The caller has the user's consent.
    /// `contact` is an email address.
    pub async fn register(directory: Directory, contact: &str) -> Result<Self, Error> {
        let contact = format!("mailto:{}", contact.trim_start_matches("mailto:"));
        let new = NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
        let created = directory.client()?.create(&new, directory.url.clone(), None);
        let (account, credentials) = created.await.map_err(from_library)?;
        Ok(Self {
            version: VERSION,
            directory,
            url: account.id().to_owned(),
            key: BASE64_URL_SAFE_NO_PAD.encode(credentials.private_key().secret_pkcs8_der()),
        })
    }

    /// The result contains the key, so it must be stored as a secret.
    pub fn encode(&self) -> Vec<u8> {
        // The fields are strings and a number, so serialization cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        serde_json::from_slice::<Self>(bytes).ok().filter(|account| account.version == VERSION).ok_or_else(unreadable)
    }

    pub(crate) async fn connect(&self) -> Result<instant_acme::Account, Error> {
        let key = BASE64_URL_SAFE_NO_PAD.decode(&self.key).map_err(|_| unreadable())?;
        let connected = self.directory.client()?.from_parts(self.url.clone(), key.into(), self.directory.url.clone());
        connected.await.map_err(from_library)
    }
}

fn unreadable() -> Error {
    Error::invalid("the stored ACME account has a format that this version cannot parse")
}
