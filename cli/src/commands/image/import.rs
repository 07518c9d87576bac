//! `rialto image import`: streams a directory, an archive or stdin to the peer.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::Stream;
use rialto_client::{Client, Naming};
use rialto_protocol::api::ImageRow;
use rialto_protocol::compose;
use tokio::sync::mpsc;

use crate::exit::{Exit, Failure};

/// The number of chunks buffered between the reading thread and the request.
const PIECES_MAX: usize = 8;
const PIECE_BYTES: usize = 256 << 10;

/// Uploads an image to the peer.
pub async fn import(client: &Client, path: &Path, name: Option<String>) -> Result<ImageRow, Failure> {
    let source = open(path)?;
    let own = match &source {
        Source::Pipe => None,
        Source::Archive(_) | Source::Directory(_) => own_name(path),
    };
    // The peer reads the name in the archive, and rejects an image that ends up without a name.
    let naming = name.as_deref().map_or(Naming::OwnOr(own.as_deref()), Naming::As);
    Ok(client.import(naming, archive(source)).await?.data)
}

/// Derives an image name from the path, if it gives a valid one.
fn own_name(path: &Path) -> Option<String> {
    let whole = fs::canonicalize(path).ok()?;
    let name = whole.file_name()?.to_str()?.to_lowercase();
    let endings = [".tar.gz", ".tar.zst", ".tgz", ".tar"];
    let name = endings.iter().find_map(|ending| name.strip_suffix(ending)).unwrap_or(&name);
    compose::is_image_name(name).then(|| name.to_string())
}

/// The input of an import.
enum Source {
    Directory(PathBuf),
    Archive(File),
    Pipe,
}

fn open(path: &Path) -> Result<Source, Failure> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            let failure = Failure::usage("expected an image archive on stdin, but stdin is a terminal");
            return Err(failure.hint("pipe one in: `docker save web:1 | rialto image import -`"));
        }
        return Ok(Source::Pipe);
    }
    let unreadable = |error: io::Error| {
        let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        Failure::new(exit, format!("{}: {error}", path.display()))
    };
    if !fs::metadata(path).map_err(unreadable)?.is_dir() {
        return Ok(Source::Archive(File::open(path).map_err(unreadable)?));
    }
    if path.join("oci-layout").is_file() && path.join("index.json").is_file() {
        return Ok(Source::Directory(path.to_path_buf()));
    }
    let failure = Failure::new(Exit::Refused, format!("{} is not an OCI image layout", path.display()));
    Err(failure.hint("a layout contains oci-layout, index.json and blobs/; create one with `skopeo copy` or `buildah`"))
}

/// Returns the image as a tar stream that is produced on demand.
fn archive(source: Source) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    stream(move |pieces| match source {
        Source::Archive(mut file) => copy(&mut file, pieces),
        Source::Pipe => copy(&mut io::stdin().lock(), pieces),
        Source::Directory(dir) => pack(&dir, pieces),
    })
}

/// Returns the bytes that `write` produces, as a request body with a bounded buffer.
pub fn stream(
    write: impl FnOnce(&mut Pieces) -> io::Result<()> + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    // File reads block, so they run on another thread.
    tokio::task::spawn_blocking(move || {
        let mut pieces = Pieces { sender, piece: Vec::new() };
        match write(&mut pieces).and_then(|()| pieces.flush()) {
            Ok(()) => {}
            // The peer stopped reading. Its response gives the reason.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            Err(error) => drop(pieces.sender.blocking_send(Err(error))),
        }
    });
    futures::stream::unfold(receiver, |mut receiver| async { receiver.recv().await.map(|piece| (piece, receiver)) })
}

fn copy(from: &mut impl Read, to: &mut Pieces) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        match from.read(&mut piece)? {
            0 => return Ok(()),
            read => to.write_all(&piece[..read])?,
        }
    }
}

fn pack(dir: &Path, to: &mut Pieces) -> io::Result<()> {
    let mut archive = tar::Builder::new(to);
    // Send file contents, because symlink targets exist only on this machine.
    archive.follow_symlinks(true);
    // Send holes as zeros, because peers reject sparse entries.
    archive.sparse(false);
    archive.append_dir_all(".", dir)?;
    archive.finish()
}

/// A blocking writer that passes chunks to the request body.
pub struct Pieces {
    sender: mpsc::Sender<io::Result<Bytes>>,
    piece: Vec<u8>,
}

impl Write for Pieces {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.piece.extend_from_slice(data);
        if self.piece.len() >= PIECE_BYTES {
            self.flush()?;
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::take(&mut self.piece).into();
        self.sender.blocking_send(Ok(piece)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
