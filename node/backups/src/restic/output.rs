//! Parses restic's JSON output: the progress and the summary of a backup, and the list of backups.

use jiff::Timestamp;
use serde::Deserialize;

use super::error::Error;

/// The length of the IDs that restic shows.
const SHORT_ID: usize = 8;
/// Longer lines are cut off.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The progress of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    pub bytes: u64,
    /// It grows while restic counts the files.
    pub total_bytes: u64,
    files: u64,
}

/// A backup that was just stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Saved {
    /// The first eight digits of restic's snapshot ID.
    pub id: String,
    /// The size of the files.
    pub bytes: u64,
    /// The part of it that the repository did not have, before compression.
    pub added_bytes: u64,
}

/// A backup in a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// restic's snapshot ID.
    pub id: String,
    /// The start time, in ms since the Unix epoch.
    pub at: u64,
    /// The directory or the file that it holds.
    pub path: String,
    pub tags: Vec<String>,
    /// The size of the files. restic records it since version 0.17.
    pub bytes: Option<u64>,
}

impl Backup {
    /// The ID as restic shows it.
    pub fn short_id(&self) -> String {
        self.id.chars().take(SHORT_ID).collect()
    }
}

/// The backups of a repository.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Inventory {
    /// Oldest first.
    pub backups: Vec<Backup>,
    /// Says that restic left out a backup that it could not read. That one may be the newest.
    pub gap: Option<String>,
}

/// Splits a stream into lines.
#[derive(Default)]
pub(super) struct Lines(Vec<u8>);

impl Lines {
    /// Returns the lines that these bytes complete.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for byte in bytes {
            match byte {
                b'\n' => lines.push(String::from_utf8_lossy(&std::mem::take(&mut self.0)).into_owned()),
                _ if self.0.len() < LINE_BYTES_MAX => self.0.push(*byte),
                _ => {}
            }
        }
        lines
    }
}

/// A status line or a summary. restic omits the numbers that are 0.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Message {
    message_type: String,
    bytes_done: u64,
    files_done: u64,
    total_bytes: u64,
    snapshot_id: String,
    total_bytes_processed: u64,
    data_added: u64,
}

/// What `restic backup --json` has printed so far.
#[derive(Default)]
pub(super) struct Report {
    lines: Lines,
    pub progress: Progress,
    pub saved: Option<Saved>,
}

impl Report {
    /// Returns whether the backup has advanced.
    pub fn push(&mut self, bytes: &[u8]) -> bool {
        let before = self.progress;
        for line in self.lines.push(bytes) {
            // Some versions clear the terminal's line first.
            let json = &line[line.find('{').unwrap_or(0)..];
            let Ok(message) = serde_json::from_str::<Message>(json) else { continue };
            match message.message_type.as_str() {
                "status" => {
                    let (bytes, files) = (message.bytes_done, message.files_done);
                    self.progress = Progress { bytes, total_bytes: message.total_bytes, files };
                }
                "summary" if is_id(&message.snapshot_id) => {
                    let (id, bytes) = (message.snapshot_id[..SHORT_ID].into(), message.total_bytes_processed);
                    self.saved = Some(Saved { id, bytes, added_bytes: message.data_added });
                }
                _ => {}
            }
        }
        self.progress != before
    }
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    paths: Option<Vec<String>>,
    tags: Option<Vec<String>>,
    summary: Option<Message>,
}

/// Parses the output of `restic snapshots --json`, and sorts it by time.
pub(super) fn backups(json: &[u8]) -> Result<Vec<Backup>, Error> {
    let unreadable = || Error::other("cannot parse restic's list of backups; install version 0.14 or later");
    let listed: Option<Vec<Listed>> = serde_json::from_slice(json).map_err(|_| unreadable())?;
    let backup = |listed: Listed| {
        let at = u64::try_from(listed.time.parse::<Timestamp>().ok()?.as_millisecond()).unwrap_or(0);
        let (path, tags) = (listed.paths.into_iter().flatten().next()?, listed.tags.unwrap_or_default());
        let bytes = listed.summary.map(|summary| summary.total_bytes_processed);
        is_id(&listed.id).then_some(Backup { id: listed.id, at, path, tags, bytes })
    };
    let backups: Option<Vec<Backup>> = listed.into_iter().flatten().map(backup).collect();
    let mut backups = backups.ok_or_else(unreadable)?;
    backups.sort_by_key(|backup| backup.at);
    Ok(backups)
}

fn is_id(text: &str) -> bool {
    text.len() >= SHORT_ID && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_status_is_no_progress() {
        let status = b"\x1b[2K{\"message_type\":\"status\",\"percent_done\":0.5,\"total_bytes\":8,\"bytes_done\":4}\n";
        let mut report = Report::default();
        assert!(!report.push(&status[..20]) && report.push(&status[20..]) && !report.push(status));
        assert_eq!((report.progress.bytes, report.progress.total_bytes), (4, 8));
        report.push(b"noise\n{\"message_type\":\"summary\",\"data_added\":3,\"snapshot_id\":\"0123456789abcdef\"}\n");
        assert_eq!(report.saved, Some(Saved { id: "01234567".into(), bytes: 0, added_bytes: 3 }));
    }

    #[test]
    fn listings_of_old_and_new_versions_are_sorted_by_time() {
        let json = br#"[
            {"time":"1970-01-01T01:00:02+01:00","paths":["/dump"],"id":"bbbbbbbb","summary":{"total_bytes_processed":7}},
            {"time":"1970-01-01T00:00:01.5Z","paths":["/data"],"tags":["t"],"id":"aaaaaaaa"}]"#;
        let listed: Vec<_> = backups(json).unwrap().into_iter().map(|one| (one.at, one.path, one.bytes)).collect();
        assert_eq!(listed, [(1_500, "/data".into(), None), (2_000, "/dump".into(), Some(7))]);
        assert!(backups(b"null").unwrap().is_empty());
        assert!(backups(br#"[{"time":"1970-01-01T00:00:01Z","paths":["/data"],"id":"--password-command"}]"#).is_err());
    }
}
