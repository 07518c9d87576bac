//! HTTP clients for registries, and the certificates that each client trusts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::{Certificate, Client, redirect};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::error::root_cause;

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The idle timeout while reading a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// This machine's registry connections, with one pool for each set of trusted certificates.
#[derive(Default)]
pub struct Connections(Mutex<BTreeMap<Trust, Client>>);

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
    /// Returns a client that follows no redirects.
    pub(super) fn trusting(&self, trust: Trust) -> Result<Client, String> {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&trust) {
            return Ok(client.clone());
        }
        let client = client(&trust)?;
        clients.insert(trust, client.clone());
        Ok(client)
    }
}

fn client(trust: &Trust) -> Result<Client, String> {
    // The process has one crypto provider. A second call changes nothing.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder()
        .user_agent(concat!("rialto/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_WITHIN)
        .read_timeout(IDLE_TIMEOUT)
        .redirect(redirect::Policy::none());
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

fn trusting_only(file: &Path) -> Result<ClientConfig, String> {
    let listed = certificates(file)?;
    let mut roots = RootCertStore::empty();
    for certificate in &listed {
        roots.add(certificate.clone()).map_err(|error| unusable(file, error))?;
    }
    let chains = WebPkiServerVerifier::builder(Arc::new(roots)).build().map_err(|error| unusable(file, error))?;
    let verifier = Arc::new(ListedOrIssued { listed, chains });
    Ok(ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Accepts a server certificate that is in the CA file, or that a certificate in the file has issued.
///
/// `openssl req -x509` marks a self-signed certificate as a CA, and WebPKI rejects a CA as a server certificate.
#[derive(Debug)]
struct ListedOrIssued {
    listed: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for ListedOrIssued {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // WebPKI checks the validity period before the chain, and the name after it.
            Err(error) if lacks_only_a_chain(&error) && self.listed.iter().any(|own| own[..] == certificate[..]) => {
                rustls::client::verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// The error for a CA that is used as a server certificate is one of `Other`. The errors of that kind that precede the
/// check of the validity period are parse errors, which [`ParsedCertificate`] reports again.
fn lacks_only_a_chain(error: &rustls::Error) -> bool {
    matches!(error, rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_)))
}
