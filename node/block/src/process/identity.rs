//! A copy's self-signed certificate, and TLS 1.3 in which both sides know each other by its fingerprint.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use rialto_data::base::codec;
use rialto_storage::state_file;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, ServerConnection, SignatureScheme, version,
};
use serde::{Deserialize, Serialize};

const FILE: &str = "identity";

pub(super) type Fingerprint = [u8; 32];

/// Both parts are in DER.
#[derive(Serialize, Deserialize)]
pub(super) struct Identity {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Identity {
    /// Reads the identity in a copy's directory. A missing or damaged one is replaced: the machine's signed record names
    /// the current one, and it says nothing about the data.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        if let Some(stored) = state_file::read(&path).ok().and_then(|bytes| codec::decode(&bytes).ok()) {
            return Ok(stored);
        }
        let made = rcgen::generate_simple_self_signed(["copy".to_owned()]).map_err(io::Error::other)?;
        let identity = Self { certificate: made.cert.der().to_vec(), key: made.signing_key.serialize_der() };
        state_file::write(&path, &codec::encode(&identity))?;
        Ok(identity)
    }

    pub fn fingerprint(&self) -> Fingerprint {
        *blake3::hash(&self.certificate).as_bytes()
    }

    /// Begins a handshake with the copy that has the fingerprint `other`.
    pub fn session(&self, other: Fingerprint, is_client: bool) -> Result<Connection, Error> {
        let provider = Arc::new(ring::default_provider());
        let pin = Arc::new(Pin { fingerprint: other, provider: provider.clone() });
        let (chain, key) = (vec![self.certificate.clone().into()], PrivateKeyDer::Pkcs8(self.key.clone().into()));
        if is_client {
            let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&version::TLS13])?;
            let mut config =
                builder.dangerous().with_custom_certificate_verifier(pin).with_client_auth_cert(chain, key)?;
            config.resumption = Resumption::disabled();
            // The pin ignores the name.
            return Ok(ClientConnection::new(Arc::new(config), ServerName::from(Ipv4Addr::UNSPECIFIED))?.into());
        }
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&version::TLS13])?;
        let mut config = builder.with_client_cert_verifier(pin).with_single_cert(chain, key)?;
        config.send_tls13_tickets = 0;
        Ok(ServerConnection::new(Arc::new(config))?.into())
    }
}

/// Accepts exactly one certificate, whatever the clock says.
#[derive(Debug)]
struct Pin {
    fingerprint: Fingerprint,
    provider: Arc<CryptoProvider>,
}

impl Pin {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        match blake3::hash(certificate) == self.fingerprint {
            true => Ok(()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}

/// The methods that the verifiers of both sides share.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.provider.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Pin {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Pin {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}
