//! Creates keys and certificates: the cluster's authority for private names, the certificate of a TLS-ALPN-01 response
//! and the signing request of an order. Only this module uses rcgen.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{Certificate, Error, base_name};

/// The domains that no public authority signs.
const PRIVATE_DOMAINS: [&str; 4] = ["internal", "test", "localhost", "home.arpa"];
/// How long a certificate is valid after it is issued.
const VALIDITY: Duration = Duration::from_secs(90 * 86_400);
/// How long it is valid before that, for clients whose clock is behind.
const BACKDATING: Duration = Duration::from_secs(86_400);
/// The start of the year 9000. A later clock would overflow the dates of a certificate.
const CLOCK_MAX: u64 = 221_845_392_000;
const COMMON_NAME_MAX: usize = 64;
/// The version of a stored authority.
const VERSION: u32 = 1;

/// A root that can sign only server certificates for private names, so a user who trusts it risks no other site.
#[derive(Clone, Serialize, Deserialize)]
pub struct Authority {
    version: u32,
    name: String,
    certificate: String,
    key: String,
}

impl Authority {
    /// Generates a root with an ECDSA P-256 key. It does not expire.
    pub fn generate() -> Result<Self, Error> {
        let key = generate_key()?;
        // Clients look up a root by its name, so the roots of two clusters need different names.
        let id: String = key.public_key_raw().iter().skip(1).take(8).map(|byte| format!("{byte:02x}")).collect();
        let name = format!("Rialto private names {id}");
        let certificate = root_params(&name).self_signed(&key).map_err(failed)?.pem();
        Ok(Self { version: VERSION, name, certificate, key: key.serialize_pem() })
    }

    /// The root's certificate in PEM format. It is public.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The result contains the key, so it must be stored as a secret.
    pub fn encode(&self) -> Vec<u8> {
        // The fields are strings and a number, so serialization cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let authority = serde_json::from_slice::<Self>(bytes).ok().filter(|authority| authority.version == VERSION);
        authority.ok_or_else(|| Error::invalid("the stored authority has a format that this version cannot parse"))
    }

    /// Issues a certificate with a new key, valid from a day before `now` until 90 days after it.
    pub fn issue(&self, host: &str, now: u64) -> Result<Certificate, Error> {
        let base = base_name(host)?;
        let is_within =
            |domain: &&str| base.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
        if !PRIVATE_DOMAINS.iter().any(is_within) {
            let domains = PRIVATE_DOMAINS.join(", .");
            return Err(Error::invalid(format!("the cluster's authority signs only names in .{domains}, not {host}")));
        }
        if base != host && !base.contains('.') {
            return Err(Error::invalid(format!("clients accept no certificate for {host}; use *.NAME.{base}")));
        }
        let mut params = leaf_params(host, now)?;
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(root_params(&self.name), KeyPair::from_pem(&self.key).map_err(failed)?);
        let key = generate_key()?;
        let leaf = params.signed_by(&key, &issuer).map_err(failed)?;
        Certificate::from_pem((leaf.pem() + &key.serialize_pem()).as_bytes())
    }
}

/// Creates a certificate that no client trusts, for a host that has no other yet. Its dates are those of
/// [`Authority::issue`].
pub fn self_signed(host: &str, now: u64) -> Result<Certificate, Error> {
    let key = generate_key()?;
    let leaf = leaf_params(host, now)?.self_signed(&key).map_err(failed)?;
    Certificate::from_pem((leaf.pem() + &key.serialize_pem()).as_bytes())
}

/// Creates the self-signed certificate with which any machine answers a TLS-ALPN-01 challenge (RFC 8737).
///
/// It has a critical extension that rustls does not know, so a server must load it with `CertifiedKey::new`.
pub fn challenge_certificate(host: &str, key_authorization: &str) -> Result<Certificate, Error> {
    let mut params = host_params(host)?;
    params.distinguished_name = common_name("ACME challenge");
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&Sha256::digest(key_authorization))];
    let key = generate_key()?;
    let chain = params.self_signed(&key).map_err(failed)?.pem();
    let not_after = params.not_after.unix_timestamp().unsigned_abs();
    Ok(Certificate { chain, key: key.serialize_pem(), names: vec![host.to_owned()], not_before: 0, not_after })
}

/// Generates the key of an ordered certificate, in PEM format.
pub(crate) fn new_key() -> Result<String, Error> {
    Ok(generate_key()?.serialize_pem())
}

/// Returns a signing request in DER format.
pub(crate) fn signing_request(host: &str, key: &str) -> Result<Vec<u8>, Error> {
    let key = KeyPair::from_pem(key).map_err(failed)?;
    Ok(host_params(host)?.serialize_request(&key).map_err(failed)?.der().to_vec())
}

/// rcgen's default is P-384, which makes each handshake cost the proxy and its client several times as much.
fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn host_params(host: &str) -> Result<CertificateParams, Error> {
    base_name(host)?;
    let mut params = CertificateParams::new([host.to_owned()]).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}

fn leaf_params(host: &str, now: u64) -> Result<CertificateParams, Error> {
    let mut params = host_params(host)?;
    params.distinguished_name = common_name(if host.len() <= COMMON_NAME_MAX { host } else { "Rialto route" });
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(now.clamp(BACKDATING.as_secs(), CLOCK_MAX));
    (params.not_before, params.not_after) = (now - BACKDATING, now + VALIDITY);
    Ok(params)
}

fn root_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Name constraints say nothing about other kinds of name, so the purpose rules out mail and code signing.
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: PRIVATE_DOMAINS.map(|domain| GeneralSubtree::DnsName(domain.to_owned())).into(),
        excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
    });
    (params.not_before, params.not_after) = (date_time_ymd(2000, 1, 1), date_time_ymd(9999, 12, 31));
    params
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn failed(error: rcgen::Error) -> Error {
    Error::invalid(format!("cannot create a certificate: {error}"))
}
