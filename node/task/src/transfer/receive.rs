//! Applies one pass to the target's copy. The copy becomes the volume's `data` only after the last pass is durable.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::libc;
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::sys::statvfs::fstatvfs;
use nix::unistd::syncfs;
use rialto_data::base::ids::VolumeId;
use rialto_node_base::sys::descriptor::open_dir;
use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use super::entry::{self, names, path_in, set_attributes, set_attributes_at, with_path, write_back};
use super::format::{BLOCK_BYTES_MAX, Batch, DEPTH_MAX, Hash, Step, malformed, next_step};
use crate::mounts::clear;
use crate::volumes::{ARRIVING, DATA, VolumeStore, lock_restore};

/// The disk space that a copy leaves to the ledger and the other tasks, in bytes. A small disk keeps a tenth.
const SPARE_BYTES: u64 = 128 << 20;
/// After this many bytes, the receiver checks the free space and starts to write them to the disk.
const CHECK_BYTES: u64 = 4 << 20;

/// An open directory, and the entries that the pass has named in it.
struct Level {
    dir: File,
    named: HashSet<ByteBuf>,
}

/// The file whose blocks are arriving.
struct OpenFile {
    file: File,
    name: ByteBuf,
    /// Its size before the pass, and the end of its last block.
    old_size: u64,
    end: u64,
}

struct Receiver {
    root: File,
    levels: Vec<Level>,
    /// The names of all levels but the root.
    parents: Vec<ByteBuf>,
    file: Option<OpenFile>,
    is_last: bool,
    /// Whether the sender is in this process. No block can then be damaged on its way, and tasks wait for the last pass.
    is_local: bool,
    /// The bytes that were written since the last check of the free space.
    unchecked: u64,
    buffer: Vec<u8>,
}

/// Receives a pass into the copy with this ID. A failure deletes the copy, unless another pass has it.
pub fn pass(store: &VolumeStore, id: VolumeId, name: &str, queue: mpsc::Receiver<Batch>) -> io::Result<()> {
    let dir = store.make_empty(id, name)?;
    // A new block volume has an empty `data`, which the last pass replaces.
    let is_block = store.is_block(id);
    let is_new = || fs::read_dir(dir.join(DATA)).map_or(true, |mut entries| is_block && entries.next().is_none());
    let lock = lock_restore(&dir)?.filter(|_| is_new());
    let _lock = lock.ok_or_else(|| malformed("another pass has written this copy"))?;
    let result = fill(&dir, queue);
    if result.is_err() {
        // The brain deletes the copy too, once it learns of the failure. A full disk should not wait for that.
        let _ = store.remove(id);
    }
    result.map_err(|error| match error.kind() {
        io::ErrorKind::StorageFull if is_block => io::Error::other("its data does not fit; raise its size"),
        _ => error,
    })
}

