//! `rialto cp`: copies files into and out of a container as a tar stream.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::pin::pin;

use rialto_client::{Client, SessionReader, SessionWriter};
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame, Open};
use tar::{Builder, EntryType, Header};
use tokio::sync::mpsc;

use crate::args::Cp;
use crate::exit::{self, Exit, Failure};
use crate::output::{one_line, report};

/// The prefix of extended attributes in PAX headers, as GNU tar writes them.
pub(super) const ATTRIBUTE: &str = "SCHILY.xattr.";
/// The number of chunks buffered between the archive thread and the connection.
const CHUNKS_MAX: usize = 8;
/// A file with more than this in holes is sent as a sparse entry, if the peer can read those.
const HOLE_BYTES_MAX: u64 = 64 << 20;

/// The state of writing one archive.
pub(super) struct Packing {
    /// The first path of each hard-linked inode.
    links: HashMap<(u64, u64), PathBuf>,
    skips_holes: bool,
    /// The local paths that stay out of the archive.
    pub omitted: Vec<PathBuf>,
}

impl Packing {
    pub fn new(skips_holes: bool) -> Self {
        Self { links: HashMap::new(), skips_holes, omitted: Vec::new() }
    }
}

pub async fn cp(client: &Client, cp: Cp) -> Result<(), Failure> {
    match (remote(&cp.from), remote(&cp.to)) {
        (Some((task, path)), None) => out_of(client, task, path, &cp.to, cp.archive).await,
        (None, Some((task, path))) => into(client, &cp.from, task, path, cp.archive).await,
        (None, None) => Err(Failure::usage("neither path is in a container; write one of them as TASK:PATH")),
        (Some(_), Some(_)) => {
            let failure = Failure::usage("cannot copy directly between two containers");
            Err(failure.hint("use a pipe: `rialto cp A:/x - | rialto cp - B:/y`"))
        }
    }
}

/// Splits `TASK:PATH`. A local path that contains a colon must start with `./`.
pub fn remote(text: &str) -> Option<(&str, &str)> {
    let (task, path) = text.split_once(':')?;
    (!task.is_empty() && !task.contains('/')).then_some((task, path))
}

async fn out_of(client: &Client, task: &str, path: &str, to: &str, kept: bool) -> Result<(), Failure> {
    let (mut reader, _writer) = client.session(task, Open::Read { path: path.into() }).await?;
    if to == "-" {
        if io::stdout().is_terminal() {
            return Err(Failure::usage("refusing to write an archive to a terminal; redirect stdout"));
        }
        return receive(&mut reader, |bytes| async move { io::stdout().lock().write_all(&bytes) }).await;
    }
    let (send, pieces) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
    let to = PathBuf::from(to);
    let unpacking = tokio::task::spawn_blocking(move || unpack(ChunkReader::new(pieces), &to, kept));
    let received = receive(&mut reader, |bytes| {
        let send = send.clone();
        // A closed channel means that unpacking failed. Its error is reported below.
        async move { send.send(bytes).await.map_err(|_| io::ErrorKind::BrokenPipe.into()) }
    })
    .await;
    drop(send);
    let unpacked = unpacking.await.map_err(io::Error::other)?;
    match (received, unpacked) {
        (Err(failure), _) if !failure.message.is_empty() => Err(failure),
        (_, Err(error)) => Err(Failure::new(Exit::Failed, error.to_string())),
        (received, Ok(())) => received,
    }
}

/// Passes each output frame to `put` until the session ends.
pub(super) async fn receive<F: Future<Output = io::Result<()>>>(
    reader: &mut SessionReader,
    mut put: impl FnMut(Vec<u8>) -> F,
) -> Result<(), Failure> {
    loop {
        match reader.hear().await? {
            Some(Frame::Output(bytes)) => put(bytes).await?,
            Some(Frame::ErrorOutput(note)) => report(one_line(String::from_utf8_lossy(&note).trim_end())),
            Some(Frame::Ended(_)) => return Ok(()),
            Some(Frame::Failed(failed)) => return Err(Failure::new(exit::of_code(failed.code), failed.message)),
            Some(_) => {}
            None => return Err(Failure::new(Exit::Failed, "the connection closed before the copy was complete")),
        }
    }
}

