//! Copies files from and to a container as a tar archive.
//!
//! The kernel resolves every path within the container's root, so no symlink in the container can lead outside it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fchmod, futimens, mkdirat, mknodat, umask, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, fchownat, linkat, mkfifoat, symlinkat, unlinkat};
use rialto_data::api::ErrorCode;
use rialto_data::api::session::{FRAME_BYTES_MAX, Failed, Frame};
use rialto_node_base::sys::{sparse, xattr};
use rialto_node_images::tar_entries::{self, TarEntry};
use rialto_node_images::tar_sparse::SparseMap;
use rialto_storage::unless_absent;
use tar::{Builder, EntryType, Header};

use super::frames::{Connection, Received};
use super::{broken, failed};

/// The ownership of files that are copied in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owners {
    /// Root owns them.
    Root,
    /// They keep the owner and modification time from the archive.
    Kept,
    /// Like `Kept`, for the content of a whole volume. It may be the storage of a nested container runtime, whose
    /// layers record deleted files as whiteouts and opaque directories.
    Volume,
}

/// Flags that locate an entry without opening or following it.
const LOCATE: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);
/// Begins the names of the attributes of overlay file systems.
const OVERLAY_MARKS: &str = "trusted.overlay.";
/// The maximum directory depth.
const DEPTH_MAX: usize = 256;
/// The most hard-linked files to track. Further links are archived as separate files.
const LINKS_MAX: usize = 1 << 18;
/// The most directories and symlinks whose times are kept. Further ones get the time of the extraction.
const DATED_MAX: usize = 1 << 18;
/// Follows the error of a restore that has run out of space.
const FULL_ADVICE: &str = "; the machine needs disk space for the new data beside the present data, so free some there, \
                           or raise the volume's `size` if that is the limit";

/// Sends the file or directory at `path` as an archive, under its own name.
pub fn read(root: &File, path: &str, connection: &mut Connection) -> Result<(), Failed> {
    let (parent, name) = place(path)?;
    let missing = |error: io::Error| at(path, error);
    let dir = open(root, &parent, OFlag::O_PATH | OFlag::O_DIRECTORY).map_err(missing)?;
    let mut packing = ArchiveWriter::new(connection, false);
    let added = match &name {
        Some(name) => packing.add(&dir, name, Path::new(name), 0),
        None => packing.add_content(&dir, Path::new("."), 0),
    };
    packing.finish(added.map_err(missing))
}

/// Sends the root directory itself and all its contents, without their holes. The archive ends only if `confirm` succeeds.
pub fn read_whole(
    root: &File,
    connection: &mut Connection,
    confirm: impl FnOnce() -> Result<(), Failed>,
) -> Result<(), Failed> {
    let mut packing = ArchiveWriter::new(connection, true);
    let added = packing.add_dir(root, Path::new("."), 0);
    packing.finish(added.map_err(|error| at("/", error)).and_then(|()| confirm()))
}

/// Writes a tar archive to the session.
struct ArchiveWriter<'a> {
    archive: Builder<FrameWriter<'a>>,
    /// The first archived path of each hard-linked file, by device and inode.
    links: BTreeMap<(u64, u64), PathBuf>,
    /// The archive of a volume keeps holes, whiteouts and the other marks of overlay file systems.
    is_volume: bool,
}

impl<'a> ArchiveWriter<'a> {
    fn new(connection: &'a mut Connection, is_volume: bool) -> Self {
        let writer = FrameWriter { connection, held: Vec::with_capacity(FRAME_BYTES_MAX) };
        Self { archive: Builder::new(writer), links: BTreeMap::new(), is_volume }
    }

    /// Sends the end marker, if all entries were added.
    fn finish(mut self, added: Result<(), Failed>) -> Result<(), Failed> {
        if added.is_err() {
            // A builder that is dropped writes the marker too. It must not fill a frame, which would send it.
            self.archive.get_mut().held.clear();
            return added;
        }
        self.archive.into_inner().and_then(|mut writer| writer.flush()).map_err(broken("cannot send the archive"))
    }

