//! The buffer on disk: one directory per receiver, with its counts and a queue of segments.
//!
//! A segment is the file `NUMBER.NAMESPACE`. It holds the chunks of one namespace, so that a full buffer can drop that
//! namespace's lines alone. A chunk has its length and its number of lines (four bytes each, little-endian), and its
//! bytes. Nothing is synced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rialto_data::forwarding::{ForwardingCounts, backlog_to_trim};
use rialto_node_base::sys::process::wall_ms;
use tokio::sync::Notify;

use crate::wire::Chunk;
use crate::{ReceiverId, Status};

/// The size of all buffers of a machine together.
const BUFFERS_BYTES_MAX: u64 = 512 << 20;
/// The buffers take at most one part in this many of the space that would be free without them.
const DISK_PARTS: u64 = 4;
/// The maximum size of a request before compression.
pub const BATCH_BYTES_MAX: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = BATCH_BYTES_MAX / 2;
const COUNTS_FILE: &str = "counts";

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It takes further chunks.
    Open,
    /// It is full, or an earlier process may have left a partial chunk at its end.
    Closed,
    /// A sender has read it.
    Taken,
}

struct Segment {
    namespace: String,
    bytes: u64,
    state: State,
}

/// The lines of one request, and the segments that hold them.
#[derive(Default)]
pub struct Batch {
    pub chunk: Chunk,
    pub segments: Vec<u64>,
    /// Whether further lines wait.
    pub has_more: bool,
}

/// The buffer of one receiver.
pub struct Spool {
    dir: PathBuf,
    segments: BTreeMap<u64, Segment>,
    next: u64,
    counts: ForwardingCounts,
    /// The time from which the receiver gets output, by this machine's clock.
    pub since: u64,
    pub problem: Option<String>,
    /// Wakes the sender.
    pub filled: Arc<Notify>,
}

