//! Records what each layer blob was found to unpack to.
//!
//! A diff ID in a configuration is only a claim. An image gets a stored layer only if the record of its own blob
//! confirms that claim. A record states a fact about the blob's bytes, so it never goes out of date.

use std::fs;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Images;
use super::blob::Digest;

/// The directory of the records. Each has the file name of its blob.
pub(super) const RECORDS: &str = "records";

/// The result of unpacking a blob.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    /// The digest of the uncompressed stream, as `sha256:HEX`.
    pub diff_id: String,
    /// The length of the uncompressed stream.
    pub bytes: u64,
    pub entries: u64,
    /// Whether the layer omits a parent directory.
    pub has_implied_dirs: bool,
    /// Whether the layer has a hard link to a file of a lower layer.
    pub has_lower_links: bool,
}

impl Record {
    pub fn confirms(&self, id: &Digest) -> bool {
        self.diff_id == id.to_string()
    }
}

impl Images {
    /// Returns the record of a blob. A damaged record counts as missing, so the blob is unpacked again.
    pub(super) fn record(&self, blob: &Digest) -> Option<Record> {
        let text = fs::read_to_string(self.record_file(blob)).ok()?;
        let (sum, json) = text.split_once(' ')?;
        if sum != checksum(blob, json) {
            return None;
        }
        serde_json::from_str(json).ok()
    }

    /// Stores the record of a blob.
    pub(super) fn write_record(&self, blob: &Digest, record: &Record) -> io::Result<()> {
        let json = serde_json::to_string(record)?;
        let incoming = self.incoming()?;
        let temporary = incoming.path().join("record");

        // It needs no sync of its own: the checksum exposes a record that a crash has torn.
        fs::write(&temporary, format!("{} {json}", checksum(blob, &json)))?;
        fs::rename(temporary, self.record_file(blob))
    }

    fn record_file(&self, blob: &Digest) -> PathBuf {
        self.path(RECORDS).join(blob.hex())
    }
}

fn checksum(blob: &Digest, json: &str) -> String {
    Digest::of(format!("{blob} {json}").as_bytes()).hex()
}
