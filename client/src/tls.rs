//! TLS connections to peers, and the certificates that a client trusts. Only this module uses rustls.

use std::io;
use std::sync::Arc;

use rialto_verifiers::ListedOrIssued;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The files in which operating systems keep their trusted certificates.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The certificates that a client accepts from peers.
#[derive(Clone)]
pub struct Trust {
    connector: TlsConnector,
    /// The name to verify instead of the host of each address.
    server_name: Option<ServerName<'static>>,
}

/// The reason why certificates cannot be trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct BadTrust(String);

impl Trust {
    /// Trusts the certificates in PEM text.
    ///
    /// # Errors
    ///
    /// The text contains no usable certificate.
    pub fn from_pem(pem: &str) -> Result<Self, BadTrust> {
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let standard = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build();
        let standard = standard.map_err(|_| BadTrust("found no certificate in PEM format".into()))?;
        let verifier = ListedOrIssued { standard, listed: certificates, allows_unknown_issuer: false };

        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = builder
            .map_err(|error| BadTrust(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok(Self { connector: Arc::new(config).into(), server_name: None })
    }

    /// Trusts the operating system's certificate authorities, or those in the file that `SSL_CERT_FILE` names.
    ///
    /// # Errors
    ///
    /// The system has none.
    pub fn of_system() -> Result<Self, BadTrust> {
        let pem = match std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()) {
            Some(path) => std::fs::read_to_string(path).ok(),
            None => SYSTEM_BUNDLES.iter().find_map(|path| std::fs::read_to_string(path).ok()),
        };
        Self::from_pem(&pem.ok_or_else(|| BadTrust("cannot read the system's trusted certificates".into()))?)
    }

    /// Verifies every peer under `name`, whatever address reaches it.
    pub(crate) fn with_server_name(self, name: &str) -> Result<Self, BadTrust> {
        let name = ServerName::try_from(name.to_owned()).map_err(|_| BadTrust("the server name is invalid".into()))?;
        Ok(Self { server_name: Some(name), ..self })
    }

    /// Performs the handshake on a connection to `host`.
    pub(crate) async fn secure(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        self.connector.connect(name, stream).await.map_err(explain)
    }
}

/// Rewords the handshake failures that a user can correct.
fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature | CertificateError::Other(_),
        )) => io::Error::other("its certificate is not from a trusted root"),
        Some(rustls::Error::InvalidMessage(_)) => io::Error::other("the server does not speak TLS"),
        _ => error,
    }
}
