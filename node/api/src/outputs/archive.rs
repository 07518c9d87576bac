//! `GET /v1/output-archives/{claim}`: streams the output directory of one attempt as a tar archive.
//!
//! A task has written the directory, so the walk moves by descriptors, follows no symlink and opens only regular files.
//! After an error the response breaks off, and no client takes it for a whole archive.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::descriptor::{open_dir, path_of};
use rialto_node_task::outputs::{Output, Outputs};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::view::Eligible;
use schemars::JsonSchema;
use serde::Deserialize;
use tar::{Builder, EntryType, Header};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment};
use crate::http::forward::{self, CallError};
use crate::http::principal::Identity;
use crate::tasks::sessions::require_role;
use crate::volumes::unreachable;

/// The maximum directory depth. Each level keeps a descriptor open.
const DEPTH_MAX: usize = 64;
const CHUNK_BYTES: usize = 256 << 10;
/// The number of chunks that are queued for a slow client.
const CHUNKS_MAX: usize = 4;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ArchiveOptions {
    /// The machine that has the output, by name or id. The default is this one.
    machine: Option<String>,
}

pub async fn read(
    api: Shared,
    identity: Identity,
    Segment(claim): Segment,
    Options(ArchiveOptions { machine }): Options<ArchiveOptions>,
) -> Result<Response, Problem> {
    let claim = ClaimId::from_hex(&claim).ok_or_else(|| Problem::invalid("invalid ID of an attempt").at("claim"))?;
    let asked = machine.unwrap_or_else(|| api.me.hex());
    let (peer, row) = api.read(move |view| view.find_machine(&asked, Eligible::Any)).await??;
    if peer == api.me {
        return read_here(&api, claim).await;
    }

    identity.require_client()?;
    match forward::get(&*api.peers, peer, format!("/v1/output-archives/{}", claim.hex())).await {
        Ok(response) => Ok(response),
        Err(CallError::Refused(problem)) => Err(problem),
        Err(error) => Err(unreachable(&row.name, error)),
    }
}

async fn read_here(api: &Shared, claim: ClaimId) -> Result<Response, Problem> {
    let permit = api.follower()?;
    let incarnation = api.read(|view| view.incarnation_of(view.current_namespace())).await?;
    let output = Outputs::at(&api.here.data).of(api.namespace(), claim);
    let missing = || Problem::new(ErrorCode::NotFound, format!("{} does not have this output", api.machine));
    let label = output.label().filter(|label| label.incarnation == incarnation).ok_or_else(missing)?;
    require_role(api, &label.task.to_string(), label.role)?;

    let (send, chunks) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_MAX);
    spawn_blocking(move || {
        let _permit = permit;
        if let Err(error) = pack(&output, Chunks(send.clone())) {
            tracing::warn!(%claim, %error, "cannot send an output directory");
            let _ = send.blocking_send(Err(error));
        } else {
            output.note_fetch();
        }
    });
    let body = Body::from_stream(ReceiverStream::new(chunks));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

fn pack(output: &Output, to: impl Write) -> io::Result<()> {
    let mut archive = Builder::new(BufWriter::with_capacity(CHUNK_BYTES, to));
    add_entries(&mut archive, &open_dir(&output.data())?, Path::new(""))?;

    // A deletion removes the label first, and may have taken files that the walk never saw.
    if output.label().is_none() {
        return Err(io::Error::other("it was deleted meanwhile"));
    }
    archive.into_inner()?.flush()
}

/// Adds what is in `dir` below the name `at`, with each directory before its entries.
fn add_entries<W: Write>(archive: &mut Builder<W>, dir: &File, at: &Path) -> io::Result<()> {
    if at.components().count() > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    let names = fs::read_dir(path_of(dir))?.map(|entry| entry.map(|entry| entry.file_name()));

    for name in names {
        let name: OsString = name?;
        let from = path_of(dir).join(&name);
        let path = at.join(&name);
        // With these flags, opening a device or a pipe has no effect.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let handle = File::from(open(from.as_path(), flags, Mode::empty())?);
        let found = handle.metadata()?;

        let mut header = Header::new_gnu();
        header.set_mode(found.mode() & 0o777);
        header.set_mtime(u64::try_from(found.mtime()).unwrap_or(0));
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        if found.is_dir() {
            header.set_entry_type(EntryType::Directory);
            archive.append_data(&mut header, &path, io::empty())?;
            add_entries(archive, &handle, &path)?;
        } else if found.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            archive.append_link(&mut header, &path, fs::read_link(&from)?)?;
        } else if found.is_file() {
            header.set_entry_type(EntryType::Regular);
            header.set_size(found.len());
            // Write exactly the size in the header, even if the file changes meanwhile.
            let content = File::open(path_of(&handle))?.chain(io::repeat(0)).take(found.len());
            archive.append_data(&mut header, &path, content)?;
        }
    }
    Ok(())
}

/// Passes what a thread writes to the response.
struct Chunks(mpsc::Sender<io::Result<Bytes>>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_are_not_followed_and_pipes_are_left_out() {
        let around = tempfile::tempdir().unwrap();
        let out = around.path().join("out");
        fs::create_dir_all(out.join("plots")).unwrap();
        fs::write(out.join("plots/loss"), "0.5").unwrap();
        fs::write(around.path().join("private"), "key").unwrap();
        symlink(around.path(), out.join("link")).unwrap();
        nix::unistd::mkfifo(out.join("pipe").as_path(), Mode::S_IRWXU).unwrap();

        let mut archive = Builder::new(Vec::new());
        add_entries(&mut archive, &open_dir(&out).unwrap(), Path::new("")).unwrap();
        let bytes = archive.into_inner().unwrap();

        let mut sizes = BTreeMap::new();
        for entry in tar::Archive::new(bytes.as_slice()).entries().unwrap() {
            let entry = entry.unwrap();
            sizes.insert(entry.path().unwrap().display().to_string(), entry.size());
        }
        let expected = [("link", 0), ("plots", 0), ("plots/loss", 3)].map(|(path, size)| (path.to_string(), size));
        assert_eq!(sizes, BTreeMap::from(expected));
    }
}
