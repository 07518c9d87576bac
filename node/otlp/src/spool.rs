//! The buffer on disk: one directory per receiver, with its counts and a queue of segments.
//!
//! A segment is the file `NUMBER.NAMESPACE`. It holds the chunks of one namespace, so that a full buffer can drop that
//! namespace's lines alone. A chunk has its length and its number of lines (four bytes each, little-endian), and its
//! bytes. Nothing is synced.
//!
//! The lines that wait apart from the main queue are in the segments `NUMBER.NAMESPACE.LANE`.

use std::collections::{BTreeMap, BTreeSet};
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
/// The streams that the receiver had accepted when it last refused a request.
const STREAMS_FILE: &str = "streams";

struct Segment {
    namespace: String,
    /// `None` in the main queue.
    lane: Option<u64>,
    bytes: u64,
    /// Whether it takes no further chunks, because a failed write or an earlier process may have left a partial one.
    is_closed: bool,
    /// Whether a sender has read it.
    is_taken: bool,
}

/// A chunk from the buffer.
pub struct Part {
    pub namespace: String,
    pub chunk: Chunk,
}

/// The lines for one request, and the segments that hold them.
#[derive(Default)]
pub struct Batch {
    pub parts: Vec<Part>,
    pub segments: Vec<u64>,
    /// Whether further lines wait in the same queue.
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
            let Some((number, namespace, lane)) = parse_name(&name) else { continue };
            let bytes = entry.metadata()?.len();
            segments
                .insert(number, Segment { namespace: namespace.into(), lane, bytes, is_closed: true, is_taken: false });
            counts.buffered_bytes += bytes;
        }
        let mut stored = read_numbers(&dir.join(COUNTS_FILE)).into_iter();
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

    /// A failure to store them only delays some streams after a restart.
    pub fn store_streams(&self, streams: &[u64]) {
        let _ =
            fs::write(self.dir.join(STREAMS_FILE), Vec::from_iter(streams.iter().flat_map(|one| one.to_le_bytes())));
    }

    pub fn stored_streams(&self) -> Vec<u64> {
        read_numbers(&self.dir.join(STREAMS_FILE))
    }

    /// The lanes that hold lines, each with its namespace.
    pub fn lanes(&self) -> BTreeSet<(u64, String)> {
        self.segments.values().filter_map(|segment| Some((segment.lane?, segment.namespace.clone()))).collect()
    }

    fn path(&self, number: u64, namespace: &str, lane: Option<u64>) -> PathBuf {
        let lane = lane.map(|lane| format!(".{lane}")).unwrap_or_default();
        self.dir.join(format!("{number}.{namespace}{lane}"))
    }

    /// Appends a chunk to the main queue.
    pub fn append(&mut self, namespace: &str, chunk: &Chunk) {
        self.append_to(None, namespace, chunk);
    }

    /// Appends a chunk. Its lines count as dropped if the disk does not take it.
    pub fn append_to(&mut self, lane: Option<u64>, namespace: &str, chunk: &Chunk) {
        let head = [chunk.bytes.len() as u32, chunk.lines as u32].map(u32::to_le_bytes);
        let bytes = [head.as_flattened(), &chunk.bytes].concat();
        let length = bytes.len() as u64;
        let last =
            self.segments.iter().rev().find(|(_, segment)| segment.lane == lane && segment.namespace == namespace);
        let open =
            last.filter(|(_, last)| !last.is_closed && !last.is_taken && last.bytes + length <= SEGMENT_BYTES_MAX);
        let (number, offset) = open.map_or((self.next, 0), |(number, segment)| (*number, segment.bytes));
        let path = self.path(number, namespace, lane);
        if let Err(error) = write_at(&path, &bytes, offset) {
            match self.segments.get_mut(&number) {
                Some(segment) => segment.is_closed = true,
                None => drop(fs::remove_file(path)),
            }
            self.problem = Some(format!("cannot write to the buffer: {error}"));
            self.counts.dropped_lines += chunk.lines;
            return self.store_counts();
        }
        let bytes = offset + length;
        self.segments
            .insert(number, Segment { namespace: namespace.into(), lane, bytes, is_closed: false, is_taken: false });
        self.next = self.next.max(number + 1);
        self.counts.buffered_bytes += length;
        self.filled.notify_one();
    }

    pub fn count_missed(&mut self, bytes: u64) {
        self.counts.missed_bytes += bytes;
        self.store_counts();
    }

    /// Reads the oldest segments of a lane or of the main queue. Until [`Spool::finish`] or [`Spool::put_back`], they
    /// stay as they are, and a full buffer does not drop them.
    pub fn take(&mut self, lane: Option<u64>) -> io::Result<Batch> {
        let mut batch = Batch::default();
        let mut size = 0;
        for (number, segment) in self.segments.iter().filter(|(_, segment)| segment.lane == lane) {
            size += segment.bytes;
            batch.has_more = size > BATCH_BYTES_MAX && !batch.segments.is_empty();
            if batch.has_more {
                break;
            }
            let chunks = read_segment(&self.path(*number, &segment.namespace, lane))?;
            batch.parts.extend(chunks.into_iter().map(|chunk| Part { namespace: segment.namespace.clone(), chunk }));
            batch.segments.push(*number);
        }
        self.mark(&batch.segments, true);
        Ok(batch)
    }

    pub fn put_back(&mut self, segments: &[u64]) {
        self.mark(segments, false);
    }

    fn mark(&mut self, segments: &[u64], is_taken: bool) {
        for number in segments {
            self.segments.entry(*number).and_modify(|segment| segment.is_taken = is_taken);
        }
    }

    /// Deletes segments, and counts their lines.
    pub fn finish(&mut self, segments: &[u64], sent_lines: u64, dropped_lines: u64) {
        for number in segments {
            if let Some(segment) = self.segments.remove(number) {
                let _ = fs::remove_file(self.path(*number, &segment.namespace, segment.lane));
                self.counts.buffered_bytes -= segment.bytes;
            }
        }
        self.counts.sent_lines += sent_lines;
        self.counts.dropped_lines += dropped_lines;
        self.store_counts();
    }

    fn droppable(&self) -> impl Iterator<Item = (u64, &Segment)> {
        let all = self.segments.iter().map(|(number, segment)| (*number, segment));
        all.filter(|(_, segment)| !segment.is_taken)
    }

    fn drop_oldest(&mut self, namespace: &str) {
        let Some((number, oldest)) = self.droppable().find(|(_, segment)| segment.namespace == namespace) else {
            return;
        };
        let dropped = read_segment(&self.path(number, namespace, oldest.lane)).unwrap_or_default();
        self.finish(&[number], 0, dropped.iter().map(|chunk| chunk.lines).sum());
    }
}

