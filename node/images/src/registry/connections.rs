//! HTTP clients for registries, the certificates that each client trusts, and the machine's proxy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{Certificate, Client, Url, redirect};
use rialto_verifiers::ListedOrIssued;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use super::error::root_cause;
use super::retries::WAIT_MAX;
use crate::registry_config::is_loopback;

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The proxy settings in the environment, read as reqwest reads them.
static PROXIES: LazyLock<Matcher> = LazyLock::new(Matcher::from_env);

/// This machine's registry connections, with one pool for each set of trusted certificates. Loopback
/// addresses have pools of their own.
#[derive(Default)]
pub struct Connections(Mutex<BTreeMap<(Trust, bool), Client>>);

/// The certificates that a client trusts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trust {
    /// No certificate. This client is for plain HTTP, which works on a machine without CA certificates.
    Nothing,
    Machine,
    File(PathBuf),
    FileAndMachine(PathBuf),
    /// Every certificate.
    Unverified,
}

impl Connections {
    /// Returns a client for `url` that follows no redirects.
    pub(super) fn trusting(&self, trust: Trust, url: &Url) -> Result<Client, String> {
        let key = (trust, is_local(url));
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }

        let client = client(&key.0, key.1)?;
        clients.insert(key, client.clone());
        Ok(client)
    }
}

/// Returns `HOST[:PORT]` of the proxy that requests for `url` pass through.
pub(super) fn proxy_for(url: &Url) -> Option<String> {
    if is_local(url) {
        return None;
    }

    let proxy = PROXIES.intercept(&url.as_str().parse().ok()?)?;
    // A password may itself contain `@`.
    let address = proxy.uri().authority()?.as_str().rsplit('@').next()?;
    Some(address.to_owned())
}

fn is_local(url: &Url) -> bool {
    url.host_str().is_some_and(is_loopback)
}

fn client(trust: &Trust, is_local: bool) -> Result<Client, String> {
    // The process has one crypto provider. A second call changes nothing.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder()
        .user_agent(concat!("rialto/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_WITHIN)
        .read_timeout(WAIT_MAX)
        .redirect(redirect::Policy::none());

    // A proxy would connect to its own loopback interface.
    let builder = if is_local { builder.no_proxy() } else { builder };
    let builder = match trust {
        Trust::Nothing => builder.tls_certs_only([]),
        Trust::Machine => builder,
        Trust::File(file) => builder.tls_backend_preconfigured(trusting_only(file)?),
        Trust::FileAndMachine(file) => {
            let roots: Result<Vec<_>, _> = certificates(file)?.iter().map(|der| Certificate::from_der(der)).collect();
            builder.tls_certs_merge(roots.map_err(|error| unusable(file, root_cause(&error)))?)
        }
        Trust::Unverified => builder.tls_danger_accept_invalid_certs(true),
    };
    builder.build().map_err(|error| root_cause(&error))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match all.map_err(|error| unusable(file, error))? {
        all if all.is_empty() => Err(unusable(file, "it contains no PEM certificate")),
        all => Ok(all),
    }
}

fn unusable(file: &Path, cause: impl std::fmt::Display) -> String {
    format!("cannot use the CA file {}: {cause}", file.display())
}

/// Accepts a server certificate that is in the CA file, or that a certificate in the file has issued.
fn trusting_only(file: &Path) -> Result<ClientConfig, String> {
    let listed = certificates(file)?;
    let mut roots = RootCertStore::empty();
    for certificate in &listed {
        roots.add(certificate.clone()).map_err(|error| unusable(file, error))?;
    }

    let standard = WebPkiServerVerifier::builder(Arc::new(roots)).build().map_err(|error| unusable(file, error))?;
    let verifier = Arc::new(ListedOrIssued { standard, listed, allows_unknown_issuer: true });
    Ok(ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}
