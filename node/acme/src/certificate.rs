//! Reads a certificate chain and its key from PEM, and checks that a server can use them.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

use crate::Error;

const PEM_MAX: usize = 64 * 1024;
const CHAIN_MAX: usize = 10;

/// A server's certificate with its chain and its private key.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certificate {
    /// In PEM format, with the server's certificate first.
    pub chain: String,
    /// In PEM format.
    pub key: String,
    /// The hosts of the certificate, in lower case.
    pub names: Vec<String>,
    pub not_before: u64,
    pub not_after: u64,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Certificate({:?}, {}..{})", self.names, self.not_before, self.not_after)
    }
}

impl Certificate {
    /// Reads one key and its certificates, in any order. It checks neither the dates nor the issuer's signature.
    ///
    /// An error's message calls the input "it", so the caller names the input first.
    pub fn from_pem(pem: &[u8]) -> Result<Self, Error> {
        if pem.len() > PEM_MAX {
            return Err(Error::invalid(format!("it is larger than {} KiB", PEM_MAX / 1024)));
        }
        // `cat` joins two markers if a file lacks its final newline.
        let text = String::from_utf8_lossy(pem).replace("----------BEGIN", "-----\n-----BEGIN");
        let (key, public_key) = read_key(&text)?;
        let all: Vec<_> =
            CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(malformed)?;
        if !(1..=CHAIN_MAX).contains(&all.len()) {
            return Err(Error::invalid(format!("it has {} certificates, and needs 1 to {CHAIN_MAX}", all.len())));
        }
        let all = all.into_iter().map(Parsed::new).collect::<ASN1Result<Vec<_>>>().map_err(malformed)?;
        let (own, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(|parsed| parsed.public_key == public_key);
        let leaf = own.into_iter().max_by_key(|parsed| parsed.not_after);
        let leaf = leaf.ok_or_else(|| Error::invalid("its private key matches none of its certificates"))?;

        let unsupported = |cause| Error::invalid(format!("its certificate is not supported: {cause}"));
        let entity = webpki::EndEntityCert::try_from(&leaf.der).map_err(unsupported)?;
        let names: Vec<String> = entity.valid_dns_names().map(str::to_ascii_lowercase).collect();
        if names.is_empty() {
            return Err(Error::invalid("its certificate has no host name as a subject alternative name"));
        }

        let (mut chain, mut issuer) = (encode("CERTIFICATE", &leaf.der), leaf.issuer);
        while !others.is_empty() {
            let next = others.remove(others.iter().position(|other| other.subject == issuer).unwrap_or(0));
            chain += &encode("CERTIFICATE", &next.der);
            issuer = next.issuer;
        }
        Ok(Self { chain, key, names, not_before: leaf.not_before, not_after: leaf.not_after })
    }

    /// The form that [`Certificate::from_pem`] reads. It contains the key, so it must be stored as a secret.
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.chain, self.key)
    }

    /// Whether clients accept the certificate for `host`. A wildcard stands for one label.
    pub fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| name == host || (parent.is_some() && name.strip_prefix("*.") == parent))
    }
}

/// The start and the end of a DER certificate's validity, in seconds since the Unix epoch.
pub fn validity(der: &[u8]) -> Option<(u64, u64)> {
    Parsed::new(der.to_vec().into()).ok().map(|parsed| (parsed.not_before, parsed.not_after))
}

/// Returns the private key in PEM format, and its `SubjectPublicKeyInfo`.
fn read_key(text: &str) -> Result<(String, Vec<u8>), Error> {
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(Error::invalid("its private key is encrypted; decrypt it with `openssl pkey`"));
    }
    let keys: Vec<_> = PrivateKeyDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(malformed)?;
    let [key] = &keys[..] else {
        return Err(Error::invalid(format!("it has {} private keys in PEM format, and needs one", keys.len())));
    };
    let public_key = any_supported_type(key).ok().and_then(|signer| Some(signer.public_key()?.to_vec()));
    let public_key = public_key.ok_or_else(|| {
        Error::invalid("its private key is not RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")
    })?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok((encode(label, key.secret_der()), public_key))
}

/// The cause is dropped, because a parser's message can quote its input.
fn malformed<E>(_cause: E) -> Error {
    Error::invalid("it has a damaged or incomplete PEM section")
}

fn encode(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// The fields of a certificate that choose the server's own and order the chain (RFC 5280, section 4.1).
struct Parsed {
    der: CertificateDer<'static>,
    issuer: Vec<u8>,
    subject: Vec<u8>,
    public_key: Vec<u8>,
    not_before: u64,
    not_after: u64,
}

impl Parsed {
    fn new(der: CertificateDer<'static>) -> ASN1Result<Self> {
        let elements = |der: &[u8]| yasna::parse_der(der, |reader| reader.collect_sequence_of(|next| next.read_der()));
        let invalid = || yasna::ASN1Error::new(yasna::ASN1ErrorKind::Invalid);
        let mut fields = elements(elements(&der)?.first().ok_or_else(invalid)?)?;
        // The version is optional.
        let is_version = |field: &Vec<u8>| {
            yasna::parse_der(field, |reader| reader.read_tagged_der()).is_ok_and(|value| value.tag() == Tag::context(0))
        };
        if fields.first().is_some_and(is_version) {
            fields.remove(0);
        }
        let [_serial, _algorithm, issuer, validity, subject, public_key, ..] = &fields[..] else {
            return Err(invalid());
        };
        let (not_before, not_after) = yasna::parse_der(validity, |reader| {
            reader.read_sequence(|dates| Ok((read_time(dates.next())?, read_time(dates.next())?)))
        })?;
        let (issuer, subject, public_key) = (issuer.clone(), subject.clone(), public_key.clone());
        Ok(Self { der, issuer, subject, public_key, not_before, not_after })
    }
}

fn read_time(reader: BERReader<'_, '_>) -> ASN1Result<u64> {
    let time = match reader.lookahead_tag()? {
        TAG_UTCTIME => *reader.read_utctime()?.datetime(),
        _ => *reader.read_generalized_time()?.datetime(),
    };
    Ok(time.unix_timestamp().try_into().unwrap_or(0))
}