impl Spool {
    fn open(dir: PathBuf, since: u64) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        let (mut segments, mut counts) = (BTreeMap::new(), ForwardingCounts::default());
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((Ok(number), namespace)) = name.split_once('.').map(|(one, two)| (one.parse::<u64>(), two)) else {
                continue;
            };
            let bytes = entry.metadata()?.len();
            segments.insert(number, Segment { namespace: namespace.into(), bytes, state: State::Closed });
            counts.buffered_bytes += bytes;
        }
        let stored = fs::read(dir.join(COUNTS_FILE)).unwrap_or_default();
        let mut stored = stored.as_chunks::<8>().0.iter().map(|bytes| u64::from_le_bytes(*bytes));
        for count in [&mut counts.sent_lines, &mut counts.dropped_lines, &mut counts.missed_bytes] {
            *count = stored.next().unwrap_or(0);
        }
        // This machine's clock may be behind that of the peer that has added the receiver.
        let since = stored.next().unwrap_or_else(|| since.min(wall_ms()));
        let next = segments.keys().next_back().map_or(0, |last: &u64| last.saturating_add(1));
        let spool = Self { dir, segments, next, counts, since, problem: None, filled: Arc::default() };
        spool.store_counts();
        Ok(spool)
    }

    /// On a full disk, the counts in memory stay correct.
    fn store_counts(&self) {
        let values = [self.counts.sent_lines, self.counts.dropped_lines, self.counts.missed_bytes, self.since];
        let _ = write_at(&self.dir.join(COUNTS_FILE), values.map(u64::to_le_bytes).as_flattened(), 0);
    }

    fn path(&self, number: u64, namespace: &str) -> PathBuf {
        self.dir.join(format!("{number}.{namespace}"))
    }

    /// Appends a chunk. Its lines count as dropped if the disk does not take it.
    pub fn append(&mut self, namespace: &str, chunk: &Chunk) {
        let head = [chunk.bytes.len() as u32, chunk.lines as u32].map(u32::to_le_bytes);
        let bytes = [head.as_flattened(), &chunk.bytes].concat();
        let length = bytes.len() as u64;
        let last = self.segments.iter().rev().find(|(_, segment)| segment.namespace == namespace);
        let open = last.filter(|(_, last)| last.state == State::Open && last.bytes + length <= SEGMENT_BYTES_MAX);
        let (number, offset) = open.map_or((self.next, 0), |(number, segment)| (*number, segment.bytes));
        let path = self.path(number, namespace);
        if let Err(error) = write_at(&path, &bytes, offset) {
            match self.segments.get_mut(&number) {
                Some(segment) => segment.state = State::Closed,
                None => drop(fs::remove_file(path)),
            }
            self.problem = Some(format!("cannot write to the buffer: {error}"));
            self.counts.dropped_lines += chunk.lines;
            return self.store_counts();
        }
        self.segments
            .insert(number, Segment { namespace: namespace.into(), bytes: offset + length, state: State::Open });
        self.next = self.next.max(number + 1);
        self.counts.buffered_bytes += length;
        self.filled.notify_one();
    }

    pub fn count_missed(&mut self, bytes: u64) {
        self.counts.missed_bytes += bytes;
        self.store_counts();
    }

    /// Reads the oldest segments. They stay until [`Spool::finish`], and a full buffer does not drop them.
    pub fn take(&mut self) -> io::Result<Batch> {
        let (mut batch, mut size) = (Batch::default(), 0);
        for (number, segment) in &self.segments {
            size += segment.bytes;
            batch.has_more = size > BATCH_BYTES_MAX && !batch.segments.is_empty();
            if batch.has_more {
                break;
            }
            read_segment(&self.path(*number, &segment.namespace), &mut batch.chunk)?;
            batch.segments.push(*number);
        }
        self.segments.values_mut().take(batch.segments.len()).for_each(|segment| segment.state = State::Taken);
        Ok(batch)
    }

    /// Deletes segments, and counts their lines.
    pub fn finish(&mut self, segments: &[u64], sent_lines: u64, dropped_lines: u64) {
        for number in segments {
            if let Some(segment) = self.segments.remove(number) {
                let _ = fs::remove_file(self.path(*number, &segment.namespace));
                self.counts.buffered_bytes -= segment.bytes;
            }
        }
        self.counts.sent_lines += sent_lines;
        self.counts.dropped_lines += dropped_lines;
        self.store_counts();
    }

    fn droppable(&self) -> impl Iterator<Item = (u64, &Segment)> {
        let all = self.segments.iter().map(|(number, segment)| (*number, segment));
        all.filter(|(_, segment)| segment.state != State::Taken)
    }

    fn drop_oldest(&mut self, namespace: &str) {
        let Some((number, _)) = self.droppable().find(|(_, segment)| segment.namespace == namespace) else { return };
        let mut dropped = Chunk::default();
        let _ = read_segment(&self.path(number, namespace), &mut dropped);
        self.finish(&[number], 0, dropped.lines);
    }
}

fn write_at(path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
    File::options().write(true).create(true).truncate(false).open(path)?.write_all_at(bytes, offset)
}

/// Appends a segment's complete chunks to `all`. A missing segment has none.
fn read_segment(path: &Path, all: &mut Chunk) -> io::Result<()> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bytes => bytes?,
    };
    let mut rest = &bytes[..];
    while let Some((&[a, b, c, d, e, f, g, h], body)) = rest.split_first_chunk::<8>()
        && let Some((chunk, after)) = body.split_at_checked(u32::from_le_bytes([a, b, c, d]) as usize)
    {
        all.bytes.extend_from_slice(chunk);
        all.lines += u64::from(u32::from_le_bytes([e, f, g, h]));
        rest = after;
    }
    Ok(())
}

/// The buffers of all receivers.
pub struct Spools {
    dir: PathBuf,
    pub all: BTreeMap<ReceiverId, Spool>,
}

