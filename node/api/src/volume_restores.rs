//! `GET /v1/volumes/{name}/restore`: a session that gives a volume the contents of an archive, wherever it can be.
//!
//! The volume's machine serves the session. For a new volume, it extracts the archive first and records the volume last,
//! so no task sees it empty. Until then the directory has the deletion mark, and a crash leaves nothing behind.

pub(crate) mod exchange;
pub(crate) mod from;
mod revert;
pub(crate) mod room;

use std::future::pending;
use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use rialto_node_backups::snapshots::{Spared, Undo};
use rialto_node_base::background;
use rialto_node_workers::drills::Turn;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Failed, Frame};
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::Volume;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::snapshots::{REPLACED_HOURS, REPLACED_MAX};
use rialto_protocol::view::{Eligible, RestorePlan};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::io::{AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, copy, duplex, join, sink, split};
use tokio::time::{Instant, sleep, timeout};

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{Options, Segment};
use super::http::forward::{Duplex, encode};
use super::http::principal::Identity;
use super::tasks::session_client::SessionClient;
use super::tasks::sessions::{bridge, require_role, require_upgrade, session_with};
use super::volume_snapshots::failed;
use super::volumes::{find, open_copy_within, reject_if_forwarded, unreachable};

/// How long this peer may take to learn what the client's peer knows, such as a scale-down or the loss of a machine.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);
/// How long a task may take to stop, beyond its own drain and grace periods.
const STOP_MARGIN: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the volume's record may take to become durable.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long input is discarded after the last frame. Closing with unread input could lose that frame.
const LINGER: Duration = Duration::from_secs(5);

/// The query of a restore.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreOptions {
    /// The machine for a volume that is new or whose machine is down, by name or id. The default is the one that
    /// suits the volume's tasks best.
    machine: Option<String>,
}

pub async fn restore(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(RestoreOptions { machine }): Options<RestoreOptions>,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    crate::restore_holds::require_free_volume(&api, &name).await?;
    let permit = api.follower()?;
    let plan = catching_up(&api, identity, || plan(&api, name.clone(), machine.clone())).await?;
    let remote: Box<dyn Duplex> = if plan.peer == api.me {
        let (outer, inner) = duplex(FRAME_BYTES_MAX);
        let volume = destination(&api, &plan).await?;
        background::spawn(serve(api.clone(), plan, volume, inner, true));
        Box::new(outer)
    } else {
        reject_if_forwarded(&api, identity, &name)?;
        open_remote(&api, &plan).await?
    };
    Ok(bridge(&api, identity, permit, request, remote))
}

