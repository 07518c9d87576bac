//! Creates the cluster's root certificates, and builds the TLS settings of a listener from them or from the operator's
//! files. Only this module uses rcgen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rialto_protocol::model::tls::{RootName, SERVER_NAME};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// How long a peer's certificate is valid after it is issued.
const VALIDITY: Duration = Duration::from_secs(30 * 86_400);
/// How long it is valid before that, for clients whose clock is behind.
const BACKDATING: Duration = Duration::from_secs(86_400);
/// The number of earlier roots that the default chain leads to. TLS libraries limit the length of a chain.
const CHAINED_MAX: usize = 5;
/// The version of a stored root.
const VERSION: u32 = 1;

/// The reason why certificates cannot be created or used. It never quotes a key.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot create a certificate: {0}")]
    Create(#[from] rcgen::Error),
    #[error("the key is unsupported or does not match the certificate: {0}")]
    Unusable(#[from] rustls::Error),
    #[error("the {0} file has no valid {0} in PEM format")]
    Pem(&'static str),
    #[error("the stored root has a format that this version cannot parse")]
    Format,
}

/// A root certificate and its private key, both in PEM format. It is stored as JSON in a secret.
#[derive(Serialize, Deserialize)]
pub struct Root {
    version: u32,
    pub certificate: String,
    key: String,
}

impl Root {
    /// Generates a root with an ECDSA P-256 key.
    pub fn generate(name: &RootName) -> Result<Self, CertificateError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = root_params(name).self_signed(&key)?.pem();
        Ok(Self { version: VERSION, certificate, key: key.serialize_pem() })
    }

    pub fn encode(&self) -> Vec<u8> {
        // The fields are strings and a number, so serialization cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, CertificateError> {
        let root = serde_json::from_slice::<Self>(bytes).ok();
        root.filter(|root| root.version == VERSION).ok_or(CertificateError::Format)
    }
}

/// The certificates to present. `None` until the cluster has a root.
pub type CurrentCertificates = watch::Receiver<Option<Arc<Certificates>>>;

/// The certificates that a listener presents.
pub struct Certificates {
    default: Arc<ServerConfig>,
    /// For each root's server name, a certificate that this root has signed directly.
    by_server_name: BTreeMap<String, Arc<ServerConfig>>,
    /// The start and the end of the operator's certificate, in ms since the Unix epoch. The peer renews any other.
    pub(crate) validity: Option<(u64, u64)>,
}

impl Certificates {
    /// Uses the operator's certificate chain and key.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CertificateError> {
        let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>().ok();
        let chain = chain.filter(|chain| !chain.is_empty()).ok_or(CertificateError::Pem("certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| CertificateError::Pem("key"))?;
        let seconds = chain.first().and_then(|leaf| rialto_node_acme::validity(leaf));
        let validity = seconds.map(|(start, end)| (start.saturating_mul(1000), end.saturating_mul(1000)));
        Ok(Self { default: server_config(chain, key)?, by_server_name: BTreeMap::new(), validity })
    }

    /// Issues certificates for `hosts` under a new key. `roots` has the current root first, and `now` is the time since
    /// the Unix epoch.
    ///
    /// In the default chain, each root is signed by its predecessor, so a client that trusts a recent one accepts it.
    pub fn issue(roots: &[(RootName, Root)], hosts: &[String], now: Duration) -> Result<Self, CertificateError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let private = || PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let (mut chain, mut by_server_name) = (Vec::new(), BTreeMap::new());
        let mut successor: Option<(&RootName, KeyPair)> = None;
        for (name, root) in roots {
            let root_key = KeyPair::from_pem(&root.key)?;
            let issuer = Issuer::new(root_params(name), &root_key);
            let leaf = leaf_params(name, hosts, now)?.signed_by(&key, &issuer)?.der().clone();
            by_server_name.insert(name.server_name(), server_config(vec![leaf.clone()], private())?);
            match &successor {
                None => chain.push(leaf),
                Some((next, next_key)) if chain.len() <= CHAINED_MAX => {
                    let mut params = root_params(next);
                    params.use_authority_key_identifier_extension = true;
                    chain.push(params.signed_by(next_key, &issuer)?.der().clone());
                }
                Some(_) => {}
            }
            successor = Some((name, root_key));
        }
        Ok(Self { default: server_config(chain, private())?, by_server_name, validity: None })
    }

    /// Whether a client requests a certificate from one of the cluster's roots that this listener does not have.
    pub fn lacks(&self, server_name: Option<&str>) -> bool {
        let names_root = |name: &&str| name.strip_suffix(SERVER_NAME).is_some_and(|label| !label.is_empty());
        let is_unknown = |name: &str| !self.by_server_name.is_empty() && !self.by_server_name.contains_key(name);
        server_name.filter(names_root).is_some_and(is_unknown)
    }

    /// Returns the settings for a client that sent `server_name`.
    pub fn select(&self, server_name: Option<&str>) -> Arc<ServerConfig> {
        server_name.and_then(|name| self.by_server_name.get(name)).unwrap_or(&self.default).clone()
    }
}

/// The fields of a root. They depend only on its name, so that any peer can sign with it. It does not expire.
fn root_params(name: &RootName) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(format!("Rialto root {:016x}", name.id));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    (params.not_before, params.not_after) = (date_time_ymd(2000, 1, 1), date_time_ymd(9999, 12, 31));
    params
}

