//! Container sessions: exec, copy and attach.
//!
//! The request upgrades the connection. It then carries [`rialto_protocol::api::session`] frames between the client and a
//! process on the task's machine, over the mesh if that machine is remote.

use std::io;
use std::path::PathBuf;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rialto_node_base::background;
use rialto_node_base::pool::Permit;
use rialto_node_executor::Usage;
use rialto_node_network::namespace::Namespace;
use rialto_protocol::api::session::UPGRADE;
use rialto_protocol::api::{ErrorCode, SLEEPING};
use rialto_protocol::base::ids::{ClaimId, PeerId, VolumeId};
use rialto_protocol::model::Volume;
use rialto_protocol::model::access::Role;
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::{ClaimAt, LookupError, TaskFilter};

use super::progress::has_ended;
use super::session_relay::relay;
use crate::Shared;
use crate::audit::streams::watch_session;
use crate::http::error::Problem;
use crate::http::extract::Segment;
use crate::http::forward::{Duplex, Peers, error_response};
use crate::http::principal::Identity;

/// The API's interface to the containers and volumes on this machine.
pub trait Containers: Send + Sync + 'static {
    /// Connects to a process that serves one exec or copy session in a container.
    fn enter(&self, claim: ClaimId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>>;
    /// Like [`Containers::enter`]. If `revoked` completes, no process of the session outlives it. By default, `revoked`
    /// is ignored.
    #[doc(hidden)]
    fn enter_revocable(
        &self,
        claim: ClaimId,
        _revoked: BoxFuture<'static, ()>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        self.enter(claim)
    }
    /// Connects to the standard streams of the container's main process.
    fn attach(&self, claim: ClaimId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>>;
    /// Opens the network namespace of a running task.
    #[doc(hidden)]
    fn network(&self, _claim: ClaimId) -> io::Result<Namespace> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Connects to a process that serves one copy to or from a local volume. `user` is the task that uses the volume.
    fn copy_volume(&self, volume: &Volume, user: Option<String>) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>>;
    /// Like [`Containers::copy_volume`]. A restore fails if it would grow the volume by more than `room` bytes. By
    /// default, `room` is ignored.
    #[doc(hidden)]
    fn copy_volume_within(
        &self,
        volume: &Volume,
        user: Option<String>,
        _room: Option<u64>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        self.copy_volume(volume, user)
    }
    /// Connects to a process that serves the restore of a mounted block volume. It may delete the present data to make
    /// room, because the snapshot with this number has that data.
    #[doc(hidden)]
    fn overwrite_volume(&self, _volume: &Volume, _snapshot: u64) -> io::Result<Box<dyn Duplex>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Connects to a process that serves one read of the open snapshot in the directory `root`.
    #[doc(hidden)]
    fn copy_snapshot(&self, _root: &std::path::Path) -> io::Result<Box<dyn Duplex>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Creates the directory of a volume that has no record yet. It has the deletion mark from the start, so that it is
    /// not mistaken for a volume that the ledger has lost.
    #[doc(hidden)]
    fn stage_volume(&self, _volume: &Volume) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
    /// Durably sets or clears the mark that a volume is about to be deleted.
    fn mark_volume(&self, id: VolumeId, leaving: bool) -> BoxFuture<'_, io::Result<()>>;
    /// Deletes the data of a removed volume. Deletion continues if the future is dropped.
    fn remove_volume(&self, id: VolumeId) -> BoxFuture<'_, io::Result<()>>;
    /// Returns a volume's size in bytes, its number of files and its path.
    fn measure_volume(&self, id: VolumeId) -> BoxFuture<'_, io::Result<(u64, u64, PathBuf)>>;
    /// Returns the resource usage of the running tasks on this machine.
    fn usage(&self) -> BoxFuture<'_, Vec<Usage>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Exec,
    Copy,
    Attach,
}

impl Kind {
    fn path_segment(self) -> &'static str {
        match self {
            Kind::Exec => "exec",
            Kind::Copy => "copy",
            Kind::Attach => "attach",
        }
    }
}

pub async fn exec(api: Shared, identity: Identity, task: Segment, request: Request) -> Result<Response, Problem> {
    open(&api, identity, task.0, Kind::Exec, request).await
}

pub async fn copy(api: Shared, identity: Identity, task: Segment, request: Request) -> Result<Response, Problem> {
    open(&api, identity, task.0, Kind::Copy, request).await
}

pub async fn attach(api: Shared, identity: Identity, task: Segment, request: Request) -> Result<Response, Problem> {
    open(&api, identity, task.0, Kind::Attach, request).await
}