/// Extracts the archive's single top-level entry as `to`, or into `to` if that is a directory.
fn unpack(archive: impl Read, to: &Path, kept: bool) -> io::Result<()> {
    let into_dir = to.is_dir();
    let mut archive = tar::Archive::new(archive);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(kept);
    archive.set_overwrite(true);
    let (dir, rename) = match (into_dir, to.file_name()) {
        (false, Some(name)) => {
            let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
            (parent.to_path_buf(), Some(PathBuf::from(name)))
        }
        _ => (to.to_path_buf(), None),
    };
    if !dir.is_dir() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{}: no such directory", dir.display())));
    }
    // Maps a path in the archive to a local path. `None` is the destination directory itself.
    let target = |path: &Path| {
        let inner: PathBuf = path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
        if path.components().any(|part| matches!(part, Component::ParentDir)) {
            return Err(io::Error::other(format!("{}: path escapes the archive", path.display())));
        }
        let target = match &rename {
            Some(name) => name.join(inner.components().skip(1).collect::<PathBuf>()),
            None => inner,
        };
        // A symlink that the archive created must not redirect later entries either.
        let mut above = dir.clone();
        for part in target.parent().into_iter().flat_map(Path::components) {
            above.push(part);
            if fs::symlink_metadata(&above)?.is_symlink() {
                return Err(io::Error::other(format!("{}: refusing to extract through a symlink", above.display())));
            }
        }
        let whole: PathBuf = dir.join(&target).components().collect();
        Ok((!target.as_os_str().is_empty()).then_some(whole))
    };
    for entry in archive.entries()? {
        let mut entry = entry?;
        let Some(whole) = target(&entry.path()?)? else { continue };
        let first = match entry.link_name()? {
            Some(first) if entry.header().entry_type().is_hard_link() => target(&first)?,
            _ => None,
        };
        if first.as_ref() == Some(&whole) {
            continue;
        }
        if first.is_some() || fs::symlink_metadata(&whole).is_ok_and(|found| found.is_symlink()) {
            match fs::remove_file(&whole) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        match first {
            // A hard link to a file that was already extracted.
            Some(first) => fs::hard_link(first, &whole)?,
            None => {
                let attributes = attributes(&mut entry);
                entry.unpack(&whole)?;
                // Best effort: the file system may lack extended attributes, or the user may lack permission.
                attributes.iter().for_each(|(name, value)| drop(xattr::set(&whole, name, value)));
            }
        }
    }
    Ok(())
}

/// Returns the extended attributes of an entry that a copy preserves.
pub(super) fn attributes(entry: &mut tar::Entry<'_, impl Read>) -> Vec<(String, Vec<u8>)> {
    if !matches!(entry.header().entry_type(), EntryType::Regular | EntryType::Directory) {
        return Vec::new();
    }
    let extensions = entry.pax_extensions().ok().flatten().into_iter().flatten().flatten();
    let named = extensions
        .filter_map(|one| Some((one.key().ok()?.strip_prefix(ATTRIBUTE)?.to_string(), one.value_bytes().to_vec())));
    named.filter(|(name, _)| is_preserved(name)).collect()
}

fn is_preserved(name: &str) -> bool {
    name.starts_with("user.") || name == "security.capability"
}

async fn into(client: &Client, from: &str, task: &str, path: &str, kept: bool) -> Result<(), Failure> {
    if from != "-" && fs::symlink_metadata(from).is_err() {
        return Err(Failure::new(Exit::NotFound, format!("{from}: no such file or directory")));
    }
    let (reader, writer) = client.session(task, Open::Write { path: path.into(), kept }).await?;
    let from = from.to_string();
    push(reader, writer, move |sink| pack(&from, sink)).await
}