impl Spools {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, all: BTreeMap::new() }
    }

    /// Opens the buffers of these receivers, and deletes all others.
    pub fn configure(&mut self, ids: &[ReceiverId]) -> io::Result<()> {
        let path = |id: &ReceiverId| self.dir.join(format!("{}@{}@{}@{}", id.name, id.scope, id.incarnation, id.since));
        let mut wanted: BTreeMap<PathBuf, &ReceiverId> = ids.iter().map(|id| (path(id), id)).collect();
        self.all.retain(|_, spool| wanted.contains_key(&spool.dir));
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if !wanted.contains_key(&path) {
                let _ = fs::remove_dir_all(path);
            }
        }
        wanted.retain(|_, id| !self.all.contains_key(*id));
        for (dir, id) in wanted {
            self.all.insert(id.clone(), Spool::open(dir, id.since)?);
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.all.values().map(|spool| spool.counts.buffered_bytes).sum()
    }

    /// The size that the buffers may have now.
    pub fn budget(&self) -> u64 {
        let Ok(disk) = nix::sys::statvfs::statvfs(&self.dir) else { return BUFFERS_BYTES_MAX };
        let free = disk.blocks_available().saturating_mul(disk.fragment_size());
        (free.saturating_add(self.bytes()) / DISK_PARTS).min(BUFFERS_BYTES_MAX)
    }

    /// Drops the oldest lines of the largest backlogs until the buffers fit in `budget`.
    pub fn trim(&mut self, budget: u64) {
        while self.bytes() > budget {
            let backlogs = self.all.iter().flat_map(|(id, spool)| {
                spool.droppable().map(move |(_, segment)| (id, segment.namespace.as_str(), segment.bytes))
            });
            let chosen = backlog_to_trim(backlogs).map(|(id, namespace)| (id.clone(), namespace.to_owned()));
            let Some((id, namespace)) = chosen else { return };
            self.all.entry(id).and_modify(|spool| spool.drop_oldest(&namespace));
        }
    }

    pub fn status(&self) -> Vec<Status> {
        let status = |(id, spool): (&ReceiverId, &Spool)| Status {
            id: id.clone(),
            counts: spool.counts,
            problem: spool.problem.clone(),
        };
        self.all.iter().map(status).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened(dir: &Path) -> (Spools, ReceiverId) {
        let id = ReceiverId { scope: String::new(), incarnation: 0, name: "all".into(), since: 0 };
        let mut spools = Spools::new(dir.into());
        spools.configure(std::slice::from_ref(&id)).unwrap();
        (spools, id)
    }

    fn chunk(byte: u8, length: usize) -> Chunk {
        Chunk { bytes: vec![byte; length], lines: 10 }
    }

    #[test]
    fn a_full_buffer_drops_and_counts_the_oldest_lines_of_the_largest_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        spool.append("quiet", &chunk(99, 100));
        (0..10).for_each(|number| spool.append("noisy", &chunk(number, 300_000)));
        spools.trim(700_000);
        let mut kept = spools.all.get_mut(&id).unwrap().take().unwrap().chunk.bytes;
        kept.dedup();
        assert_eq!((kept, spools.status()[0].counts.dropped_lines), (vec![99, 8, 9], 80));
        spools.trim(0);
        assert_eq!(spools.status()[0].counts.dropped_lines, 80, "a request is under way");
    }

    #[test]
    fn a_restart_keeps_the_counts_and_every_complete_chunk() {
        let dir = tempfile::tempdir().unwrap();
        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        spool.count_missed(7);
        spool.append("shop", &chunk(1, 2));
        spool.append("shop", &chunk(2, 2));
        File::options().write(true).open(spool.path(0, "shop")).unwrap().set_len(19).unwrap();

        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        spool.append("shop", &chunk(3, 2));
        let batch = spool.take().unwrap();
        assert_eq!(batch.chunk, Chunk { bytes: vec![1, 1, 3, 3], lines: 20 });
        spool.finish(&batch.segments, 20, 0);
        let counts = opened(dir.path()).0.status()[0].counts;
        assert_eq!((counts.sent_lines, counts.missed_bytes, counts.buffered_bytes), (20, 7, 0));
    }
}
