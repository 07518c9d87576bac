//! Walks the source's tree for one pass.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::fcntl::readlinkat;
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, fstatfs};
use rialto_node_base::sys::descriptor::{open_dir, path_of};
use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use super::entry::{attributes, locate, names, path_in, with_path};
use super::format::{BLOCK_BYTES_MAX, Batch, DEPTH_MAX, Hash, Step};
use super::send_file::SentFile;

/// The smallest block, in bytes.
const BLOCK_BYTES_MIN: u64 = 32 << 10;
/// A larger volume gets larger blocks, so that it has no more than this many.
const BLOCKS: u64 = 1 << 20;
/// The maximum number of files that are remembered. Every pass sends the others whole.
const FILES_MAX: usize = 1_000_000;
/// A batch is sent once its steps or its data have this many bytes.
const BATCH_BYTES: usize = 512 << 10;
/// It is also sent after this many steps, so that the receiver checks blocks while the sender reads the next ones.
const BATCH_STEPS: usize = 128;

/// What the earlier passes have sent.
pub struct Sent {
    block_bytes: usize,
    /// The disk space that the next pass is expected to add to the copy, in bytes.
    new_bytes: u64,
    /// By the hash of the path.
    files: HashMap<Hash, SentFile>,
}

impl Sent {
    /// The state before the first pass of a volume that takes `bytes` of disk space.
    pub fn new(bytes: u64) -> Self {
        let block_bytes = (bytes / BLOCKS).next_power_of_two().clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX as u64) as usize;
        Self { block_bytes, new_bytes: bytes, files: HashMap::new() }
    }
}

/// Collects steps and blocks into batches.
pub struct Output<'a> {
    pub block_bytes: usize,
    /// Whether the file system updates a file's change time for writes through a memory map.
    pub tracks_changes: bool,
    pub is_last: bool,
    batch: Batch,
    steps: usize,
    /// The bytes of the batch's data that hold blocks. The rest is room for the next.
    filled: usize,
    batches: &'a mpsc::Sender<Batch>,
    read: &'a AtomicU64,
}

impl Output<'_> {
    pub fn push(&mut self, step: &Step) -> io::Result<()> {
        if let Step::Block { length, is_sent: true, .. } = step {
            self.filled += *length as usize;
        }
        self.batch.push(step);
        self.steps += 1;
        if self.filled.max(self.batch.steps.len()) >= BATCH_BYTES || self.steps >= BATCH_STEPS {
            self.flush()?;
        }
        Ok(())
    }

    /// The place into which the next block is read. It becomes part of the batch with a step that sends it.
    pub fn buffer(&mut self) -> &mut [u8] {
        if self.batch.data.is_empty() {
            self.batch.data = vec![0; BATCH_BYTES + self.block_bytes];
        }
        &mut self.batch.data[self.filled..][..self.block_bytes]
    }

    /// Counts bytes of the volume as processed. Fails once the pass was abandoned.
    pub fn count(&self, bytes: u64) -> io::Result<()> {
        self.read.fetch_add(bytes, Ordering::Relaxed);
        if self.batches.is_closed() { Err(abandoned()) } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut batch = Batch { steps: std::mem::take(&mut self.batch.steps), data: Vec::new() };
        if self.filled > 0 {
            batch.data = std::mem::take(&mut self.batch.data);
            batch.data.truncate(self.filled);
        }
        (self.filled, self.steps) = (0, 0);
        self.batches.blocking_send(batch).map_err(|_| abandoned())
    }
}

fn abandoned() -> io::Error {
    io::Error::other("the pass was abandoned")
}

struct Walk<'a> {
    output: Output<'a>,
    before: HashMap<Hash, SentFile>,
    after: &'a mut HashMap<Hash, SentFile>,
    /// The names of the directories from the root to the current one.
    parents: Vec<ByteBuf>,
    /// By device and inode, the first path of each entry that has several, and the number of those still to come.
    linked: HashMap<(u64, u64), (Vec<ByteBuf>, u64)>,
}

