//! Unpacks one layer into the format that overlayfs uses.
//!
//! The archive is untrusted. The kernel resolves every path within the layer's directory, and other paths are rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::libc;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fchmod, fstatat, makedev, mkdirat, mknodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, linkat, mkfifoat, symlinkat, unlinkat};
use rialto_node_base::sys::remove_tree::remove_tree;
use tar::EntryType;

use super::ImageError;
use super::blob::{Digest, Hashing};
use super::link_copies::LinkCopies;
use super::tar_entries::{self, TarEntry};
use super::writeback::Writeback;

/// The most bytes of directory paths to keep in memory while unpacking an image.
const PATH_BYTES_MAX: u64 = 256 << 20;
const BUFFER_BYTES: usize = 128 << 10;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// The overlayfs equivalent of `OPAQUE`.
const OPAQUE_ATTRIBUTE: &str = "trusted.overlay.opaque";
/// Other names with this prefix are metadata of another union file system.
const WHITEOUT_META: &[u8] = b".wh..wh.";

/// The remaining unpack limits, shared by all layers of one image.
pub struct Budget {
    bytes: AtomicU64,
    entries: AtomicU64,
    /// Bytes of directory paths. Each path is kept until its layer is complete.
    path_bytes: AtomicU64,
}

impl Budget {
    pub fn new(bytes: u64, entries: u64) -> Self {
        Self { bytes: bytes.into(), entries: entries.into(), path_bytes: PATH_BYTES_MAX.into() }
    }

    /// Accounts for one more file, directory or link.
    fn enter(&self) -> Result<(), ImageError> {
        self.enter_many(1)
    }

    pub fn enter_many(&self, count: u64) -> Result<(), ImageError> {
        match Self::take(&self.entries, count) {
            true => Ok(()),
            false => Err(ImageError::Invalid("the image has more entries than allowed".into())),
        }
    }

    /// Accounts for one more directory path in memory.
    fn keep(&self, dir: &Path) -> Result<(), ImageError> {
        match Self::take(&self.path_bytes, dir.as_os_str().len() as u64) {
            true => Ok(()),
            false => {
                Err(ImageError::Invalid("the total length of the image's directory paths exceeds the limit".into()))
            }
        }
    }

    /// Accounts for unpacked bytes.
    pub fn spend(&self, bytes: u64) -> io::Result<()> {
        if Self::take(&self.bytes, bytes) {
            return Ok(());
        }
        Err(io::Error::other("the image unpacks to more bytes than allowed; raise the limit with --max-image-size"))
    }

    fn take(from: &AtomicU64, amount: u64) -> bool {
        from.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(amount)).is_ok()
    }
}

/// A reader that fails when the budget is exhausted.
struct Metered<'a, R> {
    inner: R,
    budget: &'a Budget,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.budget.spend(count as u64)?;
        Ok(count)
    }
}

/// The result of unpacking a layer.
pub struct Unpacked {
    /// The digest of the uncompressed stream.
    pub digest: Digest,
    /// Directories that contain entries but have no entry of their own.
    pub implied: Vec<PathBuf>,
    pub has_lower_links: bool,
    /// The length of the uncompressed stream.
    pub bytes: u64,
    /// The number of entries, including the implied directories.
    pub entries: u64,
}

/// Unpacks a layer into the new directory `root`.
///
/// `below` lists the unpacked lower layers, lowest first. Without it, the result is `None` if the layer needs them.
pub fn layer(
    packed: impl Read,
    root: &Path,
    below: Option<&[PathBuf]>,
    budget: &Budget,
) -> Result<Option<Unpacked>, ImageError> {
    extract(packed, root, below, budget, true)
}

/// Like [`layer`] without lower layers, but leaves the files empty. The result is the same, in little disk space.
pub fn outline(packed: impl Read, root: &Path, budget: &Budget) -> Result<Option<Unpacked>, ImageError> {
    extract(packed, root, None, budget, false)
}