/// Repeats a failed lookup for a while if the request comes from a peer, which may know more than this one.
pub(crate) async fn catching_up<T, F>(api: &Shared, identity: Identity, look_up: impl Fn() -> F) -> Result<T, Problem>
where
    F: Future<Output = Result<T, Problem>>,
{
    let (began, is_forwarded) = (Instant::now(), matches!(identity, Identity::Peer(_)));
    loop {
        match look_up().await {
            Err(_) if is_forwarded && began.elapsed() < api.handle.exchange_time(CATCH_UP_TIME) => {}
            found => return found,
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn plan(api: &Shared, name: String, machine: Option<String>) -> Result<RestorePlan, Problem> {
    let planned = api.read(move |view| {
        let machine = machine.map(|machine| view.find_machine(&machine, Eligible::Up)).transpose()?;
        Ok::<_, Problem>(view.plan_restore(&name, machine.map(|(peer, _)| peer))?)
    });
    planned.await?
}

async fn open_remote(api: &Shared, plan: &RestorePlan) -> Result<Box<dyn Duplex>, Problem> {
    let machine = &plan.machine;
    if plan.is_older {
        let message = format!("the peer on {machine} is too old for this request");
        return Err(Problem::new(ErrorCode::NotSupported, message).at(machine).hint("use the volume's `copy` route"));
    }
    let path = format!("/v1/volumes/{}/restore?machine={}", encode(&plan.name), plan.peer.hex());
    let hint = "if that machine is lost, repeat the restore once `rialto machine ls` shows it as down";
    session_with(&*api.peers, plan.peer, path, |why| unreachable(machine, why).hint(hint)).await
}

/// The volume of this machine that gets the data, if the caller may write to it.
async fn destination(api: &Shared, plan: &RestorePlan) -> Result<Volume, Problem> {
    let volume = plan.existing.clone().unwrap_or_else(|| {
        let id = VolumeId(*uuid::Uuid::now_v7().as_bytes());
        Volume { id, name: qualify(api.namespace(), &plan.name), made_at: 0, given_up: false }
    });
    let (role, volume) = api.read(move |view| (view.volume_role(&volume), volume)).await?;
    require_role(api, &format!("a service that mounts volume {}", plan.name), role).map(|()| volume)
}

/// The client's side of the session.
struct Client {
    input: ReadHalf<DuplexStream>,
    output: WriteHalf<DuplexStream>,
    /// The ID of the snapshot that keeps the replaced data.
    kept: Option<String>,
    /// Whether a user sends the archive. Such a client reads notes only before it begins.
    is_user: bool,
}

impl Client {
    async fn send(&mut self, frame: Frame) -> Result<(), Problem> {
        let gone = |_| Problem::new(ErrorCode::Unreachable, "the client has disconnected");
        self.output.write_all(&frame.encode()).await.map_err(gone)
    }

    async fn note(&mut self, text: String) -> Result<(), Problem> {
        self.send(Frame::ErrorOutput(format!("{text}\n").into_bytes())).await
    }
}

/// Marks a volume as being written by this peer. No app has a colon in its name, so drills do not wait for this turn.
fn turn_of(api: &Shared, volume: &str) -> Option<Turn> {
    api.context.drills.turn_of(api.namespace(), &format!("restore:{volume}"))
}

/// Waits until this peer no longer writes to a volume. A restore outlives a client that has left, and may still succeed.
pub(crate) async fn until_idle(api: &Shared, volume: &str) -> Result<(), Problem> {
    let waiting = async {
        while turn_of(api, volume).is_none() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let busy = |_| Problem::new(ErrorCode::Busy, format!("another restore still writes to volume {volume}"));
    timeout(RECORD_TIMEOUT, waiting).await.map_err(busy)
}

/// Serves a restore. Returns the ID of the snapshot that keeps the replaced data.
async fn serve(api: Shared, plan: RestorePlan, volume: Volume, stream: DuplexStream, is_user: bool) -> Option<String> {
    let (input, output) = split(stream);
    let mut client = Client { input, output, kept: None, is_user };
    let turn = turn_of(&api, &plan.name);
    let restored = match plan.existing {
        Some(_) => replace(&api, &plan, &volume, &mut client).await,
        None => create(&api, &plan, &volume, &mut client).await,
    };
    drop(turn);

    let last = match restored.map_err(Problem::into_body) {
        Ok(()) => Frame::Ended(0),
        Err(body) => {
            let hint = body.hint.map(|hint| format!("; {hint}")).unwrap_or_default();
            Frame::Failed(Failed { code: body.code, message: body.message + &hint })
        }
    };
    let end = async {
        client.output.write_all(&last.encode()).await?;
        client.output.shutdown().await?;
        copy(&mut client.input, &mut sink()).await
    };
    // A failure only means that the client has disconnected.
    let _ = timeout(LINGER, end).await;
    client.kept
}

/// Replaces the contents of an existing volume.
async fn replace(api: &Shared, plan: &RestorePlan, volume: &Volume, client: &mut Client) -> Result<(), Problem> {
    wait_until_unused(api, volume.id, client).await?;
    renew_process(api, volume).await?;
    let room = room::left_under_limit(api).await?;
    let at = find(api, &volume.id.hex(), None).await?;
    let mut session = open_copy_within(api, &at, room).await?;

    let mut undo = prepare_undo(api, plan, volume, room, client).await?;
    if let Some(undo) = undo.as_ref().filter(|_| client.is_user) {
        client.note(undo_advice(api, plan, &undo.snapshot.id)).await?;
    }

    // Even if the present data cannot stay, a full block volume needs a snapshot until the restore has ended.
    let is_temporary = undo.is_none();
    if is_temporary
        && let Some(snapshots) = &api.snapshots
        && snapshots.can_revert(volume.id)
    {
        undo = snapshots.prepare_undo_sparing(volume, None, false, spared(plan)).await.unwrap_or_default();
    }
    if let Some(undo) = &mut undo
        && let Some(snapshot) = undo.allow_vacating().await
        && let Ok(overwriting) = api.containers.overwrite_volume(volume, snapshot)
    {
        session = overwriting;
    }

    let extracted = extract(session, plan, client).await;
    if let Some(undo) = undo {
        // A broken session or disk leaves it open whether the data was replaced.
        let is_refusal = |problem: &Problem| {
            matches!(problem.body().code, ErrorCode::Invalid | ErrorCode::Conflict | ErrorCode::Denied)
        };
        undo.finish(is_temporary || extracted.as_ref().is_err_and(is_refusal)).await;
    }
    extracted?;
    record(api, plan, volume.id).await
}

/// The process of a block volume outlives an upgrade, and only a current one can restore a full volume.
async fn renew_process(api: &Shared, volume: &Volume) -> Result<(), Problem> {
    let Some(snapshots) = &api.snapshots else { return Ok(()) };
    snapshots.renew(volume.id).await.map_err(|error| failed("open the volume", &error))
}

fn spared(plan: &RestorePlan) -> Spared<'_> {
    Spared { sources: &plan.sources, older: plan.older_snapshots.as_ref() }
}

/// Says how to get the data back that a restore has replaced.
fn undo_advice(api: &Shared, plan: &RestorePlan, snapshot: &str) -> String {
    format!(
        "the data that this restore replaces stays for {REPLACED_HOURS} hours; `{} volume restore {} --from {snapshot}` \
         brings it back",
        cli_for(api.namespace()),
        plan.name,
    )
}

/// Arranges for the present data to stay, or warns the client that it will be lost.
async fn prepare_undo(
    api: &Shared,
    plan: &RestorePlan,
    volume: &Volume,
    room: Option<u64>,
    client: &mut Client,
) -> Result<Option<Undo>, Problem> {
    let Some(snapshots) = &api.snapshots else { return Ok(None) };
    let prepared = snapshots.prepare_undo_sparing(volume, room, plan.keeps_empty, spared(plan)).await;
    match &prepared {
        Ok(undo) => client.kept = undo.as_ref().map(|undo| undo.snapshot.id.clone()),
        Err(error) if plan.must_keep => return Err(failed("keep the present data for an undo", error)),
        Err(error) => {
            client
                .note(format!("warning: this restore cannot be undone, because the present data cannot stay: {error}"))
                .await?;
        }
    }

    let undo = prepared.unwrap_or_default();
    for snapshot in undo.as_ref().map(Undo::discarded).unwrap_or_default() {
        let note = format!(
            "this restore discards snapshot {} of {}, because a volume keeps the data of {REPLACED_MAX} restores",
            snapshot.id,
            rfc3339(snapshot.taken_at)
        );
        client.note(note).await?;
    }
    Ok(undo)
}

/// Waits for the tasks that are stopping. Fails if a task keeps using the volume.
async fn wait_until_unused(api: &Shared, id: VolumeId, client: &mut Client) -> Result<(), Problem> {
    let (began, mut announced) = (Instant::now(), None);
    while let Some(user) = api.read(move |view| view.restore_blocker(&id)).await? {
        let task = user.task;
        match user.stop_ms.map(|ms| Duration::from_millis(ms).saturating_add(STOP_MARGIN)) {
            None if began.elapsed() > api.handle.exchange_time(CATCH_UP_TIME) => {
                let message = format!("the volume is in use by {task}; scale its service to 0 first");
                return Err(Problem::new(ErrorCode::Conflict, message));
            }
            Some(limit) if began.elapsed() > limit => {
                let message = format!("{task} still uses the volume after {} s; see `rialto ps`", limit.as_secs());
                return Err(Problem::new(ErrorCode::TimedOut, message));
            }
            Some(_) if announced.as_ref() != Some(&task) => {
                client.note(format!("waiting for {task} to stop")).await?;
                announced = Some(task);
            }
            _ => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Creates a volume with its contents.
async fn create(api: &Shared, plan: &RestorePlan, volume: &Volume, client: &mut Client) -> Result<(), Problem> {
    let broken = |error: io::Error| Problem::new(ErrorCode::Internal, format!("cannot create the volume: {error}"));
    let extracted = async {
        api.containers.stage_volume(volume).await.map_err(broken)?;
        let room = room::left_under_limit(api).await?;
        let session = api.containers.copy_volume_within(volume, None, room).await.map_err(broken)?;
        extract(session, plan, client).await
    };
    let (result, is_in_doubt) = match extracted.await {
        Ok(()) => {
            let recorded = record(api, plan, volume.id).await;
            let code = recorded.as_ref().err().map(|problem| problem.body().code);
            (recorded, matches!(code, Some(ErrorCode::Busy | ErrorCode::TimedOut)))
        }
        failed => (failed, false),
    };
    // If the mark stays, the next start deletes the directory or the mark, depending on the ledger.
    let cleaned = match result {
        Ok(()) => api.containers.mark_volume(volume.id, false).await,
        Err(_) if is_in_doubt => Ok(()),
        Err(_) => api.containers.remove_volume(volume.id).await,
    };
    if let Err(error) = cleaned {
        tracing::warn!(%error, "cannot clean up after a restore");
    }
    result
}

/// Asks the client for the archive, and passes it to the process that extracts it.
async fn extract(session: Box<dyn Duplex>, plan: &RestorePlan, client: &mut Client) -> Result<(), Problem> {
    for warning in &plan.warnings {
        client.note(format!("warning: {warning}")).await?;
    }
    client.send(Frame::Output(plan.machine.clone().into_bytes())).await?;
    let (from, mut to) = split(session);
    let mut outcome = SessionClient::new(Box::new(join(from, sink())));
    let feed = async {
        // The outcome explains a failure.
        let _ = copy(&mut client.input, &mut to).await;
        let _ = to.shutdown().await;
        pending::<Result<Frame, Problem>>().await
    };
    let last = tokio::select! {
        last = outcome.receive() => last,
        never = feed => never,
    };
    match last? {
        Frame::Ended(_) => Ok(()),
        _ => Err(Problem::invalid("a restore session must write the path /")),
    }
}

async fn record(api: &Shared, plan: &RestorePlan, id: VolumeId) -> Result<(), Problem> {
    let request = ClientRequest::VolumeRestored { scope: api.caller.scope.clone(), name: plan.name.clone(), id };
    let late =
        |_| Problem::new(ErrorCode::TimedOut, "the data is restored, but the machine cannot write to its ledger");
    timeout(RECORD_TIMEOUT, api.handle.submit(request)).await.map_err(late)??;
    Ok(())
}