fn leaf_params(root: &RootName, hosts: &[String], now: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new([hosts, &[SERVER_NAME.to_owned(), root.server_name()]].concat())?;
    params.distinguished_name = common_name("Rialto peer".into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(now.as_secs());
    (params.not_before, params.not_after) = (now - BACKDATING, now + VALIDITY);
    Ok(params)
}

fn common_name(text: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let mut config =
        builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use rialto_protocol::base::ids::KeyId;
    use rustls::{ClientConfig, RootCertStore};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    fn roots(count: u32) -> Vec<(RootName, Root)> {
        let names = (1..=count).rev().map(|number| RootName::new(number, number.into(), KeyId::default()));
        names.map(|name| (name, Root::decode(&Root::generate(&name).unwrap().encode()).unwrap())).collect()
    }

    async fn is_accepted(certificates: &Certificates, root: &Root, name: &str) -> bool {
        let mut trusted = RootCertStore::empty();
        trusted.add(CertificateDer::from_pem_slice(root.certificate.as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(trusted);
        let (client, server) = tokio::io::duplex(1 << 16);
        let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
        let accept = TlsAcceptor::from(certificates.select(Some(name))).accept(server);
        tokio::join!(connector.connect(name.to_owned().try_into().unwrap(), client), accept).0.is_ok()
    }

    #[tokio::test]
    async fn earlier_roots_verify_a_peer_and_a_later_root_does_not() {
        let (roots, hosts, now) = (roots(8), ["10.0.0.1".to_owned()], UNIX_EPOCH.elapsed().unwrap());
        let current = Certificates::issue(&roots, &hosts, now).unwrap();
        for (age, (name, root)) in roots.iter().enumerate() {
            assert!(is_accepted(&current, root, &name.server_name()).await, "{age}");
            assert_eq!(is_accepted(&current, root, "10.0.0.1").await, age <= CHAINED_MAX, "{age}");
        }
        let (name, root) = &roots[0];
        assert!(!is_accepted(&current, root, "10.0.0.2").await);

        let removed = Certificates::issue(&roots[1..], &hosts, now).unwrap();
        assert!(removed.lacks(Some(&name.server_name())) && !removed.lacks(Some(SERVER_NAME)));
        assert!(!is_accepted(&removed, root, &name.server_name()).await);
        assert!(!is_accepted(&removed, root, "10.0.0.1").await);

        let expired = Certificates::issue(&roots[..1], &hosts, now - VALIDITY - BACKDATING).unwrap();
        assert!(!is_accepted(&expired, root, "10.0.0.1").await);
    }

    #[test]
    fn the_stored_root_is_stable() {
        let stored = br#"{"version":1,"certificate":"c","key":"k"}"#;
        assert_eq!(Root::decode(stored).unwrap().encode(), stored);
        assert!(Root::decode(br#"{"version":2,"certificate":"c","key":"k"}"#).is_err());
    }

    #[test]
    fn an_operators_key_must_match_the_certificate() {
        let roots = roots(2);
        let load = |certificate: &str, key: &str| Certificates::from_pem(certificate.as_bytes(), key.as_bytes());
        let (one, other) = (&roots[0].1, &roots[1].1);
        let validity = load(&one.certificate, &one.key).unwrap().validity;
        assert_eq!(validity, Some((946_684_800_000, 253_402_214_400_000)));
        assert!(matches!(load(&one.certificate, &other.key), Err(CertificateError::Unusable(_))));
        assert!(matches!(load(&one.key, &one.certificate), Err(CertificateError::Pem("certificate"))));
    }
}
