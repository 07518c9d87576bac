//! `POST /v1/volumes/{name}/restore`: gives a volume the contents of a snapshot or a backup.
//!
//! The restored volume's machine takes the place of the client: it reads the archive from the source, and passes it to
//! the same session that an upload would use.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::response::Response;
use rialto_node_backups::snapshots::Progress;
use rialto_node_base::background;
use rialto_node_workers::volume_backups::read::{self, Purpose};
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame, Open};
use rialto_protocol::api::{ErrorCode, RestoreBody, TransferLine};
use rialto_protocol::model::access::Role;
use rialto_protocol::model::snapshots::is_snapshot_id;
use rialto_protocol::view::{RestorePlan, SnapshotAt};
use tokio::io::duplex;

use super::revert::Outcome;
use super::{catching_up, destination, plan, revert, serve, undo_advice};
use crate::Shared;
use crate::app_backups::drill::is_volume_of_copy;
use crate::http::authorize::admit_to;
use crate::http::error::Problem;
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::http::forward::{Duplex, encode};
use crate::http::principal::Identity;
use crate::tasks::session_client::SessionClient;
use crate::volume_backups::{Place, open_backup, open_for_drill};
use crate::volume_snapshots::{find_snapshot, open_snapshot, stream_progress};
use crate::volumes::{reject_if_forwarded, send_json};

/// The bytes that are held back until the source has confirmed its archive. They include the archive's end marker,
/// which completes the restore.
const TAIL_BYTES: usize = 32 << 10;

/// What a restore reads.
enum Source {
    Snapshot(SnapshotAt),
    /// A volume's name, the ID of one of its backups, and their place unless it is the usual one.
    Backup(String, String, Option<Place>),
    /// The same at the usual place, for the copy of a drill.
    DrilledBackup(String, String),
}

pub async fn restore(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
    Json(body): Json<RestoreBody>,
) -> Result<Response, Problem> {
    let asked = (name.clone(), body.from.clone());
    let is_step = body.reports_kept && api.read(move |view| view.is_read_by_restore(&asked.0, &asked.1)).await?;
    if !is_step {
        crate::restore_holds::require_free_volume(&api, &name).await?;
    }

    let there = match &body.from_namespace {
        Some(namespace) => {
            let caller = admit_to(&api.validity, &api.caller, namespace, Role::Deployer).await?;
            Shared::new(api.api.clone(), Arc::new(caller))
        }
        None => api.clone(),
    };
    let permit = api.follower()?;
    let mut plan = catching_up(&api, identity, || plan(&api, name.clone(), body.machine.clone())).await?;
    plan.keeps_empty = body.reports_kept;
    plan.must_keep = body.must_keep;
    let source = match is_snapshot_id(&body.from) {
        true => {
            let find = || find_snapshot(&there, &body.from, body.from_volume.as_deref());
            Source::Snapshot(catching_up(&api, identity, find).await?)
        }
        false if body.from_target.is_none() && is_volume_of_copy(&api, &plan.name).await? => {
            Source::DrilledBackup(body.from_volume.clone().unwrap_or_else(|| plan.name.clone()), body.from.clone())
        }
        false => Source::Backup(
            body.from_volume.clone().unwrap_or_else(|| plan.name.clone()),
            body.from.clone(),
            body.from_target.clone(),
        ),
    };
    if let Source::Snapshot(found) = &source {
        plan.sources.push(found.snapshot.id.clone());
    }
    if plan.peer != api.me {
        reject_if_forwarded(&api, identity, &name)?;
        if plan.is_older {
            let message = format!("the peer on {} is too old to restore from a snapshot or a backup", plan.machine);
            return Err(Problem::new(ErrorCode::NotSupported, message).at(&plan.machine).hint("upgrade it first"));
        }
        let (mut body, path) = (body, format!("/v1/volumes/{}/restore", encode(&plan.name)));
        body.machine = Some(plan.peer.hex());
        return send_json(&api, plan.peer, &plan.machine, path, &body).await;
    }
    Ok(stream_progress(api.clone(), permit, move |progress, send| async move {
        let note = |text: String| send(TransferLine::Note(text));
        let in_place = match &source {
            Source::Snapshot(found) if revert::is_possible(&api, &plan, found) => {
                revert::revert(&api, &plan, found, &note).await?
            }
            _ => Outcome::Unsupported,
        };
        let kept = match in_place {
            Outcome::Reverted { kept } => kept,
            Outcome::Unsupported => {
                restore_from(&api, &plan, open(&there, &source, &progress, &note), &progress, &note).await?
            }
        };
        match kept {
            Some(snapshot) if body.reports_kept => send(TransferLine::Kept(snapshot)),
            Some(snapshot) => note(undo_advice(&api, &plan, &snapshot)),
            None => {}
        }
        Ok(TransferLine::Restored { machine: plan.machine })
    }))
}

