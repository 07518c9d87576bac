//! The directory of one copy on a real file system.
//!
//! The image uses direct I/O. The kernel sends a copy its dirty pages in order to free memory, so writing them must not
//! need more dirty pages. Direct I/O also keeps the data from being cached twice, and makes a scrub read the disk.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, PosixFadviseAdvice, fallocate, fcntl, posix_fadvise};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Whence, lseek};
use rialto_node_base::sys::descriptor::path_of;
use rialto_node_mirror::store::{BLOCK, Disk, Error, File, Result};

const ALIGNMENT: usize = BLOCK as usize;
/// The length of one write of zeros, on a file system without `fallocate`.
const ZEROS_BYTES: u64 = 1 << 20;
const SAVED_PREFIX: &str = "saved-";
const FIXED_FILES: [File; 5] = [File::Image, File::Checksums, File::Bitmap, File::Metadata, File::Reserve];

/// The files of one copy. It ignores other files in the directory.
#[derive(Clone)]
pub struct FileDisk(Arc<Directory>);

struct Directory {
    path: PathBuf,
    open: Mutex<BTreeMap<File, Arc<OpenFile>>>,
    /// The first failure of a sync. Linux reports it only once, and drops the data.
    failure: OnceLock<Error>,
}

impl FileDisk {
    /// Opens a directory, and durably creates it if it is missing.
    pub fn open(path: &Path) -> Result<Self> {
        let create = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            fs::canonicalize(path)?.ancestors().take(3).try_for_each(sync_directory)
        };
        create().map_err(|error| convert("create", path, &error))?;
        Ok(Self(Arc::new(Directory { path: path.into(), open: Mutex::default(), failure: OnceLock::new() })))
    }

    fn path(&self, file: File) -> PathBuf {
        self.0.path.join(name(file))
    }

    fn open_files(&self) -> MutexGuard<'_, BTreeMap<File, Arc<OpenFile>>> {
        self.0.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, verb: &str, file: File, action: impl FnOnce(&OpenFile) -> io::Result<T>) -> Result<T> {
        let run = || {
            let known = self.open_files().get(&file).cloned();
            let open = match known {
                Some(open) => open,
                None => {
                    let open = Arc::new(OpenFile::open(&self.path(file), file == File::Image)?);
                    self.open_files().entry(file).or_insert(open).clone()
                }
            };
            action(&open)
        };
        run().map_err(|error| convert(verb, &self.path(file), &error))
    }
}

impl Disk for FileDisk {
    fn files(&self) -> Result<Vec<File>> {
        let list = || {
            let names = fs::read_dir(&self.0.path)?.map(|entry| Ok(entry?.file_name().to_str().and_then(parse)));
            names.filter_map(io::Result::transpose).collect::<io::Result<_>>()
        };
        list().map_err(|error| convert("list", &self.0.path, &error))
    }

    fn create(&self, file: File) -> Result<()> {
        let path = self.path(file);
        let create = || {
            fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path)?.sync_all()?;
            sync_directory(&self.0.path)
        };
        create().map_err(|error| convert("create", &path, &error))
    }

    fn remove(&self, file: File) -> Result<()> {
        self.open_files().remove(&file);
        let path = self.path(file);
        let removed = fs::remove_file(&path).and_then(|()| sync_directory(&self.0.path));
        removed.map_err(|error| convert("remove", &path, &error))
    }

    fn read(&self, file: File, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.with("read", file, |open| open.read(offset, buffer))
    }

    fn write(&self, file: File, offset: u64, data: &[u8]) -> Result<()> {
        self.with("write", file, |open| open.write(offset, data))
    }

    fn punch(&self, file: File, offset: u64, length: u64) -> Result<()> {
        self.with("discard in", file, |open| open.punch(offset, length))
    }

    fn set_length(&self, file: File, length: u64) -> Result<()> {
        self.with("resize", file, |open| open.file.set_len(length))
    }

    fn allocate(&self, file: File, length: u64) -> Result<()> {
        self.with("allocate", file, |open| match open.fallocate(FallocateFlags::empty(), 0, length) {
            Err(Errno::EOPNOTSUPP) => open.append_zeros(length),
            result => Ok(result?),
        })
    }

    fn sync(&self, file: File) -> Result<()> {
        if let Err(error) = self.with("sync", file, |open| open.file.sync_data()) {
            self.0.failure.get_or_init(|| Error::Failed(error.to_string()));
        }
        self.0.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn next_data(&self, file: File, offset: u64) -> Result<Option<u64>> {
        self.with("search", file, |open| open.next_data(offset))
    }

    fn usage(&self, file: File) -> Result<u64> {
        self.with("measure", file, |open| Ok(open.file.metadata()?.blocks() * 512))
    }

    /// It includes the blocks that are reserved for root, because a copy runs as root.
    fn free_space(&self) -> Result<u64> {
        let space = statvfs(&self.0.path).map_err(|error| convert("measure", &self.0.path, &error.into()))?;
        Ok(space.blocks_free().saturating_mul(space.fragment_size()))
    }
}