/// Streams the archive that `pack` writes, and waits until the peer has extracted it.
pub(super) async fn push(
    mut reader: SessionReader,
    mut writer: SessionWriter,
    pack: impl FnOnce(ChunkWriter) -> io::Result<()> + Send + 'static,
) -> Result<(), Failure> {
    let (send, mut pieces) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
    let packing = tokio::task::spawn_blocking(move || pack(ChunkWriter { send, held: Vec::new() }));
    let mut sending = pin!(async move {
        while let Some(bytes) = pieces.recv().await {
            if writer.say(&Frame::Input(bytes)).await.is_err() {
                // The outcome explains a failed write.
                return Ok(());
            }
        }
        packing.await.map_err(io::Error::other)?.map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
        let _ = writer.say(&Frame::InputEnd).await;
        Ok::<(), Failure>(())
    });
    // Keep reading while a write is blocked. The peer may also finish first, at the archive's end marker.
    let mut outcome = pin!(receive(&mut reader, |_| async { Ok(()) }));
    tokio::select! {
        sent = &mut sending => {
            sent?;
            outcome.await
        }
        ended = &mut outcome => {
            ended?;
            sending.await
        }
    }
}

/// Writes an archive of one file or directory under its own name. For `-`, copies stdin unchanged.
fn pack(from: &str, mut sink: ChunkWriter) -> io::Result<()> {
    if from == "-" {
        io::copy(&mut io::stdin().lock(), &mut sink)?;
        return sink.flush();
    }
    let path = Path::new(from);
    let whole = path.canonicalize()?;
    let name = path.file_name().or_else(|| whole.file_name()).map(PathBuf::from).unwrap_or_else(|| "root".into());
    let mut archive = Builder::new(sink);
    // Follow the named path if it is a symlink, but keep symlinks below it.
    add(&mut archive, path, &fs::metadata(path)?, &name, &mut Packing::new(false))?;
    archive.into_inner()?.flush()
}

/// Adds a file, or a directory recursively.
fn add(
    archive: &mut Builder<impl Write>,
    from: &Path,
    found: &fs::Metadata,
    as_path: &Path,
    packing: &mut Packing,
) -> io::Result<()> {
    let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", from.display()));
    let mut header = Header::new_gnu();
    header.set_metadata(found);
    header.set_size(0);
    if found.is_dir() {
        add_attributes(archive, from)?;
        archive.append_data(&mut header, as_path, io::empty())?;
        return add_content(archive, from, as_path, packing);
    }
    if found.nlink() > 1 {
        match packing.links.entry((found.dev(), found.ino())) {
            Entry::Occupied(first) => {
                header.set_entry_type(EntryType::Link);
                return archive.append_link(&mut header, as_path, first.get());
            }
            Entry::Vacant(new) => drop(new.insert(as_path.to_owned())),
        }
    }
    if found.is_symlink() {
        return archive.append_link(&mut header, as_path, fs::read_link(from)?);
    }
    // Other file types hold no data and are skipped.
    if found.is_file() {
        let mut file = File::open(from).map_err(with_path)?;
        let bytes = file.metadata()?.len();
        header.set_size(bytes);
        add_attributes(archive, from)?;
        if packing.skips_holes && bytes.saturating_sub(found.blocks() * 512) > HOLE_BYTES_MAX {
            return archive.append_file(as_path, &mut file);
        }
        // Write exactly the size in the header, even if the file grows or shrinks meanwhile.
        archive.append_data(&mut header, as_path, file.chain(io::repeat(0)).take(bytes))?;
    }
    Ok(())
}

/// Adds the entries of a directory.
pub(super) fn add_content(
    archive: &mut Builder<impl Write>,
    dir: &Path,
    as_path: &Path,
    packing: &mut Packing,
) -> io::Result<()> {
    let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", dir.display()));
    for entry in fs::read_dir(dir).map_err(with_path)? {
        let (name, path) = entry.map(|entry| (entry.file_name(), entry.path())).map_err(with_path)?;
        if !packing.omitted.contains(&path) {
            add(archive, &path, &fs::symlink_metadata(&path)?, &as_path.join(name), packing)?;
        }
    }
    Ok(())
}

fn add_attributes(archive: &mut Builder<impl Write>, from: &Path) -> io::Result<()> {
    // The file system may not support extended attributes.
    let names = xattr::list(from).into_iter().flatten().filter_map(|name| name.into_string().ok());
    let named: Vec<(String, Vec<u8>)> = (names.filter(|name| is_preserved(name)))
        .filter_map(|name| Some((format!("{ATTRIBUTE}{name}"), xattr::get(from, &name).ok()??)))
        .collect();
    match named.is_empty() {
        true => Ok(()),
        false => archive.append_pax_extensions(named.iter().map(|(name, value)| (name.as_str(), value.as_slice()))),
    }
}