async fn open(
    api: &Shared,
    identity: Identity,
    name: String,
    kind: Kind,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let permit = api.follower()?;
    let claim = running(api, &name).await?;
    if matches!(identity, Identity::Peer(_)) && claim.owner != api.me {
        // A peer may only access local tasks. Its request is never forwarded again.
        return Err(Problem::not_found(format!("task {name}")).at(&api.machine));
    }
    let remote = connect(api, &claim, kind).await?;
    Ok(bridge(api, identity, permit, request, remote))
}

/// Opens an exec session with a task on any machine.
pub async fn open_exec(api: &Shared, name: &str) -> Result<Box<dyn Duplex>, Problem> {
    connect(api, &running(api, name).await?, Kind::Exec).await
}

/// Attaches to the main process of a task on any machine.
pub async fn open_attach(api: &Shared, name: &str) -> Result<Box<dyn Duplex>, Problem> {
    connect(api, &running(api, name).await?, Kind::Attach).await
}

async fn connect(api: &Shared, claim: &ClaimAt, kind: Kind) -> Result<Box<dyn Duplex>, Problem> {
    api.trail.task(&claim.row);
    if claim.owner == api.me { here(api, claim, kind).await } else { open_remote(api, claim, kind).await }
}

/// Rejects a request that lacks the session upgrade header.
pub fn require_upgrade(request: &Request) -> Result<(), Problem> {
    let asked = request.headers().get(header::UPGRADE).and_then(|value| value.to_str().ok());
    if asked.is_some_and(|protocol| protocol.eq_ignore_ascii_case(UPGRADE)) {
        return Ok(());
    }
    let problem = Problem::invalid(format!("this endpoint requires a connection upgrade to {UPGRADE}"));
    Err(problem.at("upgrade").with_status(StatusCode::UPGRADE_REQUIRED))
}

/// Accepts the upgrade and relays bytes between the client and `remote` until the session ends.
pub fn bridge(api: &Shared, identity: Identity, permit: Permit, request: Request, remote: Box<dyn Duplex>) -> Response {
    let (api, remote) = (api.clone(), watch_session(&api.trail, remote));
    background::spawn(async move {
        let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
        tokio::select! {
            () = relay(TokioIo::new(upgraded), remote) => {}
            // An upgraded connection has left its listener, so it must be closed here.
            () = identity.departure(&api.handle) => {}
            _ = api.caller_ended() => {}
            () = api.closing.cancelled() => {}
        }
        drop(permit);
    });
    switching_protocols()
}

/// The response that accepts the upgrade to a session.
pub fn switching_protocols() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(UPGRADE));
    response
}

/// Opens a session on another machine. `unreachable` builds the error for a failed connection.
pub async fn session_with(
    peers: &dyn Peers,
    peer: PeerId,
    path: String,
    unreachable: impl Fn(String) -> Problem,
) -> Result<Box<dyn Duplex>, Problem> {
    let request = Request::get(path)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, UPGRADE)
        .body(Body::empty())
        .map_err(|error| Problem::invalid(error.to_string()))?;
    let response = peers.call(peer, request).await.map_err(|error| unreachable(error.to_string()))?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(error_response(response).await);
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(|error| unreachable(error.to_string()))?;
    Ok(Box::new(TokioIo::new(upgraded)))
}

/// Resolves a name to one running task. The name is a task, a claim, or a service or app with exactly one running task.
pub async fn running(api: &Shared, name: &str) -> Result<ClaimAt, Problem> {
    let asked = name.to_string();
    let claims = api.read(move |view| view.find_claims(&asked));
    let claims = claims.await??;
    if claims.iter().all(|claim| claim.row.state != "running") {
        refuse_if_sleeping(api, name).await?;
    }
    let Some(newest) = claims.first() else {
        let hint = "name a task as APP.SERVICE.SLOT; `rialto ps` lists the tasks";
        return Err(Problem::not_found(format!("task {name}")).at("task").hint(hint));
    };
    let mut live: Vec<&ClaimAt> = claims.iter().filter(|claim| claim.row.state == "running").collect();
    // The claim of a lost machine stays in the running state, but only a reachable copy can serve the request.
    live.sort_by_key(|claim| (!claim.reachable, claim.row.task.clone()));
    match live[..] {
        [] => {
            let row = &newest.row;
            let message = match (row.state.as_str(), &row.reason) {
                ("stopping", Some(reason)) => format!("{} is stopping: {reason}", row.task),
                (state, _) if has_ended(row) => format!("{} has ended (state: {state})", row.task),
                (state, _) => format!("{} has not started yet (state: {state})", row.task),
            };
            Err(Problem::new(ErrorCode::Conflict, message).at("task"))
        }
        [claim, ..] if live.iter().all(|other| other.row.task == claim.row.task) => {
            // A task has two copies during a handover, and after a partition.
            let copies = live.iter().filter(|other| other.reachable || other.claim == claim.claim).collect();
            let describe = |copy: &&&ClaimAt| format!("{} (on {})", copy.claim.hex(), copy.owner_name);
            Ok(ClaimAt::clone(LookupError::only("claim", name, copies, describe)?))
        }
        _ => {
            let names: Vec<&str> = live.iter().take(5).map(|claim| claim.row.task.as_str()).collect();
            let message = format!("{name} has {} tasks; specify one, for example {}", live.len(), names.join(", "));
            Err(Problem::invalid(message).at("task"))
        }
    }
}

