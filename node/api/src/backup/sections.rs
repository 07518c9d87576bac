//! The plaintext of a backup: a CBOR list of named sections, compressed with zstd.
//!
//! A reader refuses a backup with a required section that it does not know, and skips an optional one. A section gets a
//! new version only if older readers would misread it; they ignore unknown fields.

use std::io::{self, Read};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Backup, BackupError, FILE_BYTES_MAX, ShippedFiles};

/// The version of every section that exists so far.
const VERSION: u32 = 1;
const ORIGIN: &str = "origin";
const LEDGER: &str = "ledger";
const SECRETS: &str = "secrets";
const LOCKS: &str = "locks";
/// Present only if any app has shipped content.
const FILES: &str = "files";
/// The maximum length of a section name in a message, in characters.
const NAME_CHARS_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
pub struct Section {
    name: String,
    version: u32,
    /// Whether a cluster that is restored without this section would be wrong.
    required: bool,
    /// The contents as CBOR.
    #[serde(with = "serde_bytes")]
    data: Vec<u8>,
}

impl Section {
    fn required(name: &str, contents: &impl Serialize) -> Result<Self, BackupError> {
        Ok(Self { name: name.into(), version: VERSION, required: true, data: to_cbor(contents)? })
    }

    fn title(&self) -> String {
        format!("{:?} (version {})", self.name.chars().take(NAME_CHARS_MAX).collect::<String>(), self.version)
    }
}

/// Splits a backup into its sections.
pub fn of(backup: &Backup) -> Result<Vec<Section>, BackupError> {
    let Backup { origin, ledger, secrets, locks, files } = backup;
    let mut sections = vec![
        Section::required(ORIGIN, origin)?,
        Section::required(LEDGER, ledger)?,
        Section::required(SECRETS, secrets)?,
        Section::required(LOCKS, locks)?,
    ];
    if !files.names.is_empty() {
        sections.push(Section::required(FILES, files)?);
    }
    Ok(sections)
}

/// Assembles a backup from its sections. Also returns the titles of the skipped ones.
pub fn read(mut sections: Vec<Section>) -> Result<(Backup, Vec<String>), BackupError> {
    let is_known =
        |one: &Section| one.version == VERSION && [ORIGIN, LEDGER, SECRETS, LOCKS, FILES].contains(&&*one.name);
    let unknown: Vec<Section> = sections.extract_if(.., |section| !is_known(section)).collect();
    if let Some(needed) = unknown.iter().find(|section| section.required) {
        return Err(BackupError::UnknownSection(needed.title()));
    }
    let backup = Backup {
        origin: contents(&sections, ORIGIN)?,
        ledger: contents(&sections, LEDGER)?,
        secrets: contents(&sections, SECRETS)?,
        locks: contents(&sections, LOCKS)?,
        files: match sections.iter().any(|section| section.name == FILES) {
            true => contents(&sections, FILES)?,
            false => ShippedFiles::default(),
        },
    };
    Ok((backup, unknown.iter().map(Section::title).collect()))
}

pub fn encode(sections: &[Section]) -> Result<Vec<u8>, BackupError> {
    let bytes = to_cbor(&sections)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(BackupError::TooLarge);
    }
    Ok(zstd::encode_all(bytes.as_slice(), zstd::DEFAULT_COMPRESSION_LEVEL)?)
}

pub fn decode(compressed: &[u8]) -> Result<Vec<Section>, BackupError> {
    let mut bytes = Vec::new();
    let read = zstd::Decoder::new(compressed).and_then(|decoder| decoder.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| BackupError::Damaged(format!("cannot decompress it: {error}")))?;
    from_cbor(&bytes, "its list of sections")
}

fn contents<T: DeserializeOwned>(sections: &[Section], name: &str) -> Result<T, BackupError> {
    let section = sections.iter().find(|section| section.name == name);
    let section = section.ok_or_else(|| BackupError::Damaged(format!("the section {name:?} is missing")))?;
    from_cbor(&section.data, &format!("the section {name:?}"))
}

fn to_cbor(value: &impl Serialize) -> io::Result<Vec<u8>> {
    cbor4ii::serde::to_vec(Vec::new(), value).map_err(|error| io::Error::other(error.to_string()))
}

fn from_cbor<T: DeserializeOwned>(bytes: &[u8], subject: &str) -> Result<T, BackupError> {
    // Omit the parser's error, which could quote a secret.
    cbor4ii::serde::from_slice(bytes).map_err(|_| BackupError::Damaged(format!("cannot parse {subject}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_with(change: impl FnOnce(&mut Vec<Section>)) -> Result<Vec<String>, String> {
        let mut sections = of(&Backup::default()).unwrap();
        change(&mut sections);
        let found = read(decode(&encode(&sections).unwrap()).unwrap());
        found.map(|(_, skipped)| skipped).map_err(|error| error.to_string())
    }

    #[test]
    fn an_unknown_section_is_refused_unless_it_is_optional() {
        let later = |required| Section { name: "users".into(), version: 1, required, data: vec![0xf6] };
        assert_eq!(read_with(|_| {}), Ok(vec![]));
        assert_eq!(read_with(|all| all.push(later(false))), Ok(vec!["\"users\" (version 1)".into()]));
        assert!(read_with(|all| all.push(later(true))).unwrap_err().contains("needs the section \"users\""));
        assert!(read_with(|all| all[1].version = 2).unwrap_err().contains("\"ledger\" (version 2)"));
        assert!(read_with(|all| drop(all.pop())).unwrap_err().contains("\"locks\" is missing"));
    }
}
