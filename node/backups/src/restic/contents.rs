//! Counts what a backup holds, so that a restore can compare an archive with restic's own listing.
//!
//! Before version 0.19, `restic dump` ends its archive at a directory that it cannot read, and reports success.

use std::fmt;

use serde::Deserialize;

use super::error::Error;
use super::output::Lines;

/// The files, directories and symlinks of a backup. An archive has no other entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    entries: u64,
    bytes: u64,
}

impl Contents {
    pub(super) fn add(&mut self, bytes: u64) {
        self.entries += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl fmt::Display for Contents {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} entries with {} bytes", self.entries, self.bytes)
    }
}

/// A line of `restic ls --json`. The first one describes the backup, and has no type.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    #[serde(rename = "type")]
    kind: String,
    size: u64,
}

/// What `restic ls --json` has printed so far.
#[derive(Default)]
pub(super) struct Tally {
    lines: Lines,
    pub contents: Contents,
}

impl Tally {
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), Error> {
        for line in self.lines.push(bytes) {
            let node: Node =
                serde_json::from_str(&line).map_err(|_| Error::other("cannot parse restic's list of files"))?;
            match node.kind.as_str() {
                "file" => self.contents.add(node.size),
                "dir" | "symlink" => self.contents.add(0),
                _ => {}
            }
        }
        Ok(())
    }
}
