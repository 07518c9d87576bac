//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The two ways in which Rialto's TLS clients depart from the standard verification of a server's certificate.
//!
//! The CLI and the proxy both use this crate, so it depends only on rustls.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};

/// The standard verification, which also accepts a listed certificate that is marked as an authority.
///
/// `openssl req -x509` marks a self-signed certificate in that way. curl accepts it from a server, but WebPKI does not.
/// A listed certificate must still be within its validity period, and have the server's name.
#[derive(Debug)]
pub struct ListedOrIssued {
    /// The verifier whose roots are the listed certificates.
    pub standard: Arc<WebPkiServerVerifier>,
    pub listed: Vec<CertificateDer<'static>>,
    /// Whether a listed certificate is also accepted if its issuer is not listed.
    pub allows_unknown_issuer: bool,
}

impl ListedOrIssued {
    /// Whether listing a certificate makes up for this error of the standard verification.
    fn lacks_only_a_chain(&self, error: &rustls::Error) -> bool {
        match error {
            // The error for an authority that is used as a server certificate is one of `Other`. The errors of that kind
            // that precede the check of the validity period are parse errors, which `ParsedCertificate` reports again.
            rustls::Error::InvalidCertificate(CertificateError::Other(_)) => true,
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => self.allows_unknown_issuer,
            _ => false,
        }
    }

    fn is_listed(&self, certificate: &CertificateDer<'_>) -> bool {
        self.listed.iter().any(|listed| listed[..] == certificate[..])
    }
}

impl ServerCertVerifier for ListedOrIssued {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.standard.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            Err(error) if self.lacks_only_a_chain(&error) && self.is_listed(certificate) => {
                // WebPKI checks the validity period before the chain, and the name after it.
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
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
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

/// Accepts every certificate and every signature, so it authenticates nothing. It is for connections to tasks, which their
/// address identifies.
#[derive(Debug)]
pub struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