    /// Adds a directory entry. Sockets and device files are skipped because they hold no data.
    fn add(
        &mut self,
        dir: &impl AsFd,
        name: &(impl AsRef<std::ffi::OsStr> + ?Sized),
        as_path: &Path,
        depth: usize,
    ) -> io::Result<()> {
        let name = Path::new(name.as_ref());
        let found: File = openat(dir, name, LOCATE, Mode::empty())?.into();
        let metadata = found.metadata()?;
        let kind = metadata.file_type();
        let mut header = head(&metadata);
        if kind.is_dir() {
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            return self.add_dir(&File::from(openat(dir, name, flags, Mode::empty())?), as_path, depth + 1);
        }
        if self.is_volume && kind.is_char_device() && metadata.rdev() == 0 {
            header.set_device_major(0)?;
            header.set_device_minor(0)?;
            return self.archive.append_data(&mut header, as_path, io::empty());
        }
        // A link to a skipped entry could not be extracted.
        if metadata.nlink() > 1 && (kind.is_file() || kind.is_symlink() || kind.is_fifo()) {
            let id = (metadata.dev(), metadata.ino());
            if let Some(first) = self.links.get(&id) {
                header.set_entry_type(EntryType::Link);
                return self.archive.append_link(&mut header, as_path, first);
            }
            if self.links.len() < LINKS_MAX {
                self.links.insert(id, as_path.to_owned());
            }
        }
        if kind.is_symlink() {
            return self.archive.append_link(&mut header, as_path, readlinkat(dir, name)?);
        }
        if kind.is_fifo() {
            return self.archive.append_data(&mut header, as_path, io::empty());
        }
        if kind.is_file() {
            let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
            let file: File = openat(dir, name, flags, Mode::empty())?.into();
            // Check that it is still the same file. Send exactly the size in the header, even if the file grows or
            // shrinks.
            let now = file.metadata()?;
            if (now.dev(), now.ino()) != (metadata.dev(), metadata.ino()) {
                return Err(io::Error::other("the file was replaced while it was being read"));
            }
            header.set_size(now.len());
            self.add_attributes(&file)?;
            if self.is_volume
                && let Some(map) = SparseMap::of(&file, now.len())?
            {
                return map.append(&mut self.archive, header, as_path, &file);
            }
            return self.archive.append_data(&mut header, as_path, file.chain(io::repeat(0)).take(now.len()));
        }
        Ok(())
    }

    fn add_dir(&mut self, dir: &File, as_path: &Path, depth: usize) -> io::Result<()> {
        self.add_attributes(dir)?;
        self.archive.append_data(&mut head(&dir.metadata()?), as_path, io::empty())?;
        self.add_content(dir, as_path, depth)
    }

    fn add_content(&mut self, dir: &impl AsFd, as_path: &Path, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
        }
        let listed = reopened(dir)?;
        for entry in fs::read_dir(format!("/proc/self/fd/{}", listed.as_raw_fd()))? {
            let name = entry?.file_name();
            // The entry may have been deleted after it was listed.
            unless_absent(self.add(dir, &name, &as_path.join(&name), depth))?;
        }
        Ok(())
    }

    /// Adds the next entry's extended attributes as PAX records, in the format of GNU tar and image layers.
    fn add_attributes(&mut self, file: &File) -> io::Result<()> {
        let attributes = xattr::read_if(file, if self.is_volume { is_volume_attribute } else { xattr::is_copied })?;
        if attributes.is_empty() {
            return Ok(());
        }
        let named: Vec<(String, Vec<u8>)> =
            attributes.into_iter().map(|(name, value)| (format!("SCHILY.xattr.{name}"), value)).collect();
        self.archive.append_pax_extensions(named.iter().map(|(name, value)| (name.as_str(), value.as_slice())))
    }
}

fn is_volume_attribute(name: &str) -> bool {
    xattr::is_copied(name) || name.starts_with(OVERLAY_MARKS)
}

/// Builds the header of an entry without content.
fn head(metadata: &fs::Metadata) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata_in_mode(metadata, tar::HeaderMode::Complete);
    header.set_size(0);
    header
}