/// Fails if a name stands for a service that sleeps.
async fn refuse_if_sleeping(api: &Shared, name: &str) -> Result<(), Problem> {
    let Subject { app, service, slot } = Subject::of(name);
    let filter = TaskFilter { app: Some(app), service, slot, all: false };
    let rows = api.read(move |view| view.tasks(&filter)).await?;
    let Some(row) = rows.iter().find(|row| row.state == SLEEPING) else { return Ok(()) };
    let service = format!("{}.{}", row.app, row.service);
    let hint = format!("wake it with a request, or with `rialto restart {service}`");
    Err(Problem::new(ErrorCode::Conflict, format!("{service} is sleeping, so it has no task")).at("task").hint(hint))
}

/// Rejects a session with `subject` if it would give the caller a higher API role.
pub fn require_role(api: &Shared, subject: &str, role: Option<Role>) -> Result<(), Problem> {
    let own = api.caller.scope.role;
    let Some(role) = role.filter(|role| *role > own) else { return Ok(()) };
    let message = format!("{subject} has the API role {role}, which is above your role {own}");
    Err(Problem::new(ErrorCode::Denied, message).hint(format!("use a token with the role {role}")))
}

/// Rejects a caller that may not enter a task of this machine.
pub(super) async fn require_entry(api: &Shared, claim: &ClaimAt) -> Result<(), Problem> {
    let id = claim.claim;
    let found = api.read(move |view| {
        let uses = [
            (view.is_backup_task(&id), "a backup or fetches a source"),
            (view.is_provider_task(&id), "a pool's provider"),
            (view.is_build_task(&id), "a build"),
        ];
        view.has_live_task(&id).then(|| (view.task_role(&id), uses.into_iter().find(|(applies, _)| *applies)))
    });
    // The task can end after its name was resolved. Clients retry a conflict, but not a denial.
    let Some((role, system_use)) = found.await? else {
        return Err(Problem::new(ErrorCode::Conflict, format!("{} has ended", claim.row.task)).at("task"));
    };
    require_role(api, &claim.row.task, role)?;
    // Such a task has the machine's programs, whatever its namespace allows, or an invitation.
    if let Some((_, what)) = system_use.filter(|_| !api.caller.is_cluster_admin) {
        let message = format!("{} runs {what}, so only a cluster administrator can enter it", claim.row.task);
        return Err(Problem::new(ErrorCode::Denied, message));
    }
    Ok(())
}

async fn here(api: &Shared, claim: &ClaimAt, kind: Kind) -> Result<Box<dyn Duplex>, Problem> {
    require_entry(api, claim).await?;
    let opened = match kind {
        Kind::Exec | Kind::Copy => {
            let caller = api.clone();
            let revoked = Box::pin(async move { drop(caller.caller_ended().await) });
            api.containers.enter_revocable(claim.claim, revoked).await
        }
        Kind::Attach => api.containers.attach(claim.claim).await,
    };
    opened.map_err(|error| refusal_here(api, claim, &error))
}

/// Describes the executor's refusal of a session.
pub(super) fn refusal_here(api: &Shared, claim: &ClaimAt, error: &io::Error) -> Problem {
    let message = format!("{}: {error}", claim.row.task);
    let code = match error.kind() {
        io::ErrorKind::NotFound => ErrorCode::NotFound,
        io::ErrorKind::NotConnected => ErrorCode::Conflict,
        io::ErrorKind::Unsupported => ErrorCode::NotSupported,
        _ => ErrorCode::Internal,
    };
    Problem::new(code, message).at(&api.machine)
}

async fn open_remote(api: &Shared, claim: &ClaimAt, kind: Kind) -> Result<Box<dyn Duplex>, Problem> {
    let unreachable = |why: String| {
        let (task, machine) = (&claim.row.task, &claim.owner_name);
        Problem::unreachable(machine, format!("{task} is on {machine}, which cannot be reached{why}"))
    };
    if !claim.reachable {
        return Err(unreachable(String::new()));
    }
    let path = format!("/v1/tasks/{}/{}", claim.claim.hex(), kind.path_segment());
    session_with(&*api.peers, claim.owner, path, |why| unreachable(format!(": {why}"))).await
}
