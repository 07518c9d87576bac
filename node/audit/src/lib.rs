//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! One machine's files of the audit log: its own entries, and its copies of other machines' files. The history of runs
//! and hours keeps its files in the same way.
//!
//! A file has one entry per line, in JSON. A later line with the same ID replaces an earlier one. Only the process that
//! began a file adds entries to it, so a line that a crash has torn is the last of its file. All methods block.
//!
//! # Invariants
//!
//! - A file only grows, only the process that began it adds entries, and every copy is a prefix of it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rialto_operations::audit::{AuditEntry, Lane, SEGMENT_BYTES, Scope, Segment, Segments, Selection, surplus};
use rialto_protocol::base::ids::PeerId;
use serde::Serialize;

/// The name of the directory in the data directory.
pub const DIRECTORY: &str = "audit";

/// The directory and the lengths of its files. Times are in ms since the Unix epoch.
pub struct Store {
    dir: PathBuf,
    me: PeerId,
    files: Segments,
    /// The files to which this process adds entries.
    open: BTreeMap<Lane, Segment>,
    /// The latest time of a write. It keeps the files in order if the clock is set back.
    latest: u64,
}

impl Store {
    /// Lists the files. The first write creates the directory.
    pub fn open(data: &Path, me: PeerId) -> Self {
        Self::in_directory(data.join(DIRECTORY), me)
    }

    /// Like [`Store::open`], for the files in any directory.
    pub fn in_directory(dir: PathBuf, me: PeerId) -> Self {
        let listing = fs::read_dir(&dir).inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, directory = %dir.display(), "cannot read the directory");
            }
        });
        let file =
            |file: fs::DirEntry| Some((Segment::parse(file.file_name().to_str()?)?, file.metadata().ok()?.len()));
        let files = listing.into_iter().flatten().flatten().filter_map(file).collect();
        Self { dir, me, files, open: BTreeMap::new(), latest: 0 }
    }

    pub fn files(&self) -> &Segments {
        &self.files
    }

    pub fn path(&self, segment: &Segment) -> PathBuf {
        self.dir.join(segment.to_string())
    }

    /// Durably adds entries of this machine, and removes them from `entries`. After an error, the others remain.
    pub fn write(&mut self, lane: &Lane, entries: &mut Vec<AuditEntry>, now: u64) -> io::Result<()> {
        self.write_lines(lane, entries, now)
    }

    /// Like [`Store::write`], for entries of any type.
    pub fn write_lines<T: Serialize>(&mut self, lane: &Lane, entries: &mut Vec<T>, now: u64) -> io::Result<()> {
        self.latest = self.latest.max(now);
        while !entries.is_empty() {
            let (segment, length) = self.writable(lane);
            let (mut bytes, mut count) = (Vec::new(), 0);
            while count < entries.len() && length + (bytes.len() as u64) < SEGMENT_BYTES {
                serde_json::to_writer(&mut bytes, &entries[count])?;
                bytes.push(b'\n');
                count += 1;
            }
            self.append(&segment, length, &bytes)?;
            self.open.insert(lane.clone(), segment);
            entries.drain(..count);
        }
        Ok(())
    }

    /// The file for a lane's next entry, and its length.
    fn writable(&self, lane: &Lane) -> (Segment, u64) {
        let open = self.open.get(lane).and_then(|segment| self.files.get_key_value(segment));
        if let Some((segment, &length)) =
            open.filter(|(open, length)| **length < SEGMENT_BYTES && self.latest < open.closes())
        {
            return (segment.clone(), length);
        }
        let mut segment = Segment::new(lane.clone(), self.me, self.latest);
        while self.files.contains_key(&segment) {
            segment.begun += 1;
        }
        (segment, 0)
    }

    /// Durably extends a file that has `length` bytes.
    fn append(&mut self, segment: &Segment, length: u64, bytes: &[u8]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let path = self.path(segment);
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        let sync_name = || if length == 0 { File::open(&self.dir)?.sync_all() } else { Ok(()) };
        if let Err(error) = file.write_all_at(bytes, length).and_then(|()| file.sync_data()).and_then(|()| sync_name())
        {
            // If this fails too, the next write replaces the remains.
            let _ = if length == 0 { fs::remove_file(&path) } else { file.set_len(length) };
            return Err(error);
        }
        self.files.insert(segment.clone(), length + bytes.len() as u64);
        Ok(())
    }

    /// Durably stores the part of another machine's file that continues this copy. Returns the copy's length.
    pub fn accept(&mut self, segment: &Segment, offset: u64, bytes: &[u8]) -> io::Result<u64> {
        let length = self.files.get(segment).copied().unwrap_or(0);
        let new = length.checked_sub(offset).and_then(|known| bytes.get(known as usize..)).unwrap_or_default();
        if !new.is_empty() {
            self.append(segment, length, new)?;
        }
        Ok(length + new.len() as u64)
    }

    /// Reads a part of a file. A file that is missing or too short is no longer listed afterwards.
    pub fn read(&mut self, segment: &Segment, range: Range<u64>) -> Option<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read = File::open(self.path(segment)).and_then(|file| file.read_exact_at(&mut bytes, range.start));
        let Err(error) = read else { return Some(bytes) };
        tracing::warn!(%error, file = %self.path(segment).display(), "cannot read a file");
        if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) {
            self.files.remove(segment);
        }
        None
    }

    /// Deletes the files that have expired at `horizon` or exceed a budget.
    pub fn prune(&mut self, horizon: u64) {
        for segment in surplus(&self.files, horizon) {
            match fs::remove_file(self.path(&segment)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, file = %self.path(&segment).display(), "cannot delete a file");
                }
                _ => {}
            }
            self.files.remove(&segment);
        }
        self.open.retain(|_, segment| self.files.contains_key(segment));
    }

    /// Prepares a search of some scopes. It runs without the store, so it delays no write.
    pub fn search(&self, is_meant: impl Fn(&Scope) -> bool) -> Search {
        let meant = self.last_writes().into_iter().filter(|(segment, _)| is_meant(&segment.lane.scope));
        Search(meant.map(|(segment, newest)| (newest, self.path(segment))).collect())
    }

    /// The files, each with the latest time at which it can have taken an entry.
    pub fn last_writes(&self) -> Vec<(&Segment, u64)> {
        let mut files = Vec::new();
        let mut segments = self.files.keys().peekable();
        while let Some(segment) = segments.next() {
            let next = segments.peek().filter(|next| (&next.lane, next.origin) == (&segment.lane, segment.origin));
            files.push((segment, segment.closes().min(next.map_or(u64::MAX, |next| next.begun))));
        }
        files
    }
}