/// A blocking writer that passes chunks of an archive to the connection.
pub(super) struct ChunkWriter {
    send: mpsc::Sender<Vec<u8>>,
    held: Vec<u8>,
}

impl Write for ChunkWriter {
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
        let held = std::mem::take(&mut self.held);
        self.send.blocking_send(held).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// A blocking reader over the chunks of an archive from the connection.
pub(super) struct ChunkReader {
    pieces: mpsc::Receiver<Vec<u8>>,
    held: Vec<u8>,
    at: usize,
}

impl ChunkReader {
    pub fn new(pieces: mpsc::Receiver<Vec<u8>>) -> Self {
        Self { pieces, held: Vec::new(), at: 0 }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at == self.held.len() {
            match self.pieces.blocking_recv() {
                Some(piece) => (self.held, self.at) = (piece, 0),
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.held.len() - self.at);
        buffer[..count].copy_from_slice(&self.held[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_before_the_colon_marks_a_remote_path() {
        assert_eq!(remote("shop.web.1:/etc"), Some(("shop.web.1", "/etc")));
        for here in ["file", "./a:b", "/a:b", ":x", "-"] {
            assert_eq!(remote(here), None, "{here}");
        }
    }

    #[test]
    fn an_archive_is_extracted_as_or_into_the_destination() {
        let archive = |entries: &[(&str, &str)]| {
            let mut builder = tar::Builder::new(Vec::new());
            for (name, text) in entries {
                let mut header = tar::Header::new_gnu();
                header.set_mode(0o644);
                header.set_size(text.len() as u64);
                builder.append_data(&mut header, name, text.as_bytes()).unwrap();
            }
            builder.into_inner().unwrap()
        };
        let dir = tempfile::tempdir().unwrap();
        let file = archive(&[("hosts", "x")]);
        unpack(&file[..], dir.path(), false).unwrap();
        unpack(&file[..], &dir.path().join("other"), false).unwrap();
        for name in ["hosts", "other"] {
            assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), "x");
        }
        assert!(unpack(&file[..], &dir.path().join("no/such"), false).is_err());
        std::os::unix::fs::symlink("/tmp", dir.path().join("link")).unwrap();
        assert!(unpack(&archive(&[("link/evil", "x")])[..], dir.path(), false).is_err());
    }

    #[test]
    fn a_directory_survives_a_round_trip() {
        let from = tempfile::tempdir().unwrap();
        let site = from.path().join("site");
        fs::create_dir(&site).unwrap();
        fs::write(site.join("a"), "one").unwrap();
        fs::hard_link(site.join("a"), site.join("b")).unwrap();
        std::os::unix::fs::symlink("a", site.join("c")).unwrap();
        let attributes = xattr::set(site.join("a"), "user.who", b"me").is_ok();
        let (send, mut pieces) = mpsc::channel(CHUNKS_MAX);
        pack(&site.to_string_lossy(), ChunkWriter { send, held: Vec::new() }).unwrap();
        let mut archive = Vec::new();
        while let Some(piece) = pieces.blocking_recv() {
            archive.extend(piece);
        }
        let to = tempfile::tempdir().unwrap();
        let copy = to.path().join("copy");
        // The second pass overwrites the first.
        for _ in 0..2 {
            unpack(&archive[..], &copy, false).unwrap();
            let of = |name: &str| fs::metadata(copy.join(name)).unwrap().ino();
            assert_eq!((of("a"), fs::metadata(copy.join("a")).unwrap().nlink()), (of("b"), 2));
            assert_eq!(fs::read_link(copy.join("c")).unwrap(), Path::new("a"));
            assert!(!attributes || xattr::get(copy.join("b"), "user.who").unwrap().as_deref() == Some(b"me"));
        }
        // A hard link must not reach a local file outside the destination.
        let mut builder = Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Link);
        header.set_size(0);
        builder.append_link(&mut header, "x", "../secret").unwrap();
        fs::write(to.path().join("secret"), "s").unwrap();
        assert!(unpack(&builder.into_inner().unwrap()[..], &copy, false).is_err() && !copy.join("x").exists());
    }
}