/// Extracts an archive into the directory `path`. If `path` is not a directory but its parent is, the archive's single
/// top-level entry is renamed to `path`. It fails once the entries take more than `room` bytes of disk. It calls
/// `make_room` before it extracts each frame.
pub fn write(
    root: &File,
    path: &str,
    owners: Owners,
    mut room: Option<u64>,
    make_room: &mut dyn FnMut() -> io::Result<()>,
    connection: &mut Connection,
) -> Result<(), Failed> {
    let (parent, name) = place(path)?;
    let whole = name.as_ref().map_or(parent.clone(), |name| parent.join(name));
    let is_dir = open(root, &whole, OFlag::O_PATH | OFlag::O_DIRECTORY).is_ok();
    let (dir, rename) = match name {
        Some(name) if !is_dir => {
            open(root, &parent, OFlag::O_PATH | OFlag::O_DIRECTORY).map_err(|error| at(path, error))?;
            (parent, Some(name))
        }
        _ => (whole, None),
    };
    // Maps an archive path to its destination. `None` stands for the target directory itself.
    let target = |named: &Path| -> Result<Option<PathBuf>, Failed> {
        let leads_out =
            || failed(ErrorCode::Invalid, format!("archive entry {} points outside the destination", named.display()));
        let inner = inside(named).ok_or_else(leads_out)?;
        let inner = match &rename {
            Some(name) => Path::new(name).join(inner.components().skip(1).collect::<PathBuf>()),
            None => inner,
        };
        // Drop the trailing slash that joining an empty path leaves.
        let target = || dir.join(&inner).components().collect::<PathBuf>();
        Ok((!inner.as_os_str().is_empty()).then(target))
    };
    let mut archive =
        FrameReader { connection, make_room, held: Vec::new(), at: 0, ended: false, read_past_end: false };
    let mut dated = Vec::new();
    tar_entries::read_sparse(&mut archive, |member, map, content| {
        let Some(to) = target(&member.path)? else {
            return match owners != Owners::Root && member.kind.is_dir() && dir == Path::new(".") {
                true => set_metadata(root, owners, &member).map_err(|error| at("/", error)),
                false => Ok(()),
            };
        };
        let link = member.link.as_deref().filter(|_| member.kind.is_hard_link());
        let unwritable = |error: io::Error| {
            let is_volume_full = owners == Owners::Volume && error.kind() == io::ErrorKind::StorageFull;
            let mut failure = at(&format!("/{}", to.display()), error);
            if is_volume_full {
                failure.message.push_str(FULL_ADVICE);
            }
            failure
        };
        if let Some(first) = link.map(target).transpose()?.flatten() {
            return link_to(root, &first, &to).map_err(unwritable);
        }
        let mut content = content.take(room.map_or(u64::MAX, |room| room.saturating_add(1)));
        let written = put(root, &to, owners, &member, map, &mut content);
        if content.limit() == 0 {
            return Err(over_limit());
        }
        written.map_err(unwritable)?;
        let is_dated_later = member.kind.is_dir() || member.kind.is_symlink();
        if owners != Owners::Root && is_dated_later && dated.len() < DATED_MAX {
            dated.push((to.clone(), TimeSpec::new(member.date.0, member.date.1)));
        }
        if let Some(left) = &mut room {
            let made = open(root, &to, LOCATE).and_then(|made| File::from(made).metadata()).map_err(unwritable)?;
            *left = left.checked_sub(made.blocks() * 512).ok_or_else(over_limit)?;
        }
        Ok(())
    })?;
    // Each new entry changes the time of its directory, so this comes last.
    for (to, time) in &dated {
        // A running task may have removed the entry.
        let _ = above(root, to)
            .and_then(|(dir, name)| Ok(utimensat(&dir, name, time, time, UtimensatFlags::NoFollowSymlink)?));
    }
    match archive.read_past_end && owners != Owners::Root {
        true => Err(failed(ErrorCode::Invalid, "the archive is truncated: its end marker is missing")),
        false => Ok(()),
    }
}

