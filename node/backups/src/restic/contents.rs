//! Counts what a backup holds, so that a restore can compare an archive with restic's own listing.
//!
//! Before version 0.19, `restic dump` ends its archive at a directory that it cannot read, and reports success.

use std::path::Path;
use std::{fmt, fs, io};

use serde::Deserialize;

use super::error::{Cause, Error};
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

    /// Counts a directory and everything in it. It blocks, and follows no symlink.
    pub fn of_directory(root: &Path) -> io::Result<Self> {
        let mut contents = Self::default();
        let mut open = vec![root.to_owned()];
        while let Some(directory) = open.pop() {
            contents.add(0);
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                let kind = entry.file_type()?;
                if kind.is_dir() {
                    open.push(entry.path());
                } else if kind.is_file() {
                    contents.add(entry.metadata()?.len());
                } else if kind.is_symlink() {
                    contents.add(0);
                }
            }
        }
        Ok(contents)
    }

    /// Checks that what restic has read equals this listing.
    ///
    /// # Errors
    ///
    /// Fails with [`Cause::Damaged`].
    pub fn verify(self, read: Self) -> Result<(), Error> {
        if self == read { Ok(()) } else { Err(self.mismatch(read)) }
    }

    pub(super) fn mismatch(self, read: Self) -> Error {
        let message = format!("the backup is damaged: it lists {self}, but restic read {read}; choose another one");
        Error { cause: Cause::Damaged, message }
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