/// Files, each with the latest time that its entries can have.
#[derive(Default)]
pub struct Search(Vec<(u64, PathBuf)>);

impl Search {
    /// Reads the files from the newest on, until older ones cannot change the selection.
    pub fn run(mut self, selection: &mut Selection) {
        self.0.sort_by_key(|(newest, _)| *newest);
        while let Some((_, path)) = self.0.pop().filter(|(newest, _)| selection.wants(*newest)) {
            match fs::read(&path) {
                Ok(bytes) => String::from_utf8_lossy(&bytes).lines().rev().for_each(|line| selection.offer_line(line)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(%error, file = %path.display(), "cannot read a file of the audit log"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rialto_operations::audit::{AuditQuery, Class, DAY_MS, LIMIT_MAX};

    use super::*;

    const ME: PeerId = PeerId([1; 32]);

    fn write(store: &mut Store, times: Range<u64>) -> io::Result<()> {
        let entry = |ms: u64| {
            let mut entry = AuditEntry::default();
            (entry.id, entry.at, entry.detail) = (format!("{ms:012x}7"), ms.to_string(), "x".repeat(1_000));
            entry
        };
        store.write(&Lane::new(Scope(None), Class::Changes), &mut times.clone().map(entry).collect(), times.end)
    }

    fn times(store: &Store, limit: usize) -> Vec<u64> {
        let mut query = AuditQuery::default();
        query.limit = Some(limit);
        let mut selection = Selection::new(query, 0);
        store.search(|_| true).run(&mut selection);
        selection.into_entries().iter().map(|entry| entry.at.parse().unwrap()).collect()
    }

    #[test]
    fn entries_span_files_and_outlast_a_torn_line() {
        let data = tempfile::tempdir().unwrap();
        let mut store = Store::open(data.path(), ME);
        write(&mut store, 0..300).unwrap();
        write(&mut store, 300..600).unwrap();
        assert_eq!((store.files().len(), times(&store, 3)), (3, vec![597, 598, 599]));
        let (last, length) = store.files().last_key_value().unwrap();
        File::options().write(true).open(store.path(last)).unwrap().set_len(length - 10).unwrap();
        let mut store = Store::open(data.path(), ME);
        write(&mut store, 600..601).unwrap();
        assert_eq!(times(&store, LIMIT_MAX), (0..599).chain([600]).collect::<Vec<_>>());
    }

    #[test]
    fn a_copy_takes_only_what_continues_it() {
        let (data, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (mut origin, mut holder) = (Store::open(data.path(), ME), Store::open(other.path(), PeerId([2; 32])));
        write(&mut origin, 0..3).unwrap();
        let (segment, length) =
            origin.files().first_key_value().map(|(segment, length)| (segment.clone(), *length)).unwrap();
        let lengths = [0..0, 10..20, 0..100, 0..50, 50..length]
            .map(|range| holder.accept(&segment, range.start, &origin.read(&segment, range).unwrap()).unwrap());
        assert_eq!((lengths, times(&holder, 5)), ([0, 0, 100, 100, length], vec![0, 1, 2]));
    }

    #[test]
    fn a_file_closes_after_a_day_and_is_deleted_after_the_retention() {
        let data = tempfile::tempdir().unwrap();
        let mut store = Store::open(data.path(), ME);
        write(&mut store, 0..1).unwrap();
        write(&mut store, DAY_MS..DAY_MS + 1).unwrap();
        store.prune(DAY_MS + 1);
        assert_eq!(times(&Store::open(data.path(), ME), 5), [DAY_MS]);
    }

    #[test]
    fn writing_resumes_after_a_failure() {
        let data = tempfile::tempdir().unwrap();
        let mut store = Store::open(data.path(), ME);
        fs::write(data.path().join(DIRECTORY), "in the way").unwrap();
        assert!(write(&mut store, 0..2).is_err() && store.files().is_empty());
        fs::remove_file(data.path().join(DIRECTORY)).unwrap();
        write(&mut store, 0..2).unwrap();
        assert_eq!(times(&store, 5), [0, 1]);
    }
}
