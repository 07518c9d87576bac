//! Returns an unmounted volume to one of its snapshots, in place. That needs no space in the file system.
//!
//! The primary writes the old blocks like any others, so the secondaries need to know nothing. A marker in the first
//! sector, which ext4 does not use, names the snapshot meanwhile. Whichever copy mounts the volume next finishes the work.
//! The superblock is blank until then, so that an older version does not mount the mixture.

use std::io;
use std::ops::Range;

use rialto_node_mirror::store::{self, BLOCK, Disk, Store};
use rialto_node_mirror::{Reply, Request};

/// The marker is this text and the snapshot's ID as a little-endian `u64`.
const MAGIC: &[u8; 16] = b"rialto reverting";
/// The bytes that are read at once, and those that are compared at once.
const READ_BYTES: u64 = 1 << 20;
const COMPARED_BYTES: usize = 64 << 10;

/// The snapshot to which the volume has begun to return.
pub(super) fn unfinished(store: &Store<impl Disk>) -> Option<u64> {
    let mut first = [0; BLOCK as usize];
    store.read(0, &mut first).ok()?;
    Some(u64::from_le_bytes(*first.strip_prefix(MAGIC)?.first_chunk()?))
}

/// The return to one snapshot.
pub(super) struct Revert {
    id: u64,
    /// The parts that may have changed since the snapshot, without the first block.
    changed: Vec<Range<u64>>,
    /// The part that the volume has gained since.
    grown: Range<u64>,
}

/// Performs a request of the primary, and waits for it.
type Call<'a> = &'a dyn Fn(Request) -> io::Result<Reply>;

impl Revert {
    pub fn plan(store: &Store<impl Disk>, id: u64) -> store::Result<Self> {
        let regions = store.changed_since(id)?;
        let size = store.snapshots().iter().find(|snapshot| snapshot.id == id).map_or(0, |snapshot| snapshot.size);
        let length = store.layout().region;
        let bytes = |region: usize| (region as u64 * length).max(BLOCK)..((region as u64 + 1) * length).min(size);
        Ok(Self { id, changed: regions.ones().map(bytes).collect(), grown: size..store.size() })
    }

    /// The offset and the length of each read.
    fn parts(&self) -> impl Iterator<Item = (u64, usize)> {
        self.changed.iter().flat_map(|range| {
            let part = |offset: u64| (offset, READ_BYTES.min(range.end - offset) as usize);
            range.clone().step_by(READ_BYTES as usize).map(part)
        })
    }

    /// Fails if a needed block of the snapshot is unreadable. It changes nothing.
    pub fn verify(&self, call: Call<'_>) -> io::Result<()> {
        let mut parts = [(0, BLOCK as usize)].into_iter().chain(self.parts());
        parts.try_for_each(|(offset, length)| read(call, Some(self.id), offset, length).map(drop))
    }

    /// Commits the volume to the snapshot.
    pub fn begin(&self, call: Call<'_>) -> io::Result<()> {
        let first = read(call, None, 0, BLOCK as usize).or_else(|_| read(call, Some(self.id), 0, BLOCK as usize))?;
        write_first(call, self.marked(first))
    }

    /// Does the rest. It can be repeated after an interruption.
    pub fn finish(&self, call: Call<'_>) -> io::Result<()> {
        write_first(call, self.marked(vec![0; BLOCK as usize]))?;
        for (offset, length) in self.parts() {
            let wanted = read(call, Some(self.id), offset, length)?;
            // A damaged block is replaced too.
            let found = read(call, None, offset, length).unwrap_or_default();
            let mut found = found.chunks(COMPARED_BYTES);
            for (offset, data) in (offset..).step_by(COMPARED_BYTES).zip(wanted.chunks(COMPARED_BYTES)) {
                if found.next() == Some(data) {
                    continue;
                }
                call(match data.iter().all(|byte| *byte == 0) {
                    true => Request::Discard { offset, length: data.len() as u64 },
                    false => Request::Write { offset, data: data.to_vec().into() },
                })?;
            }
        }
        if !self.grown.is_empty() {
            // A growing file system relies on zeros.
            call(Request::Discard { offset: self.grown.start, length: self.grown.end - self.grown.start })?;
        }
        call(Request::Flush)?;
        // A power loss can tear a block, so no write changes both the marker and the superblock.
        let first = read(call, Some(self.id), 0, BLOCK as usize)?;
        write_first(call, self.marked(first.clone()))?;
        write_first(call, first)
    }