/// The number, the namespace and the lane in the name of a segment.
fn parse_name(name: &str) -> Option<(u64, &str, Option<u64>)> {
    let mut parts = name.splitn(3, '.');
    Some((parts.next()?.parse().ok()?, parts.next()?, parts.next().map(str::parse).transpose().ok()?))
}

fn read_numbers(path: &Path) -> Vec<u64> {
    let stored = fs::read(path).unwrap_or_default();
    stored.as_chunks::<8>().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect()
}

fn write_at(path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
    File::options().write(true).create(true).truncate(false).open(path)?.write_all_at(bytes, offset)
}

/// Reads a segment's complete chunks. A missing segment has none.
fn read_segment(path: &Path) -> io::Result<Vec<Chunk>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };
    let mut chunks = Vec::new();
    let mut rest = &bytes[..];
    while let Some((&[a, b, c, d, e, f, g, h], body)) = rest.split_first_chunk::<8>()
        && let Some((chunk, after)) = body.split_at_checked(u32::from_le_bytes([a, b, c, d]) as usize)
    {
        chunks.push(Chunk { bytes: chunk.into(), lines: u32::from_le_bytes([e, f, g, h]).into() });
        rest = after;
    }
    Ok(chunks)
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

    fn joined(batch: &Batch) -> Chunk {
        let chunks = batch.parts.iter().map(|part| &part.chunk);
        Chunk {
            bytes: chunks.clone().flat_map(|one| one.bytes.clone()).collect(),
            lines: chunks.map(|one| one.lines).sum(),
        }
    }

    #[test]
    fn a_lane_outlasts_a_restart_and_gives_way_in_a_full_buffer() {
        let dir = tempfile::tempdir().unwrap();
        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        spool.append_to(Some(7), "shop", &chunk(1, 2));
        spool.append("shop", &chunk(2, 2));
        spool.store_streams(&[8, 9]);

        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        assert_eq!((spool.lanes(), spool.stored_streams()), ([(7, "shop".into())].into(), vec![8, 9]));
        assert_eq!(joined(&spool.take(None).unwrap()), chunk(2, 2));
        let held = spool.take(Some(7)).unwrap();
        assert_eq!(joined(&held), chunk(1, 2));
        spool.put_back(&held.segments);
        spools.trim(0);
        assert_eq!(spools.status()[0].counts.dropped_lines, 10);
        assert!(opened(dir.path()).0.all[&id].lanes().is_empty());
    }

    #[test]
    fn a_full_buffer_drops_and_counts_the_oldest_lines_of_the_largest_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        spool.append("quiet", &chunk(99, 100));
        (0..10).for_each(|number| spool.append("noisy", &chunk(number, 300_000)));
        spools.trim(700_000);
        let mut kept = joined(&spools.all.get_mut(&id).unwrap().take(None).unwrap()).bytes;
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
        File::options().write(true).open(spool.path(0, "shop", None)).unwrap().set_len(19).unwrap();

        let (mut spools, id) = opened(dir.path());
        let spool = spools.all.get_mut(&id).unwrap();
        spool.append("shop", &chunk(3, 2));
        let batch = spool.take(None).unwrap();
        assert_eq!(joined(&batch), Chunk { bytes: vec![1, 1, 3, 3], lines: 20 });
        spool.finish(&batch.segments, 20, 0);
        let counts = opened(dir.path()).0.status()[0].counts;
        assert_eq!((counts.sent_lines, counts.missed_bytes, counts.buffered_bytes), (20, 7, 0));
    }
}