fn extract(
    packed: impl Read,
    root: &Path,
    below: Option<&[PathBuf]>,
    budget: &Budget,
    writes_content: bool,
) -> Result<Option<Unpacked>, ImageError> {
    fs::create_dir(root)?;
    let copies = LinkCopies::new(root, below.unwrap_or_default());
    let root = File::open(root)?.into();
    let buffer = RefCell::new(vec![0; BUFFER_BYTES]);
    let layer = Layer {
        root,
        budget,
        below,
        copies,
        writes_content,
        needs_below: Cell::new(false),
        implied: RefCell::default(),
        buffer,
    };
    fchmod(&layer.root, Mode::from_bits_truncate(0o755)).map_err(io::Error::from)?;
    let stream = Metered { inner: decompressed(packed)?, budget };
    // Buffer the stream: the `tar` crate reads headers 512 bytes at a time.
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, Hashing::new(stream));
    // Set directory times last, because each new entry would change them.
    let mut dirs: Vec<(PathBuf, TimeSpec)> = Vec::new();
    let mut listed = 0_u64;
    let read = tar_entries::read(&mut stream, |member, content| -> Result<(), ImageError> {
        budget.enter()?;
        listed += 1;
        let path = within(&member.path)?;
        let put = layer.put(&member, content, &path).map_err(|error| match error {
            ImageError::Io(error) => {
                ImageError::Invalid(format!("cannot unpack layer entry {}: {error}", path.display()))
            }
            other => other,
        })?;
        if let Some(date) = put {
            budget.keep(&path)?;
            dirs.push((path, date));
        }
        Ok(())
    });
    if layer.needs_below.get() {
        return Ok(None);
    }
    read?;
    layer.copies.cover_originals(|path| layer.parent(path))?;
    for (path, date) in dirs.iter().rev() {
        layer.date(path, date)?;
    }
    // Data after the archive's end still counts towards the digest.
    io::copy(&mut stream, &mut io::sink()).map_err(broken)?;
    let digest = stream.get_ref().digest();
    let has_lower_links = !layer.copies.is_empty();
    let implied: Vec<PathBuf> = layer.implied.into_inner().into_iter().collect();
    let entries = listed + implied.len() as u64;
    Ok(Some(Unpacked { digest, implied, has_lower_links, bytes: stream.get_ref().bytes, entries }))
}

/// Detects gzip or zstd compression and returns the uncompressed stream.
pub fn decompressed<'a>(mut packed: impl Read + 'a) -> Result<Box<dyn Read + 'a>, ImageError> {
    // One read from a pipe or socket may return less than a magic number.
    let mut magic = Vec::new();
    packed.by_ref().take(10).read_to_end(&mut magic)?;

    let is_xz = magic.starts_with(b"\xfd7zXZ\0");
    let is_bzip2 = magic.starts_with(b"BZh") && magic.ends_with(b"1AY&SY");
    if is_xz || is_bzip2 {
        let format = if is_xz { "xz" } else { "bzip2" };
        return Err(ImageError::Invalid(format!("{format} compression is not supported; use gzip, zstd or none")));
    }

    let packed = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(magic.clone()).chain(packed));
    if magic.starts_with(&[0x1f, 0x8b]) {
        return Ok(Box::new(flate2::bufread::MultiGzDecoder::new(packed)));
    }
    // A zstd stream starts with a data frame or a skippable frame.
    if matches!(magic[..], [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]) {
        let mut unpacked = zstd::stream::read::Decoder::with_buffer(packed)?;
        // A frame may request gigabytes of memory. The zstd tools allow 128 MiB.
        unpacked.window_log_max(27)?;
        return Ok(Box::new(unpacked));
    }
    Ok(Box::new(packed))
}

fn broken(error: io::Error) -> ImageError {
    ImageError::Invalid(format!("cannot read a layer: {error}"))
}

/// Makes a path relative to the layer's root; the root itself becomes empty. Fails if the path points outside the
/// layer.
fn within(path: &Path) -> Result<PathBuf, ImageError> {
    let refuse = || ImageError::Invalid(format!("the path {} points outside its layer", path.display()));

    let mut inside = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => inside.push(name),
            // As in containerd, `..` cancels the name before it, even that of a symlink.
            Component::ParentDir => inside.pop().then_some(()).ok_or_else(refuse)?,
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(inside)
}

struct Layer<'a> {
    root: OwnedFd,
    budget: &'a Budget,
    below: Option<&'a [PathBuf]>,
    copies: LinkCopies<'a>,
    writes_content: bool,
    /// Set when a hard link's target is not in this layer and `below` is unknown.
    needs_below: Cell<bool>,
    /// Directories that were created only as parents of other entries.
    implied: RefCell<BTreeSet<PathBuf>>,
    buffer: RefCell<Vec<u8>>,
}