    fn marked(&self, mut block: Vec<u8>) -> Vec<u8> {
        let marker = [&MAGIC[..], &self.id.to_le_bytes()].concat();
        block[..marker.len()].copy_from_slice(&marker);
        block
    }
}

fn read(call: Call<'_>, snapshot: Option<u64>, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    match call(Request::Read { snapshot, offset, length })? {
        Reply::Data(data) => Ok(data),
        _ => Err(io::Error::other("a read has returned no data")),
    }
}

fn write_first(call: Call<'_>, block: Vec<u8>) -> io::Result<()> {
    call(Request::Write { offset: 0, data: block.into() })?;
    call(Request::Flush).map(drop)
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use rialto_node_mirror::store::Layout;

    use super::*;
    use crate::disk::FileDisk;

    const SIZE: usize = 24 * BLOCK as usize;

    fn perform(store: &mut Store<FileDisk>, request: Request) -> store::Result<Reply> {
        match request {
            Request::Read { snapshot, offset, length } => {
                let mut data = vec![0; length];
                match snapshot {
                    Some(id) => store.read_snapshot(id, offset, &mut data)?,
                    None => store.read(offset, &mut data)?,
                }
                return Ok(Reply::Data(data));
            }
            Request::Write { offset, data } => store.write(offset, &data)?,
            Request::Discard { offset, length } => store.discard(offset, length)?,
            _ => {}
        }
        Ok(Reply::Done)
    }

    #[test]
    fn a_revert_that_is_interrupted_anywhere_has_changed_nothing_or_can_be_finished() {
        for requests in 0.. {
            let dir = tempfile::tempdir().unwrap();
            let disk = FileDisk::open(dir.path()).unwrap();
            let mut store = Store::create(disk, Layout::SMALL, 18 * BLOCK, &[], None).unwrap();
            let mut old = vec![1; 10 * BLOCK as usize];
            store.write(0, &old).unwrap();
            store.create_snapshot(1, "old").unwrap();
            old.resize(SIZE, 0);
            store.write(4 * BLOCK, &[2; BLOCK as usize]).unwrap();
            store.create_snapshot(2, "later").unwrap();
            store.grow(SIZE as u64).unwrap();
            store.write(0, &[3; BLOCK as usize]).unwrap();
            store.write(12 * BLOCK, &[3; SIZE / 2]).unwrap();

            let store = RefCell::new(store);
            let whole = |request| perform(&mut store.borrow_mut(), request).map_err(io::Error::other);
            let left = Cell::new(requests);
            let interrupted = |request| {
                left.set(left.get() - 1);
                if left.get() < 0 { Err(io::Error::other("killed")) } else { whole(request) }
            };
            let (new, later) = (read(&whole, None, 0, SIZE).unwrap(), read(&whole, Some(2), 0, SIZE / 2).unwrap());
            let revert = Revert::plan(&store.borrow(), 1).unwrap();
            let is_done = revert.begin(&interrupted).and_then(|()| revert.finish(&interrupted)).is_ok();
            let pending = unfinished(&store.borrow());
            if let Some(id) = pending {
                let revert = Revert::plan(&store.borrow(), id).unwrap();
                revert.finish(&whole).unwrap();
            }
            let found = read(&whole, None, 0, SIZE).unwrap();
            assert!(found == if requests < 2 { new } else { old }, "after {requests} requests");
            assert!(read(&whole, Some(2), 0, SIZE / 2).unwrap() == later);
            if is_done {
                return assert_eq!(pending, None);
            }
        }
    }
}