/// Treats a file without a name in `dir` like an image, with the same fallbacks for direct I/O and holes.
pub(crate) fn try_image(dir: &Path) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    let unnamed = options.clone().custom_flags(OFlag::O_TMPFILE.bits()).open(dir);
    let (image, file) = match unnamed {
        Ok(file) => (OpenFile::open(&path_of(&file), true)?, file),
        // Some file systems have no such files. The next trial reuses the name if this one is killed.
        Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => {
            let path = dir.join("trial-image");
            let file = options.create(true).truncate(true).open(&path)?;
            let image = OpenFile::open(&path, true);
            fs::remove_file(&path)?;
            (image?, file)
        }
        Err(error) => return Err(error),
    };

    file.set_len(4 * BLOCK)?;
    image.write(BLOCK, &[1; 2 * ALIGNMENT])?;
    image.punch(BLOCK, BLOCK)?;
    file.sync_data()?;

    let mut found = [0; 2 * ALIGNMENT];
    image.read(BLOCK, &mut found)?;
    if found[..ALIGNMENT] != [0; ALIGNMENT] || found[ALIGNMENT..] != [1; ALIGNMENT] {
        return Err(io::Error::other("a file with a hole reads back wrong"));
    }
    Ok(())
}

struct OpenFile {
    file: fs::File,
    is_direct: AtomicBool,
}

impl OpenFile {
    fn open(path: &Path, wants_direct: bool) -> io::Result<Self> {
        let file = fs::OpenOptions::new().read(true).write(true).open(path)?;
        // After a failed sync of an earlier process, the cache holds clean pages that the disk lacks.
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        let is_direct = wants_direct && fcntl(&file, FcntlArg::F_SETFL(OFlag::O_DIRECT)).is_ok();
        Ok(Self { file, is_direct: is_direct.into() })
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.needs_alignment(buffer) {
            let (mut aligned, start) = aligned_buffer(buffer.len());
            aligned.resize(start + buffer.len(), 0);
            self.read(offset, &mut aligned[start..])?;
            buffer.copy_from_slice(&aligned[start..]);
            return Ok(());
        }
        self.with_fallback(|| {
            let mut done = 0;
            while done < buffer.len() {
                match self.file.read_at(&mut buffer[done..], offset + done as u64) {
                    Ok(0) => break,
                    Ok(count) => done += count,
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            buffer[done..].fill(0);
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.needs_alignment(data) {
            let (mut aligned, start) = aligned_buffer(data.len());
            aligned.extend_from_slice(data);
            return self.write(offset, &aligned[start..]);
        }
        self.with_fallback(|| self.file.write_all_at(data, offset))
    }

    fn punch(&self, offset: u64, length: u64) -> io::Result<()> {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        match self.fallocate(flags, offset, length) {
            Err(Errno::EOPNOTSUPP) => self.overwrite_data(offset, length),
            result => Ok(result?),
        }
    }

    fn needs_alignment(&self, buffer: &[u8]) -> bool {
        self.is_direct.load(Ordering::Relaxed) && !buffer.as_ptr().addr().is_multiple_of(ALIGNMENT)
    }

    /// Some file systems accept `O_DIRECT` and then refuse the I/O, for example because their blocks are larger.
    fn with_fallback(&self, mut io: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        match io() {
            Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => {
                fcntl(&self.file, FcntlArg::F_SETFL(OFlag::empty()))?;
                self.is_direct.store(false, Ordering::Relaxed);
                io()
            }
            result => result,
        }
    }

    fn fallocate(&self, flags: FallocateFlags, offset: u64, length: u64) -> nix::Result<()> {
        loop {
            match fallocate(&self.file, flags, offset as i64, length as i64) {
                Err(Errno::EINTR) => {}
                result => return result,
            }
        }
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        match lseek(&self.file, offset as i64, Whence::SeekData) {
            Ok(start) => Ok(Some(start as u64)),
            Err(Errno::ENXIO) => Ok(None),
            Err(Errno::EINVAL | Errno::EOPNOTSUPP) => Ok((offset < self.file.metadata()?.len()).then_some(offset)),
            Err(error) => Err(error.into()),
        }
    }

    /// Replaces hole punching. It writes only over blocks with content, so that the file stays sparse.
    fn overwrite_data(&self, offset: u64, length: u64) -> io::Result<()> {
        let (mut position, mut block) = (offset, [0; ALIGNMENT]);
        while let Some(start) = self.next_data(position)?.filter(|start| *start < offset + length) {
            position = start / BLOCK * BLOCK;
            self.read(position, &mut block)?;
            if block != [0; ALIGNMENT] {
                self.write(position, &[0; ALIGNMENT])?;
            }
            position += BLOCK;
        }
        Ok(())
    }

    /// Replaces preallocation.
    fn append_zeros(&self, length: u64) -> io::Result<()> {
        let zeros = vec![0; ZEROS_BYTES as usize];
        let mut starts = (self.file.metadata()?.len()..length).step_by(zeros.len());
        starts.try_for_each(|start| self.write(start, &zeros[..ZEROS_BYTES.min(length - start) as usize]))
    }
}

/// Returns a vector that ends at an aligned address and has room for `length` more bytes, and its length.
fn aligned_buffer(length: usize) -> (Vec<u8>, usize) {
    let mut buffer = Vec::<u8>::with_capacity(length + ALIGNMENT);
    let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    buffer.resize(start, 0);
    (buffer, start)
}

fn name(file: File) -> String {
    match file {
        File::Image => "image".into(),
        File::Checksums => "checksums".into(),
        File::Bitmap => "bitmap".into(),
        File::Metadata => "metadata".into(),
        File::Reserve => "reserve".into(),
        File::Saved(number) => format!("{SAVED_PREFIX}{number}"),
    }
}

fn parse(text: &str) -> Option<File> {
    let saved = text.strip_prefix(SAVED_PREFIX).and_then(|number| number.parse().ok()).map(File::Saved);
    FIXED_FILES.into_iter().chain(saved).find(|file| name(*file) == text)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

fn convert(verb: &str, path: &Path, error: &io::Error) -> Error {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Error::Full,
        _ => Error::Failed(format!("cannot {verb} {}: {error}", path.display())),
    }
}