fn over_limit() -> Failed {
    let message = "the archive does not fit under the namespace's disk limit; remove volumes or images, or have the \
                   limit raised";
    failed(ErrorCode::Denied, message)
}

/// Sets the owner, extended attributes, mode and time, in an order in which no step undoes another.
fn set_metadata(made: &impl AsFd, owners: Owners, member: &TarEntry) -> io::Result<()> {
    own(made, owners, member)?;
    let attributes = || member.attributes.iter().map(|(name, value)| (name.as_str(), value.as_slice()));
    if owners == Owners::Volume && attributes().any(|(name, _)| name.starts_with(OVERLAY_MARKS)) {
        // This fails on a file system that cannot store the marks.
        xattr::replace(made, attributes().filter(|(name, _)| is_volume_attribute(name)))?;
    } else {
        xattr::write(made, &member.attributes)?;
    }
    fchmod(made.as_fd(), Mode::from_bits_truncate(member.mode & 0o7777))?;
    if owners != Owners::Root && !member.kind.is_dir() {
        let time = TimeSpec::new(member.date.0, member.date.1);
        futimens(made.as_fd(), &time, &time)?;
    }
    Ok(())
}

fn own(made: &impl AsFd, owners: Owners, member: &TarEntry) -> io::Result<()> {
    if owners == Owners::Root {
        return Ok(());
    }
    let (uid, gid) =
        (u32::try_from(member.uid).map_err(io::Error::other)?, u32::try_from(member.gid).map_err(io::Error::other)?);
    fchownat(made, "", Some(uid.into()), Some(gid.into()), AtFlags::AT_EMPTY_PATH)?;
    Ok(())
}

/// Splits a path into its parent, relative to the root, and its file name. The root itself has no name.
fn place(path: &str) -> Result<(PathBuf, Option<String>), Failed> {
    let invalid = || failed(ErrorCode::Invalid, format!("'{path}' is not a valid absolute path in the container"));
    if !path.starts_with('/') || path.contains('\0') {
        return Err(invalid());
    }
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    match parts.split_last() {
        None => Ok((PathBuf::from("."), None)),
        Some((&"..", _)) => Err(invalid()),
        Some((name, above)) => Ok((Path::new(".").join(above.iter().collect::<PathBuf>()), Some((*name).into()))),
    }
}

fn inside(path: &Path) -> Option<PathBuf> {
    let parts = path.components().filter(|part| !matches!(part, Component::CurDir));
    parts.map(|part| matches!(part, Component::Normal(_)).then_some(part)).collect()
}