impl Layer<'_> {
    /// Extracts one entry. For a directory, returns the modification time to set later.
    fn put(&self, member: &TarEntry, content: &mut dyn Read, path: &Path) -> Result<Option<TimeSpec>, ImageError> {
        let kind = member.kind;
        let Some(name) = path.file_name() else {
            return self.set_root_metadata(member).map(|()| None).map_err(ImageError::from);
        };
        let bytes = name.as_bytes();
        let parent = match self.parent(path) {
            // This layer has a file, a dangling link or a whiteout above the entry.
            Err(ImageError::Io(error))
                if matches!(error.kind(), io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists) =>
            {
                // That already hides everything below it.
                if bytes.starts_with(WHITEOUT) {
                    return Ok(None);
                }
                if !self.replace_whiteout_above(path)? {
                    return Err(error.into());
                }
                self.parent(path)?
            }
            opened => opened?,
        };
        if bytes == OPAQUE {
            set_xattr(&parent, None, OPAQUE_ATTRIBUTE, b"y")?;
            return Ok(None);
        }
        if bytes.starts_with(WHITEOUT_META) {
            return Ok(None);
        }
        if let Some(hidden) =
            bytes.strip_prefix(WHITEOUT).filter(|hidden| !hidden.is_empty() && *hidden != b"." && *hidden != b"..")
        {
            hide(&parent, OsStr::from_bytes(hidden))?;
            return Ok(None);
        }
        self.implied.borrow_mut().remove(path);
        let made = self.make(member, content, &parent, name)?;
        if !made {
            return Ok(None);
        }
        if !kind.is_hard_link() {
            set_metadata(member, &parent, name)?;
        }
        Ok(kind.is_dir().then(|| date_of(member)))
    }

    /// Replaces a whiteout among the ancestors of `path` with an opaque directory, because a whiteout applies only to
    /// lower layers. Returns `false` if there is none.
    fn replace_whiteout_above(&self, path: &Path) -> io::Result<bool> {
        for above in path.ancestors().skip(1) {
            let (Some(parent), Some(name)) = (above.parent(), above.file_name()) else { break };
            let flags = OFlag::O_DIRECTORY | OFlag::O_RDONLY;
            let Ok(parent) = open(&self.root, &Path::new(".").join(parent), flags) else { continue };
            if !is_whiteout(&parent, name) {
                break;
            }

            remove(&parent, name)?;
            mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
            set_xattr(&parent, Some(name), OPAQUE_ATTRIBUTE, b"y")?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Creates the entry. Returns `false` if it was skipped.
    fn make(
        &self,
        member: &TarEntry,
        content: &mut dyn Read,
        parent: &OwnedFd,
        name: &OsStr,
    ) -> Result<bool, ImageError> {
        let kind = member.kind;
        let link = || {
            let target = member.link.as_deref().filter(|target| !target.as_os_str().is_empty());
            target.ok_or_else(|| ImageError::Invalid("a link in a layer has no target".into()))
        };
        let io_error = io::Error::from;
        if kind.is_dir() {
            if !is(parent, name, SFlag::S_IFDIR) {
                let was_hidden = is_whiteout(parent, name);
                remove(parent, name)?;
                mkdirat(parent, name, Mode::from_bits_truncate(0o755)).map_err(io_error)?;
                if was_hidden {
                    // Keep the lower layers' content of this directory hidden.
                    set_xattr(parent, Some(name), OPAQUE_ATTRIBUTE, b"y")?;
                }
            }
            return Ok(true);
        }
        match kind {
            EntryType::Symlink => {
                let target = link()?;
                remove(parent, name)?;
                symlinkat(target, parent, name).map_err(io_error)?;
            }
            EntryType::Link => {
                let target = within(link()?)?;
                let Some(target_name) = target.file_name() else {
                    return Err(ImageError::Invalid("a hard link in a layer points to the root directory".into()));
                };
                let target_parent = self.link_target_parent(&target, target_name)?;
                if is(&target_parent, target_name, SFlag::S_IFDIR) {
                    return Err(ImageError::Invalid("a hard link in a layer points to a directory".into()));
                }
                remove(parent, name)?;
                linkat(&target_parent, target_name, parent, name, AtFlags::empty()).map_err(io_error)?;
            }
            EntryType::Fifo => {
                remove(parent, name)?;
                mkfifoat(parent, name, Mode::from_bits_truncate(0o600)).map_err(io_error)?;
            }
            // Device files are only visible: containers cannot open them. Skip device 0:0, which overlayfs treats as a
            // whiteout.
            EntryType::Char | EntryType::Block if member.device == (0, 0) => return Ok(false),
            EntryType::Char | EntryType::Block => {
                let kind = if kind == EntryType::Char { SFlag::S_IFCHR } else { SFlag::S_IFBLK };
                let (major, minor) = member.device;
                remove(parent, name)?;
                match mknodat(parent, name, kind, Mode::empty(), makedev(major.into(), minor.into())) {
                    // A daemon that itself runs in a container may not create devices.
                    Err(Errno::EPERM) => return Ok(false),
                    made => made.map_err(io_error)?,
                }
            }
            _ => {
                remove(parent, name)?;
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW;
                let mut file = File::from(open(parent, Path::new(name), flags)?);
                self.copy(content, &mut file)?;
            }
        }
        Ok(true)
    }

    /// Writes a file's content in larger pieces than `io::copy` does.
    fn copy(&self, content: &mut dyn Read, file: &mut File) -> io::Result<()> {
        if !self.writes_content {
            return io::copy(content, &mut io::sink()).map(drop);
        }

        let mut buffer = self.buffer.borrow_mut();
        let mut writeback = Writeback::default();
        loop {
            match content.read(&mut buffer) {
                Ok(0) => {
                    writeback.finish(file);
                    return Ok(());
                }
                Ok(count) => {
                    file.write_all(&buffer[..count])?;
                    writeback.add(file, count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Opens the directory that holds a hard link's target, in this layer or else as a copy from a lower one.
    fn link_target_parent(&self, target: &Path, name: &OsStr) -> io::Result<OwnedFd> {
        let parent = Path::new(".").join(target.parent().unwrap_or(Path::new("")));
        match open(&self.root, &parent, OFlag::O_DIRECTORY | OFlag::O_RDONLY) {
            Ok(dir) if fstatat(&dir, name, AtFlags::AT_SYMLINK_NOFOLLOW).is_ok() && !is_whiteout(&dir, name) => {
                return Ok(dir);
            }
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Err(error);
            }
            _ => {}
        }
        self.needs_below.set(self.below.is_none());
        let missing = || io::Error::new(io::ErrorKind::NotFound, "the target of the hard link does not exist");
        let admit = |bytes: u64| self.budget.keep(target).map_err(io::Error::other).and(self.budget.spend(bytes));
        self.copies.parent_of(target, admit)?.ok_or_else(missing)
    }

    /// Opens the parent directory of `path`, creating directories that the archive omitted.
    fn parent(&self, path: &Path) -> Result<OwnedFd, ImageError> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_RDONLY;
        let mut above = path.parent().unwrap_or(Path::new(""));
        let mut missing = Vec::new();
        let mut dir = loop {
            if above.as_os_str().is_empty() {
                break self.root.try_clone()?;
            }
            match open(&self.root, above, flags) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(above),
                opened => break opened?,
            }
            above = above.parent().unwrap_or(Path::new(""));
        };
        for path in missing.into_iter().rev() {
            self.budget.enter()?;
            self.budget.keep(path)?;
            let name = path.file_name().unwrap_or_default();
            mkdirat(&dir, name, Mode::from_bits_truncate(0o755)).map_err(io::Error::from)?;
            self.implied.borrow_mut().insert(path.to_owned());
            dir = open(&dir, Path::new(name), flags)?;
        }
        Ok(dir)
    }

    fn date(&self, path: &Path, date: &TimeSpec) -> Result<(), ImageError> {
        let Some(name) = path.file_name() else { return Ok(()) };
        let parent = self.parent(path)?;
        // A later entry may have replaced the directory.
        match utimensat(&parent, name, date, date, UtimensatFlags::NoFollowSymlink) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(errno) => Err(io::Error::from(errno).into()),
        }
    }

    fn set_root_metadata(&self, member: &TarEntry) -> io::Result<()> {
        let (user, group) = owner(member)?;
        fchownat(&self.root, "", Some(user), Some(group), AtFlags::AT_EMPTY_PATH)?;
        Ok(fchmod(&self.root, Mode::from_bits_truncate(member.mode & 0o7777))?)
    }
}

/// Sets the owner, mode, extended attributes and time, in an order in which no step undoes another.
fn set_metadata(member: &TarEntry, parent: &OwnedFd, name: &OsStr) -> Result<(), ImageError> {
    let (user, group) = owner(member)?;
    fchownat(parent, name, Some(user), Some(group), AtFlags::AT_SYMLINK_NOFOLLOW).map_err(io::Error::from)?;
    if !member.kind.is_symlink() {
        let mode = Mode::from_bits_truncate(member.mode & 0o7777);
        // This process just created the entry in a private directory, so it is not a symlink.
        let flags = nix::sys::stat::FchmodatFlags::FollowSymlink;
        nix::sys::stat::fchmodat(parent, name, mode, flags).map_err(io::Error::from)?;
    }
    if is_regular(member.kind) || member.kind.is_dir() {
        for (attribute, value) in &member.attributes {
            // Skip other attributes: `trusted.overlay.*` would control overlayfs itself.
            if attribute.starts_with("user.") || attribute == "security.capability" {
                set_xattr(parent, Some(name), attribute, value)?;
            }
        }
    }
    let date = date_of(member);
    utimensat(parent, name, &date, &date, UtimensatFlags::NoFollowSymlink).map_err(io::Error::from)?;
    Ok(())
}

/// As in tar, an entry of unknown type counts as a regular file.
fn is_regular(kind: EntryType) -> bool {
    let is_device = kind.is_character_special() || kind.is_block_special();
    !(kind.is_dir() || kind.is_symlink() || kind.is_hard_link() || kind.is_fifo() || is_device)
}

fn owner(member: &TarEntry) -> io::Result<(Uid, Gid)> {
    // The kernel reads `u32::MAX` as "leave the owner unchanged".
    let number = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX);
    let impossible = || io::Error::new(io::ErrorKind::InvalidData, "invalid owner ID");
    let (user, group) = number(member.uid).zip(number(member.gid)).ok_or_else(impossible)?;
    Ok((Uid::from_raw(user), Gid::from_raw(group)))
}

fn date_of(member: &TarEntry) -> TimeSpec {
    TimeSpec::new(member.date.0, member.date.1)
}

/// Opens a path with `dir` as the root, so that symlinks cannot lead outside it.
fn open(dir: &OwnedFd, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
    let mode = if flags.contains(OFlag::O_CREAT) { Mode::from_bits_truncate(0o600) } else { Mode::empty() };
    let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).mode(mode).resolve(resolve);
    Ok(openat2(dir, path, how)?)
}