/// Opens a session that reads the source. `api` acts in the source's namespace.
async fn open(
    api: &Shared,
    source: &Source,
    progress: &Progress,
    note: impl Fn(String),
) -> Result<Box<dyn Duplex>, Problem> {
    match source {
        Source::Snapshot(found) => {
            let row = found.row();
            note(format!("reading snapshot {} of volume {}, taken at {}", row.id, row.volume, row.taken_at));
            progress.expect(found.content_bytes);
            open_snapshot(api, found).await
        }
        Source::Backup(volume, id, place) => {
            let name = volume.clone();
            let last = api.read(move |view| view.backup_source(&name)?.last).await?;
            progress.expect(last.map_or(0, |(_, bytes)| bytes));
            open_backup(api, volume, id, place.as_ref()).await
        }
        Source::DrilledBackup(volume, id) => {
            read::open_backup(open_for_drill(api, volume, Purpose::Restore).await?, id).await
        }
    }
}

/// Restores the volume of `plan` on this machine. `source` is a session that reads the path `/` as an archive. The
/// volume changes only if that session ends well. Returns the ID of the snapshot that keeps the replaced data.
pub(crate) async fn restore_from(
    api: &Shared,
    plan: &RestorePlan,
    source: impl Future<Output = Result<Box<dyn Duplex>, Problem>>,
    progress: &Progress,
    note: impl FnMut(String),
) -> Result<Option<String>, Problem> {
    let volume = destination(api, plan).await?;
    let source = SessionClient::new(source.await?);
    let (outer, inner) = duplex(FRAME_BYTES_MAX);
    let serving = background::spawn(serve(api.clone(), plan.clone(), volume, inner, false));
    let relayed = relay(source, SessionClient::new(Box::new(outer)), progress, note).await;
    // A failed restore of a new volume removes its directory before it ends.
    let kept = serving.await.ok().flatten();
    relayed.map(|()| kept)
}

async fn relay(
    mut source: SessionClient,
    mut target: SessionClient,
    progress: &Progress,
    mut note: impl FnMut(String),
) -> Result<(), Problem> {
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim_end().to_owned();
    source.send(&Frame::Open(Open::Read { path: "/".into() })).await?;
    // Any other frame says that the target is ready.
    while let Frame::ErrorOutput(bytes) = target.receive().await? {
        note(text(bytes));
    }
    target.send(&Frame::Open(Open::Write { path: "/".into(), kept: true })).await?;
    let (mut tail, mut tail_bytes) = (VecDeque::<Vec<u8>>::new(), 0);
    loop {
        match source.receive().await? {
            Frame::Output(bytes) if !bytes.is_empty() => {
                progress.add(bytes.len() as u64);
                tail_bytes += bytes.len();
                tail.push_back(bytes);
            }
            Frame::ErrorOutput(bytes) => note(text(bytes)),
            Frame::Ended(0) => break,
            Frame::Ended(code) => {
                return Err(Problem::new(ErrorCode::Internal, format!("reading the source failed with code {code}")));
            }
            _ => {}
        }
        while tail.front().is_some_and(|first| tail_bytes - first.len() >= TAIL_BYTES) {
            let first = tail.pop_front().unwrap_or_default();
            tail_bytes -= first.len();
            target.send(&Frame::Input(first)).await?;
        }
    }
    for frame in tail.into_iter().map(Frame::Input).chain([Frame::InputEnd]) {
        target.send(&frame).await?;
    }
    target.receive().await.map(drop)
}

#[cfg(test)]
mod tests {
    use rialto_protocol::api::session::Failed;
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// Relays three frames of an archive, after which the source ends with `last`. Returns the result, and the number of
    /// those frames that the target got.
    async fn relayed(last: Frame) -> (Result<(), Problem>, usize) {
        let [(source, mut sender), (target, mut receiver)] = [(); 2].map(|()| duplex(1 << 20));
        for frame in [(); 3].map(|()| Frame::Output(vec![0; TAIL_BYTES])).into_iter().chain([last]) {
            sender.write_all(&frame.encode()).await.unwrap();
        }
        for frame in [Frame::Output(b"m1".to_vec()), Frame::Ended(0)] {
            receiver.write_all(&frame.encode()).await.unwrap();
        }
        let [source, target] = [source, target].map(|stream| SessionClient::new(Box::new(stream)));
        let result = relay(source, target, &Progress::default(), |_| ()).await;
        let (mut receiver, mut count) = (SessionClient::new(Box::new(receiver)), 0);
        while let Ok(frame) = receiver.receive().await {
            count += usize::from(matches!(frame, Frame::Input(_)));
        }
        (result, count)
    }

    #[tokio::test]
    async fn the_end_of_an_archive_waits_for_the_success_of_its_source() {
        assert_eq!(relayed(Frame::Ended(0)).await, (Ok(()), 3));
        for last in [Frame::Ended(1), Frame::Failed(Failed { code: ErrorCode::Internal, message: "damaged".into() })] {
            assert!(matches!(relayed(last).await, (Err(_), 2)));
        }
    }
}