fn open(root: &File, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(flags | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    Ok(openat2(root, path, how)?)
}

/// Reopens a directory so that it can be listed.
fn reopened(dir: &impl AsFd) -> io::Result<OwnedFd> {
    Ok(openat(dir, ".", OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?)
}

/// Opens the parent directory of `path` and returns it with the file name.
fn above<'a>(root: &File, path: &'a Path) -> io::Result<(OwnedFd, &'a Path)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok((open(root, parent, OFlag::O_PATH | OFlag::O_DIRECTORY)?, Path::new(name)))
}

/// Creates a hard link to a file that was already extracted.
fn link_to(root: &File, first: &Path, to: &Path) -> io::Result<()> {
    let ((dir, name), (first_dir, first_name)) = (above(root, to)?, above(root, first)?);
    if first == to {
        return Ok(());
    }
    clear(&dir, name)?;
    Ok(linkat(&first_dir, first_name, &dir, name, AtFlags::empty())?)
}

/// Extracts one entry.
fn put(
    root: &File,
    to: &Path,
    owners: Owners,
    member: &TarEntry,
    map: Option<SparseMap>,
    content: &mut dyn Read,
) -> io::Result<()> {
    let (dir, name) = above(root, to)?;
    match member.kind {
        EntryType::Directory => {
            match mkdirat(&dir, name, Mode::from_bits_truncate(0o755)) {
                Ok(()) => {
                    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                    set_metadata(&openat(&dir, name, flags, Mode::empty())?, owners, member)
                }
                // Leave an existing directory unchanged. A symlink to a directory also counts.
                Err(Errno::EEXIST) => open(root, to, OFlag::O_PATH | OFlag::O_DIRECTORY).map(drop),
                Err(errno) => Err(errno.into()),
            }
        }
        EntryType::Regular | EntryType::Continuous => {
            clear(&dir, name)?;
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            let mut file: File = openat(&dir, name, flags, Mode::from_bits_truncate(0o600))?.into();
            match map {
                Some(map) => map.extract(content, &mut file)?,
                None => sparse::copy(content, &mut file)?,
            }
            set_metadata(&file, owners, member)
        }
        EntryType::Symlink => {
            let link = member.link.as_deref().ok_or_else(|| io::Error::other("the symlink has no target"))?;
            clear(&dir, name)?;
            symlinkat(link, &dir, name)?;
            own(&openat(&dir, name, LOCATE, Mode::empty())?, owners, member)
        }
        EntryType::Fifo => {
            clear(&dir, name)?;
            // Create it with its final mode: a later chmod by name could hit an entry that the container swapped in.
            let before = umask(Mode::empty());
            let made = mkfifoat(&dir, name, Mode::from_bits_truncate(member.mode & 0o777));
            umask(before);
            made?;
            own(&openat(&dir, name, LOCATE, Mode::empty())?, owners, member)
        }
        EntryType::Char if owners == Owners::Volume && member.device == (0, 0) => {
            clear(&dir, name)?;
            mknodat(&dir, name, SFlag::S_IFCHR, Mode::empty(), 0)?;
            own(&openat(&dir, name, LOCATE, Mode::empty())?, owners, member)
        }
        other => Err(io::Error::new(io::ErrorKind::Unsupported, format!("cannot copy an entry of type {other:?}"))),
    }
}

/// Removes an existing file. Fails if the entry is a directory.
fn clear(dir: &OwnedFd, name: &Path) -> io::Result<()> {
    match unlinkat(dir, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn at(path: &str, error: io::Error) -> Failed {
    let text = error.to_string();
    let words = text.split(" (os error").next().unwrap_or(&text).to_lowercase();
    let code = match error.kind() {
        io::ErrorKind::NotFound => ErrorCode::NotFound,
        io::ErrorKind::BrokenPipe => ErrorCode::Internal,
        _ => ErrorCode::Invalid,
    };
    failed(code, format!("{path}: {words}"))
}

/// Sends written bytes as `Output` frames.
struct FrameWriter<'a> {
    connection: &'a mut Connection,
    held: Vec<u8>,
}

impl Write for FrameWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(FRAME_BYTES_MAX - self.held.len());
        self.held.extend_from_slice(&bytes[..count]);
        if self.held.len() == FRAME_BYTES_MAX {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.held.is_empty() {
            return Ok(());
        }
        self.connection.send(&Frame::Output(std::mem::take(&mut self.held)))
    }
}

/// Reads bytes from `Input` frames.
struct FrameReader<'a> {
    connection: &'a mut Connection,
    make_room: &'a mut dyn FnMut() -> io::Result<()>,
    held: Vec<u8>,
    at: usize,
    ended: bool,
    /// A read went past the end of the input, so the archive lacks its end marker.
    read_past_end: bool,
}

impl Read for FrameReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at == self.held.len() && !self.ended {
            match self.connection.receive()? {
                Received::Frame(Frame::Input(bytes)) => {
                    (self.make_room)()?;
                    (self.held, self.at) = (bytes, 0);
                }
                Received::Frame(Frame::InputEnd) => self.ended = true,
                Received::Frame(_) => {
                    return Err(io::Error::other("received an unexpected frame instead of archive data"));
                }
                Received::Nothing => {}
                Received::Gone => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        let count = buffer.len().min(self.held.len() - self.at);
        self.read_past_end |= count == 0 && !buffer.is_empty();
        buffer[..count].copy_from_slice(&self.held[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}
