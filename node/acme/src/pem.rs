//! Finds the certificates and the private key in files as editors, shells and control panels save them.

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::Error;

const BYTES_MAX: usize = 64 * 1024;
const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";
const DER_SEQUENCE: u8 = 0x30;

/// The distinct certificates and keys of some files.
#[derive(Default)]
pub struct Contents {
    pub certificates: Vec<CertificateDer<'static>>,
    pub keys: Vec<PrivateKeyDer<'static>>,
    /// Advice about a section that a user may have taken for a certificate or a key.
    pub advice: Option<&'static str>,
}

impl Contents {
    /// Adds the sections of a file, and ignores the text around them.
    pub fn read(&mut self, file: &[u8]) -> Result<(), Error> {
        if file.len() > BYTES_MAX {
            return Err(Error::invalid(format!("it is larger than {} KiB", BYTES_MAX / 1024)));
        }
        // The markers and base64 are ASCII, to which UTF-16 only adds zeros. JSON and `.env` files escape line ends.
        let text: String = file.iter().filter(|byte| **byte != 0).map(|byte| char::from(*byte)).collect();
        let text = text.replace("\\n", "\n").replace("\\r", "\n");
        if !text.contains(BEGIN) && file.first() == Some(&DER_SEQUENCE) && !file.is_ascii() {
            return Err(Error::invalid(
                "it is binary, not PEM; convert a .pfx or .p12 file with `openssl pkcs12 -nodes`, and a DER file with \
                 `openssl x509 -inform der`",
            ));
        }
        text.split(BEGIN).skip(1).try_for_each(|section| self.add(section))
    }

    fn add(&mut self, section: &str) -> Result<(), Error> {
        let (label, rest) = section.split_once(DASHES).ok_or_else(malformed)?;
        let body = || rest.split_once(&format!("-----END {label}{DASHES}")).map(|(body, _)| body).ok_or_else(malformed);
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" | "TRUSTED CERTIFICATE" => {
                // OpenSSL's trust settings follow the certificate.
                let certificate = CertificateDer::from(first_element(decode(body()?)?)?);
                if !self.certificates.contains(&certificate) {
                    self.certificates.push(certificate);
                }
            }
            "ENCRYPTED PRIVATE KEY" => return Err(encrypted()),
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => {
                if body()?.contains("4,ENCRYPTED") {
                    return Err(encrypted());
                }
                // The content decides the format, because some programs write the wrong label.
                let key = PrivateKeyDer::try_from(decode(body()?)?).map_err(|_| unsupported_key())?;
                if !self.keys.contains(&key) {
                    self.keys.push(key);
                }
            }
            "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => {
                self.advice = Some("it has a signing request, for which the authority sends the certificate");
            }
            "PKCS7" | "CMS" => self.advice = Some("convert its PKCS #7 bundle with `openssl pkcs7 -print_certs`"),
            "OPENSSH PRIVATE KEY" => self.advice = Some("its key is one for SSH"),
            _ => {}
        }
        Ok(())
    }
}

/// The cause of an error is dropped, because it can quote the key.
fn decode(body: &str) -> Result<Vec<u8>, Error> {
    // Web pages add spaces that are not ASCII, and JSON may escape a slash.
    let digits: String = body.chars().filter(|digit| digit.is_ascii_graphic() && !"=\\".contains(*digit)).collect();
    BASE64_STANDARD_NO_PAD.decode(digits).map_err(|_| malformed())
}

fn first_element(mut der: Vec<u8>) -> Result<Vec<u8>, Error> {
    let length = match der[..] {
        [DER_SEQUENCE, 0x81, length, ..] => 3 + usize::from(length),
        [DER_SEQUENCE, 0x82, high, low, ..] => 4 + usize::from(u16::from_be_bytes([high, low])),
        _ => return Err(malformed()),
    };
    der.truncate(length);
    Ok(der)
}

pub fn encode(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

pub fn malformed() -> Error {
    Error::invalid("it has a damaged or incomplete PEM section")
}

pub fn unsupported_key() -> Error {
    Error::invalid("its private key is not RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519")
}

fn encrypted() -> Error {
    Error::invalid("its private key is encrypted; decrypt it with `openssl pkey`")
}