/// Creates a whiteout for `name`. This layer's own entry stays: a whiteout applies only to lower layers, wherever it
/// appears in the archive.
fn hide(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    if is(parent, name, SFlag::S_IFDIR) {
        return set_xattr(parent, Some(name), OPAQUE_ATTRIBUTE, b"y");
    }
    match mknodat(parent, name, SFlag::S_IFCHR, Mode::empty(), makedev(0, 0)) {
        // A file in this layer hides the lower layers just as a whiteout does.
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn is_whiteout(parent: &OwnedFd, name: &OsStr) -> bool {
    is(parent, name, SFlag::S_IFCHR)
        && fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW).is_ok_and(|found| found.st_rdev == 0)
}

/// Returns whether the entry exists and has this type.
fn is(parent: &OwnedFd, name: &OsStr, kind: SFlag) -> bool {
    fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW)
        .is_ok_and(|found| SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT == kind)
}

/// Removes the existing entry that a new one replaces.
fn remove(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        // Go through the descriptor: the full path may exceed the length limit.
        Err(Errno::EISDIR) => remove_tree(&Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name)),
        Err(errno) => Err(errno.into()),
    }
}

fn set_xattr(dir: &OwnedFd, name: Option<&OsStr>, attribute: &str, value: &[u8]) -> io::Result<()> {
    let mut path = format!("/proc/self/fd/{}", dir.as_fd().as_raw_fd()).into_bytes();
    if let Some(name) = name {
        path.push(b'/');
        path.extend(name.as_bytes());
    }
    let (path, attribute) = (CString::new(path)?, CString::new(attribute)?);
    // Without a name, the path is the descriptor's magic link and must be followed. A named entry must not be.
    let set = if name.is_some() { libc::lsetxattr } else { libc::setxattr };
    // SAFETY: both names are C strings, and the length matches the value.
    let result = unsafe { set(path.as_ptr(), attribute.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    Errno::result(result)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn an_outline_has_the_result_of_unpacking_but_no_content() {
        let dir = tempfile::tempdir().unwrap();
        let own = fs::metadata(dir.path()).unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        header.set_mode(0o644);
        header.set_uid(own.uid().into());
        header.set_gid(own.gid().into());
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "data/seed", &b"seed"[..]).unwrap();
        let archive = archive.into_inner().unwrap();

        let budget = Budget::new(1 << 20, 100);
        let whole = layer(&archive[..], &dir.path().join("whole"), None, &budget).unwrap().unwrap();
        let empty = outline(&archive[..], &dir.path().join("empty"), &budget).unwrap().unwrap();

        let facts = |unpacked: Unpacked| (unpacked.digest, unpacked.implied, unpacked.bytes, unpacked.entries);
        assert_eq!(facts(empty), facts(whole));
        assert_eq!(fs::read(dir.path().join("whole/data/seed")).unwrap(), b"seed");
        assert_eq!(fs::read(dir.path().join("empty/data/seed")).unwrap(), b"");
    }
}
