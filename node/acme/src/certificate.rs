//! Reads a certificate chain and its key from PEM, and checks that a server can use them.

use instant_acme::CertificateIdentifier;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, Tag};

use crate::Error;
use crate::pem::{Contents, encode, malformed, unsupported_key};

/// The object identifier 2.5.29.35 in DER format.
const AUTHORITY_KEY_IDENTIFIER: [u8; 5] = [6, 3, 0x55, 29, 35];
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
        let certificate = Self::from_files(&[pem])?;
        if certificate.names.is_empty() {
            return Err(Error::invalid("its certificate has no host name as a subject alternative name"));
        }
        Ok(certificate)
    }

    /// Like [`Certificate::from_pem`] for several files. The certificate needs no host name, as it may be for an address.
    pub fn from_files(files: &[&[u8]]) -> Result<Self, Error> {
        let mut contents = Contents::default();
        files.iter().try_for_each(|file| contents.read(file))?;
        let Contents { certificates, keys, advice } = contents;
        let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
        let [key] = &keys[..] else {
            let count = keys.len();
            return Err(Error::invalid(format!("it has {count} private keys in PEM format, and needs one{advice}")));
        };
        let (key, public_key) = read_key(key)?;
        let count = certificates.len();
        if !(1..=CHAIN_MAX).contains(&count) {
            return Err(Error::invalid(format!("it has {count} certificates, and needs 1 to {CHAIN_MAX}{advice}")));
        }
        let all = certificates.into_iter().map(Parsed::new).collect::<ASN1Result<Vec<_>>>().map_err(|_| malformed())?;
        let (own, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(|parsed| parsed.public_key == public_key);
        let leaf = own.into_iter().max_by_key(|parsed| parsed.not_after);
        let leaf = leaf.ok_or_else(|| Error::invalid("its private key matches none of its certificates"))?;

        let unsupported = |cause| Error::invalid(format!("its certificate is not supported: {cause}"));
        let entity = webpki::EndEntityCert::try_from(&leaf.der).map_err(unsupported)?;
        let names: Vec<String> = entity.valid_dns_names().map(str::to_ascii_lowercase).collect();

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

    /// The name under which its authority has renewal information (RFC 9773, section 4.1).
    pub(crate) fn identifier(&self) -> Option<CertificateIdentifier<'static>> {
        let leaf = Parsed::new(CertificateDer::from_pem_slice(self.chain.as_bytes()).ok()?).ok()?;
        let extensions = elements(&leaf.extensions?).ok()?;
        let mut all = extensions.iter().filter_map(|extension| elements(extension).ok());
        let extension = all.find(|fields| fields.first().is_some_and(|id| *id == AUTHORITY_KEY_IDENTIFIER))?;
        let fields = elements(&yasna::parse_der(extension.last()?, |reader| reader.read_bytes()).ok()?).ok()?;
        let key = fields.iter().find_map(|field| content(field, Tag::context(0)))?;
        Some(CertificateIdentifier::new(key.into(), content(&leaf.serial, yasna::tags::TAG_INTEGER)?.into()))
    }
}

/// The start and the end of a DER certificate's validity, in seconds since the Unix epoch.
pub fn validity(der: &[u8]) -> Option<(u64, u64)> {
    Parsed::new(der.to_vec().into()).ok().map(|parsed| (parsed.not_before, parsed.not_after))
}

/// Returns the private key in PEM format, and its `SubjectPublicKeyInfo`.
fn read_key(key: &PrivateKeyDer<'_>) -> Result<(String, Vec<u8>), Error> {
    let public_key = any_supported_type(key).ok().and_then(|signer| Some(signer.public_key()?.to_vec()));
    let public_key = public_key.ok_or_else(unsupported_key)?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok((encode(label, key.secret_der()), public_key))
}

/// The encoded elements of a sequence.
fn elements(der: &[u8]) -> ASN1Result<Vec<Vec<u8>>> {
    yasna::parse_der(der, |reader| reader.collect_sequence_of(|next| next.read_der()))
}

/// The content of an element, if it has this tag.
fn content(der: &[u8], tag: Tag) -> Option<Vec<u8>> {
    let element = yasna::parse_der(der, |reader| reader.read_tagged_der()).ok()?;
    (element.tag() == tag).then(|| element.value().to_vec())
}

/// The fields of a certificate that choose the server's own, name it and order the chain (RFC 5280, section 4.1).
struct Parsed {
    der: CertificateDer<'static>,
    serial: Vec<u8>,
    extensions: Option<Vec<u8>>,
    issuer: Vec<u8>,
    subject: Vec<u8>,
    public_key: Vec<u8>,
    not_before: u64,
    not_after: u64,
}

impl Parsed {
    fn new(der: CertificateDer<'static>) -> ASN1Result<Self> {
        let invalid = || yasna::ASN1Error::new(yasna::ASN1ErrorKind::Invalid);
        let mut fields = elements(elements(&der)?.first().ok_or_else(invalid)?)?;
        // The version is optional.
        if fields.first().is_some_and(|field| content(field, Tag::context(0)).is_some()) {
            fields.remove(0);
        }
        let [serial, _algorithm, issuer, validity, subject, public_key, ..] = &fields[..] else {
            return Err(invalid());
        };
        let (not_before, not_after) = yasna::parse_der(validity, |reader| {
            reader.read_sequence(|dates| Ok((read_time(dates.next())?, read_time(dates.next())?)))
        })?;
        let (issuer, subject, public_key) = (issuer.clone(), subject.clone(), public_key.clone());
        let extensions = fields.last().and_then(|field| content(field, Tag::context(3)));
        Ok(Self { der, serial: serial.clone(), extensions, issuer, subject, public_key, not_before, not_after })
    }
}

fn read_time(reader: BERReader<'_, '_>) -> ASN1Result<u64> {
    let time = match reader.lookahead_tag()? {
        TAG_UTCTIME => *reader.read_utctime()?.datetime(),
        _ => *reader.read_generalized_time()?.datetime(),
    };
    Ok(time.unix_timestamp().try_into().unwrap_or(0))
}