fn fill(dir: &Path, mut queue: mpsc::Receiver<Batch>) -> io::Result<()> {
    let arriving = dir.join(ARRIVING);
    // The parent may be a mount point, which only its copy creates.
    if !arriving.is_dir() {
        fs::create_dir(&arriving)?;
    }
    let next = || queue.blocking_recv().ok_or_else(|| io::Error::other("the connection was lost"));
    let receiver = apply_pass(&arriving, false, next)?;
    syncfs(&receiver.root)?;
    if receiver.is_last {
        fs::rename(arriving, dir.join(DATA))?;
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

/// Receives a pass from this process into the directory `root`. The caller makes the copy durable.
pub fn local_pass(root: &Path, next: impl FnMut() -> io::Result<Batch>) -> io::Result<()> {
    apply_pass(root, true, next).map(drop)
}

fn apply_pass(root: &Path, is_local: bool, mut next: impl FnMut() -> io::Result<Batch>) -> io::Result<Receiver> {
    let root = open_dir(root)?;
    let levels = vec![Level { dir: root.try_clone()?, named: HashSet::new() }];
    let (parents, buffer) = (Vec::new(), Vec::new());
    let mut receiver = Receiver { root, levels, parents, file: None, is_last: false, is_local, unchecked: 0, buffer };
    while !receiver.levels.is_empty() {
        let batch = next()?;
        let (mut steps, mut data) = (&batch.steps[..], &batch.data[..]);
        while !steps.is_empty() {
            receiver.apply(next_step(&mut steps)?, &mut data)?;
        }
    }
    Ok(receiver)
}

fn differs() -> io::Error {
    io::Error::other("the copy differs from what was sent")
}

fn is_same(found: io::Result<Metadata>, is_it: impl FnOnce(&Metadata) -> bool) -> io::Result<()> {
    if found.is_ok_and(|found| found.is_file() && is_it(&found)) { Ok(()) } else { Err(differs()) }
}

impl Receiver {
    /// Applies a step. `data` is the rest of its batch's data.
    fn apply(&mut self, step: Step, data: &mut &[u8]) -> io::Result<()> {
        let name = match (&step, &self.file) {
            (Step::Begin { bytes, is_last }, None) => {
                self.is_last = *is_last;
                return self.require_space(*bytes);
            }
            (Step::Block { .. } | Step::EndFile { .. }, Some(open)) => open.name.clone(),
            (Step::Block { .. } | Step::EndFile { .. }, None) | (_, Some(_)) => {
                return Err(malformed("a step is out of order"));
            }
            (Step::Leave(_), _) => ByteBuf::new(),
            (Step::Enter { name } | Step::Unchanged { name, .. } | Step::File { name, .. }, _) => name.clone(),
            (Step::Link { name, .. } | Step::Symlink { name, .. } | Step::Special { name, .. }, _) => name.clone(),
        };
        self.change(step, data).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => self.full(""),
            _ => with_path(&self.parents, &name, error),
        })
    }

    fn change(&mut self, step: Step, data: &mut &[u8]) -> io::Result<()> {
        match step {
            Step::Begin { .. } => Ok(()),
            Step::Enter { name } => self.enter(name),
            Step::Leave(attributes) => {
                let Level { dir, named } = self.levels.pop().ok_or_else(|| malformed("the pass has ended"))?;
                for name in names(&dir)?.iter().filter(|name| !named.contains(serde_bytes::Bytes::new(name.as_bytes())))
                {
                    clear(&path_in(&dir, name.as_bytes())?)?;
                }
                set_attributes(&dir, &attributes)?;
                self.parents.pop();
                Ok(())
            }
            Step::Unchanged { name, size, modified } => {
                let found = fs::symlink_metadata(self.name(&name)?);
                // The target's file system may store a coarser time.
                is_same(found, |found| found.len() == size && entry::modified(found).0 == modified.0)
            }
            Step::File { name, is_new } => self.begin_file(name, is_new),
            Step::Block { offset, length, hash, is_sent } => {
                let bytes =
                    is_sent.then(|| data.split_off(..length as usize).ok_or_else(|| malformed("data is missing")));
                self.block(offset, length as usize, hash, bytes.transpose()?)
            }
            Step::EndFile { size, attributes } => {
                let open = self.file.take().ok_or_else(differs)?;
                open.skip_to(size)?;
                open.file.set_len(size)?;
                set_attributes(&open.file, &attributes)
            }
            Step::Link { name, to } => {
                let (last, parents) = to.split_last().ok_or_else(|| malformed("a link has no target"))?;
                let descend = |dir: File, name: &ByteBuf| open_dir(&path_in(&dir, name)?);
                let dir = parents.iter().try_fold(self.root.try_clone()?, descend)?;
                fs::hard_link(path_in(&dir, last)?, self.replace(&name)?)
            }
            Step::Symlink { name, target, attributes } => {
                let path = self.replace(&name)?;
                symlink(OsStr::from_bytes(&target), &path)?;
                set_attributes_at(&path, &attributes)
            }
            Step::Special { name, device, attributes } => {
                let path = self.replace(&name)?;
                mknod(&path, SFlag::from_bits_truncate(attributes.mode & libc::S_IFMT), Mode::empty(), device)?;
                set_attributes_at(&path, &attributes)
            }
        }
    }

    /// Notes that the current directory has an entry, and returns its path.
    fn name(&mut self, name: &ByteBuf) -> io::Result<PathBuf> {
        let level = self.levels.last_mut().ok_or_else(|| malformed("the pass has ended"))?;
        level.named.insert(name.clone());
        path_in(&level.dir, name)
    }

    /// Like [`Self::name`], and deletes what an earlier pass has put there.
    fn replace(&mut self, name: &ByteBuf) -> io::Result<PathBuf> {
        self.wrote(4 << 10)?;
        let path = self.name(name)?;
        clear(&path).map(|()| path)
    }

    fn enter(&mut self, name: ByteBuf) -> io::Result<()> {
        if self.parents.len() >= DEPTH_MAX {
            return Err(malformed("the directories are nested too deep"));
        }
        let path = self.name(&name)?;
        if !fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            fs::create_dir(self.replace(&name)?)?;
        }
        self.levels.push(Level { dir: open_dir(&path)?, named: HashSet::new() });
        self.parents.push(name);
        Ok(())
    }

    fn begin_file(&mut self, name: ByteBuf, is_new: bool) -> io::Result<()> {
        let path = if is_new { self.replace(&name)? } else { self.name(&name)? };
        if !is_new {
            is_same(fs::symlink_metadata(&path), |_| true)?;
        }
        let file = File::options().read(true).write(true).create_new(is_new).open(path)?;
        self.file = Some(OpenFile { old_size: file.metadata()?.len(), file, name, end: 0 });
        Ok(())
    }

    /// Checks a block, and writes it if its `bytes` were sent.
    fn block(&mut self, offset: u64, length: usize, hash: Hash, bytes: Option<&[u8]>) -> io::Result<()> {
        let is_next = |open: &&mut OpenFile| (open.end..1 << 62).contains(&offset) && length <= BLOCK_BYTES_MAX;
        let open = self.file.as_mut().filter(is_next).ok_or_else(|| malformed("a block is out of order"))?;
        open.skip_to(offset)?;
        open.end = offset + length as u64;
        let Some(bytes) = bytes else {
            if self.is_local {
                return Ok(());
            }
            if self.buffer.len() < length {
                self.buffer = vec![0; length];
            }
            open.file.read_exact_at(&mut self.buffer[..length], offset)?;
            return if Hash::of(&self.buffer[..length]) == hash { Ok(()) } else { Err(differs()) };
        };
        if !self.is_local && Hash::of(bytes) != hash {
            return Err(differs());
        }
        open.file.write_all_at(bytes, offset)?;
        self.wrote(length as u64)
    }

    fn wrote(&mut self, bytes: u64) -> io::Result<()> {
        self.unchecked += bytes;
        if self.unchecked < CHECK_BYTES {
            return Ok(());
        }
        self.unchecked = 0;
        if !(self.is_local && self.is_last) {
            self.file.iter().try_for_each(|open| write_back(&open.file, false))?;
        }
        self.require_space(0).map_err(|_| io::ErrorKind::StorageFull.into())
    }

    fn require_space(&self, bytes: u64) -> io::Result<()> {
        let disk = fstatvfs(&self.root)?;
        let spare = SPARE_BYTES.min(disk.blocks() * disk.fragment_size() / 10);
        let free = (disk.blocks_available() * disk.fragment_size()).checked_sub(spare);
        if free.is_some_and(|free| bytes <= free) {
            return Ok(());
        }
        let (needed, free) = (bytes.div_ceil(1 << 20), free.unwrap_or(0) >> 20);
        Err(self.full(&format!(": the copy needs {needed} MiB, and {free} MiB are free")))
    }

    fn full(&self, details: &str) -> io::Error {
        let owner = if self.is_local { "machine" } else { "target" };
        io::Error::new(io::ErrorKind::StorageFull, format!("the {owner}'s disk is full{details}"))
    }
}

impl OpenFile {
    /// Turns what an earlier pass wrote between the last block and `offset` into a hole.
    fn skip_to(&self, offset: u64) -> io::Result<()> {
        let length = offset.min(self.old_size).saturating_sub(self.end);
        if length > 0 {
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            fallocate(&self.file, flags, self.end as i64, length as i64)?;
        }
        Ok(())
    }
}
