//! Snapshot endpoints. Any peer lists snapshots; the volume's machine takes, reads and deletes them.

mod superseded;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use rialto_node_backups::snapshots::{Progress, Snapshots};
use rialto_node_base::background;
use rialto_node_base::pool::Permit;
use rialto_protocol::api::{Envelope, ErrorCode, SnapshotList, TransferLine};
use rialto_protocol::model::namespace::{cli_for, unqualify};
use rialto_protocol::model::snapshots::Origin;
use rialto_protocol::view::SnapshotAt;
use rialto_protocol::view::explain::VolumeAt;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::io::InspectReader;

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{NoOptions, Options, Segment, Segments};
use super::http::forward::{Duplex, encode};
use super::http::ndjson::{LINES_MAX, Lines, stream_of};
use super::http::principal::Identity;
use super::restore_holds::refuse_if;
use super::tasks::sessions::{bridge, require_role, require_upgrade, session_with};
use super::volume_restores::catching_up;
use super::volumes::{find, reject_if_forwarded, send_bare, unreachable};

/// The interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How long a forwarded deletion may take, and how long the volume's machine waits for the space to be freed.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(25);
const DELETE_TIMEOUT: Duration = Duration::from_secs(15);

pub async fn list(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<SnapshotList>>, Problem> {
    api.answer(move |view| Ok(view.snapshot_list(&name)?)).await
}

/// Takes a snapshot, and streams the progress. It is abandoned if the client leaves.
pub async fn take(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let (at, permit) = (find(&api, &name, None).await?, api.follower()?);
    if at.owner != api.me {
        require_remote(&api, identity, &at).await?;
        let path = format!("/v1/volumes/{}/snapshots", encode(&name));
        return send_bare(&api, at.owner, &at.machine, Method::POST, path).await;
    }
    let (volume, action) = (at.volume.clone(), format!("take a snapshot of volume {}", unqualify(&at.volume.name).1));
    let (obstacle, room) = api.read(move |view| (view.snapshot_obstacle(&volume), view.disk_room())).await?;
    if let Some(obstacle) = obstacle {
        return Err(Problem::new(ErrorCode::Conflict, format!("cannot {action}: {obstacle}")));
    }
    let snapshots = snapshots(&api)?.clone();
    Ok(stream_progress(api, permit, move |progress, _| async move {
        let taken = snapshots.take(&at.volume, Origin::Request, room, progress).await;
        Ok(TransferLine::Snapshot(SnapshotAt::new(at, taken.map_err(|error| failed(&action, &error))?).row()))
    }))
}

pub async fn delete(
    api: Shared,
    identity: Identity,
    Segments(name, id): Segments,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let found = catching_up(&api, identity, || find_snapshot(&api, &id, Some(&name))).await?;
    let at = &found.at;

    let held = found.clone();
    refuse_if(&api, move |view| view.snapshot_hold(held.at.volume.id, &held.snapshot)).await?;

    if at.owner != api.me {
        require_remote(&api, identity, at).await?;
        let request = Request::delete(path_of(&found)).body(Body::empty());
        let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
        let response = api.peers.call_within(FORWARD_TIMEOUT, at.owner, request).await;
        return response.map_err(|error| unreachable(&at.machine, error));
    }
    let (snapshots, volume, action) = (snapshots(&api)?.clone(), at.volume.id, format!("delete snapshot {id}"));
    // The deletion goes on if it takes longer, or if the client leaves.
    let is_copy = found.is_superseded_copy;
    let deleting = background::spawn(async move {
        match snapshots.copies().filter(|_| is_copy) {
            Some(copies) => copies.delete_superseded(volume, &id).await,
            None => snapshots.delete(volume, &id).await,
        }
    });
    if let Ok(Ok(Err(error))) = tokio::time::timeout(DELETE_TIMEOUT, deleting).await {
        return Err(failed(&action, &error));
    }
    Ok(api.answer_with(found.row()).await?.into_response())
}

/// Upgrades the connection to a session that reads a snapshot as an archive.
pub async fn copy(
    api: Shared,
    identity: Identity,
    Segments(name, id): Segments,
    _: Options<NoOptions>,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let permit = api.follower()?;
    let found = catching_up(&api, identity, || find_snapshot(&api, &id, Some(&name))).await?;
    if found.at.owner != api.me {
        reject_if_forwarded(&api, identity, &name)?;
    }
    let remote = open_snapshot(&api, &found).await?;
    Ok(bridge(&api, identity, permit, request, remote))
}

/// Finds a snapshot of the volume with this name or ID, or else of any volume in the namespace.
pub(crate) async fn find_snapshot(api: &Shared, id: &str, volume: Option<&str>) -> Result<SnapshotAt, Problem> {
    let (wanted, name) = (id.to_owned(), volume.map(str::to_owned));
    let mut found = api.read(move |view| view.find_snapshots(&wanted, name.as_deref())).await?;
    if found.len() > 1 {
        let message = format!("several volumes have a snapshot {id}");
        return Err(Problem::new(ErrorCode::Conflict, message).hint("select one with --from-volume"));
    }
    found.pop().ok_or_else(|| {
        let hint = format!("list a volume's snapshots with `{} snapshot ls NAME`", cli_for(api.namespace()));
        Problem::not_found(format!("snapshot {}", id.escape_default())).at("snapshot").hint(hint)
    })
}

/// Opens a session that reads a snapshot on any machine. The snapshot stays until the session ends.
pub(crate) async fn open_snapshot(api: &Shared, found: &SnapshotAt) -> Result<Box<dyn Duplex>, Problem> {
    let (at, id) = (&found.at, &found.snapshot.id);
    if at.owner != api.me {
        require_reachable(at)?;
        return session_with(&*api.peers, at.owner, path_of(found), |why| unreachable(&at.machine, why)).await;
    }
    let (volume, subject) =
        (at.volume.clone(), format!("a service that mounts volume {}", unqualify(&at.volume.name).1));
    require_role(api, &subject, api.read(move |view| view.volume_role(&volume)).await?)?;
    let unreadable = |error: io::Error| failed(&format!("read snapshot {id}"), &error);
    if found.is_superseded_copy {
        return superseded::open(snapshots(api)?, at.volume.id, id).map_err(unreadable);
    }
    let open = snapshots(api)?.open(at.volume.id, id).await.map_err(unreadable)?;
    let session = api.containers.copy_snapshot(open.root()).map_err(unreadable)?;
    let keeps_open = move |_: &[u8]| {
        let _open = &open;
    };
    Ok(Box::new(InspectReader::new(session, keeps_open)))
}

fn path_of(found: &SnapshotAt) -> String {
    format!("/v1/volumes/{}/snapshots/{}", found.at.volume.id.hex(), found.snapshot.id)
}

pub(crate) fn snapshots(api: &Shared) -> Result<&Snapshots, Problem> {
    let none = || Problem::new(ErrorCode::NotSupported, format!("{} does not run containers", api.machine));
    api.snapshots.as_ref().ok_or_else(none)
}

fn require_reachable(at: &VolumeAt) -> Result<(), Problem> {
    let message = format!("volume {} is on {}, which is down", unqualify(&at.volume.name).1, at.machine);
    if at.reachable { Ok(()) } else { Err(Problem::unreachable(&at.machine, message)) }
}

/// Checks that a request can be forwarded to a volume's machine.
async fn require_remote(api: &Shared, identity: Identity, at: &VolumeAt) -> Result<(), Problem> {
    reject_if_forwarded(api, identity, unqualify(&at.volume.name).1)?;
    require_reachable(at)?;
    let owner = at.owner;
    if api.read(move |view| view.has_snapshots(&owner)).await? {
        return Ok(());
    }
    let message = format!("the peer on {} is too old for snapshots", at.machine);
    Err(Problem::new(ErrorCode::NotSupported, message).at(&at.machine).hint("upgrade it first"))
}

pub(crate) fn failed(action: &str, error: &io::Error) -> Problem {
    use io::ErrorKind::{NotFound, QuotaExceeded, ResourceBusy, StorageFull, TimedOut, Unsupported, WouldBlock};
    let code = match error.kind() {
        NotFound => ErrorCode::NotFound,
        QuotaExceeded | StorageFull => ErrorCode::Denied,
        ResourceBusy | WouldBlock | Unsupported => ErrorCode::Conflict,
        TimedOut => ErrorCode::TimedOut,
        _ => ErrorCode::Internal,
    };
    Problem::new(code, format!("cannot {action}: {error}"))
}

/// Sends a line to the user of a streaming request.
pub(crate) type Note = Arc<dyn Fn(TransferLine) + Send + Sync>;

/// Runs `work`, and responds with its notes, its progress and its last line. The work is dropped if the client leaves.
pub(crate) fn stream_progress<F>(api: Shared, permit: Permit, work: impl FnOnce(Arc<Progress>, Note) -> F) -> Response
where
    F: Future<Output = Result<TransferLine, Problem>> + Send + 'static,
{
    let ((lines, body), (sender, mut notes)) = (Lines::open(), mpsc::channel(LINES_MAX));
    let progress = Arc::new(Progress::default());
    // A client that does not read misses the notes beyond the queue's length.
    let work = work(progress.clone(), Arc::new(move |note| drop(sender.try_send(note))));
    background::spawn(async move {
        let (_permit, mut work, mut ticks, mut sent) = (permit, pin!(work), interval(PROGRESS_INTERVAL), (0, 0));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let report = async {
            loop {
                let line = tokio::select! {
                    Some(note) = notes.recv() => note,
                    _ = ticks.tick() => match progress.read() {
                        now if now == sent => continue,
                        (done, total) => {
                            sent = (done, total);
                            TransferLine::Progress { done, total }
                        }
                    },
                };
                if !lines.send(&line).await {
                    return;
                }
            }
        };
        let last = tokio::select! {
            last = &mut work => last,
            () = report => return,
            () = lines.closed() => return,
            () = api.closing.cancelled() => Err(Problem::going_down()),
        };
        while let Ok(note) = notes.try_recv() {
            lines.send(&note).await;
        }
        lines.send(&last.unwrap_or_else(|problem| TransferLine::Failed(problem.into_body()))).await;
    });
    stream_of(body)
}