/// Sends the tree at `root`. Returns the bytes that it has added to `read`.
pub fn pass(
    root: &Path,
    sent: &mut Sent,
    is_last: bool,
    batches: &mpsc::Sender<Batch>,
    read: &AtomicU64,
) -> io::Result<u64> {
    let (root, read_before) = (open_dir(root)?, read.load(Ordering::Relaxed));
    // Neither file system cleans a file's mapped pages on request.
    let tracks_changes = ![TMPFS_MAGIC, OVERLAYFS_SUPER_MAGIC].contains(&fstatfs(&root)?.filesystem_type());
    let block_bytes = sent.block_bytes;
    let output =
        Output { block_bytes, tracks_changes, is_last, batch: Batch::default(), steps: 0, filled: 0, batches, read };
    let before = std::mem::take(&mut sent.files);
    let mut walk = Walk { output, before, after: &mut sent.files, parents: Vec::new(), linked: HashMap::new() };
    walk.output.push(&Step::Begin { bytes: std::mem::take(&mut sent.new_bytes), is_last })?;
    let mut open = vec![listed(root)?];
    while let Some((dir, remaining)) = open.last_mut() {
        let Some(name) = remaining.pop().map(OsString::into_vec) else {
            walk.output.push(&Step::Leave(attributes(&dir.metadata()?, Some(dir))?))?;
            walk.parents.pop();
            open.pop();
            continue;
        };
        if let Some(below) = walk.entry(dir, &name).map_err(|error| with_path(&walk.parents, &name, error))? {
            walk.parents.push(name.into());
            open.push(below);
        }
    }
    walk.output.flush()?;
    Ok(read.load(Ordering::Relaxed) - read_before)
}

/// A directory with its names, last first. A fixed order keeps the first path of linked entries the same in each pass.
fn listed(dir: File) -> io::Result<(File, Vec<OsString>)> {
    let mut names = names(&dir)?;
    names.sort_unstable_by(|one, other| other.cmp(one));
    Ok((dir, names))
}

impl Walk<'_> {
    /// Sends one entry. Returns the directory to descend into, if it is one.
    fn entry(&mut self, dir: &File, name: &[u8]) -> io::Result<Option<(File, Vec<OsString>)>> {
        let located = match locate(&path_in(dir, name)?) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.output.is_last => return Ok(None),
            located => located?,
        };
        let (found, name) = (located.metadata()?, ByteBuf::from(name));
        if found.is_dir() {
            if self.parents.len() >= DEPTH_MAX {
                return Err(io::Error::other(format!("the directories are nested more than {DEPTH_MAX} deep")));
            }
            self.output.push(&Step::Enter { name })?;
            return listed(File::open(path_of(&located))?).map(Some);
        }
        let path: Vec<ByteBuf> = self.parents.iter().chain([&name]).cloned().collect();
        if found.nlink() > 1 {
            let inode = (found.dev(), found.ino());
            let known = self.linked.remove(&inode);
            let (first, left) = known.clone().unwrap_or_else(|| (path.clone(), found.nlink()));
            if left > 1 {
                self.linked.insert(inode, (first, left - 1));
            }
            if let Some((to, _)) = known {
                return self.output.push(&Step::Link { name, to }).map(|()| None);
            }
        }
        if found.is_file() {
            let key = Hash::of(&path.iter().map(|part| &part[..]).collect::<Vec<_>>().join(&b'/'));
            let sent = SentFile::send(&mut self.output, name, &located, self.before.remove(&key))?;
            if self.before.len() + self.after.len() < FILES_MAX {
                self.after.insert(key, sent);
            }
        } else if found.is_symlink() {
            let target = readlinkat(&located, "")?.into_vec().into();
            self.output.push(&Step::Symlink { name, target, attributes: attributes(&found, None)? })?;
        } else {
            self.output.push(&Step::Special { name, device: found.rdev(), attributes: attributes(&found, None)? })?;
        }
        Ok(None)
    }
}
