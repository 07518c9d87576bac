//! The changes to apps and volumes of which backups, restores and drills consist.

use std::io;
use std::time::Duration;

use axum::response::Response;
use futures::{StreamExt, TryStreamExt};
use rialto_node_workers::system_task::new_change;
use rialto_protocol::api::{DeployBody, ErrorCode, RestoreBody, TransferLine};
use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::event::{Request, ServiceAction};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::format::amount;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::view::{Eligible, RestorePlan, View};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::{Audience, prefixed};
use crate::apps::admission::{Secrets, until_not_busy};
use crate::apps::precondition::Precondition;
use crate::http::error::Problem;
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::http::forward::error_response;
use crate::http::principal::Identity;
use crate::volume_backups::Place;
use crate::{Shared, apps, volume_restores};

const LINE_BYTES_MAX: usize = 64 << 10;
/// The interval between two looks at a machine that works on a request.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two notes about the progress of one volume.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long this peer may take to learn of another one's change, and the interval between lookups.
const SPREAD_TIME: Duration = Duration::from_secs(10);
const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

/// The lines of a response from this machine or another one.
pub struct Replies {
    api: Shared,
    machine: (PeerId, String),
    lines: futures::stream::BoxStream<'static, io::Result<String>>,
}

impl Replies {
    pub async fn new(api: &Shared, machine: (PeerId, String), response: Response) -> Result<Self, Problem> {
        if !response.status().is_success() {
            return Err(error_response(response).await);
        }
        let bytes = response.into_body().into_data_stream().map_err(io::Error::other);
        let lines = FramedRead::new(StreamReader::new(bytes), LinesCodec::new_with_max_length(LINE_BYTES_MAX));
        Ok(Self { api: api.clone(), machine, lines: lines.map_err(io::Error::other).boxed() })
    }

    /// Fails if the response ends, or if its machine is down. A connection to such a machine only falls silent.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Problem> {
        let (peer, name) = self.machine.clone();
        let lost = || Problem::unreachable(&name, format!("lost the connection to {name}"));
        loop {
            tokio::select! {
                line = self.lines.next() => {
                    return line.and_then(Result::ok).and_then(|line| serde_json::from_str(&line).ok()).ok_or_else(lost);
                }
                () = sleep(LIVENESS_INTERVAL) => {}
            }
            if !self.api.read(move |view| view.live_members().contains(&peer)).await? {
                return Err(lost());
            }
        }
    }
}

/// Waits until this peer's view meets a condition, but not for long.
pub async fn until_known(
    api: &Shared,
    is_known: impl Fn(View<'_>) -> bool + Clone + Send + 'static,
) -> Result<(), Problem> {
    let began = Instant::now();
    while !api.read(is_known.clone()).await? && began.elapsed() < api.handle.exchange_time(SPREAD_TIME) {
        sleep(LOOKUP_INTERVAL).await;
    }
    Ok(())
}

pub async fn deploy(api: &Shared, app: &str, spec: &AppSpec, secrets: Secrets) -> Result<(), Problem> {
    deploy_as(api, new_change(), app, spec, secrets).await
}

pub async fn deploy_as(api: &Shared, id: ChangeId, app: &str, spec: &AppSpec, secrets: Secrets) -> Result<(), Problem> {
    let body = DeployBody { change: id.hex(), spec: spec.clone(), resolve: false, asked: true };
    let deploy = || apps::deploy_with(api.clone(), app.into(), body.clone(), secrets.clone(), Precondition::default());
    until_not_busy(deploy).await.map(drop)
}

pub async fn change(api: &Shared, id: ChangeId, app: &str, action: ServiceAction) -> Result<(), Problem> {
    until_not_busy(|| api.change_services(id, app.into(), action.clone())).await.map(drop)
}

pub async fn stop(api: &Shared, app: &str) -> Result<(), Problem> {
    change(api, new_change(), app, ServiceAction::Stop { service: None }).await
}

pub async fn remove(api: &Shared, app: &str) -> Result<(), Problem> {
    remove_as(api, new_change(), app).await
}

pub async fn remove_as(api: &Shared, change: ChangeId, app: &str) -> Result<(), Problem> {
    until_not_busy(|| api.change(Request::Remove { change, author: api.user(), app: app.into() })).await.map(drop)
}

/// Chooses the machine of a volume's restore, unless one is given by name.
pub async fn place(api: &Shared, volume: &str, machine: Option<String>) -> Result<RestorePlan, Problem> {
    let volume = volume.to_string();
    let planned = api.read(move |view| {
        let machine = machine.map(|machine| view.find_machine(&machine, Eligible::Up)).transpose()?;
        Ok::<_, Problem>(view.plan_restore(&volume, machine.map(|(peer, _)| peer))?)
    });
    planned.await?
}

/// What a volume gets.
pub struct Transfer<'a> {
    /// The volume of which `from` is a backup or a snapshot.
    pub of: &'a str,
    pub from: &'a str,
    /// The place of that backup, unless it is the usual one.
    pub place: Option<&'a Place>,
    /// Whether the transfer fails if the earlier data cannot stay. An older machine only warns.
    pub must_keep: bool,
}

/// Fills the volume of `plan`. Returns the snapshot with its earlier data.
pub async fn transfer(
    api: &Shared,
    plan: RestorePlan,
    Transfer { of, from, place, must_keep }: Transfer<'_>,
    audience: &Audience,
) -> Result<Option<String>, Problem> {
    let mut body = RestoreBody::new(from);
    body.from_volume = Some(of.into());
    body.machine = Some(plan.peer.hex());
    body.from_target = place.cloned();
    body.reports_kept = true;

    // An older peer would refuse the whole request.
    let peer = plan.peer;
    body.must_keep = must_keep && api.read(move |view| view.knows_app_restores(&peer)).await?;

    let restoring = async {
        let name = Segment(plan.name.clone());
        let response =
            volume_restores::from::restore(api.clone(), Identity::Token, name, Options(NoOptions {}), Json(body));
        let replies = Replies::new(api, (plan.peer, plan.machine.clone()), response.await?).await?;
        follow_restore(replies, of, audience).await
    };
    let kept = restoring.await.map_err(|problem| prefixed(&format!("cannot restore volume {of}"), problem))?;
    let snapshot = kept.clone();
    // The next volume follows this one, and a failure needs the snapshot.
    let is_known = move |view: View<'_>| {
        view.volume(&plan.name, None).is_ok_and(|at| at.owner == plan.peer)
            && snapshot.as_ref().is_none_or(|id| !view.find_snapshots(id, Some(&plan.name)).is_empty())
    };
    until_known(api, is_known).await?;
    Ok(kept)
}

async fn follow_restore(mut replies: Replies, volume: &str, audience: &Audience) -> Result<Option<String>, Problem> {
    let mut kept = None;
    let mut reported = Instant::now();
    loop {
        match replies.next().await? {
            TransferLine::Note(note) => audience.note(format!("{volume}: {note}")).await,
            TransferLine::Progress { done, .. } if reported.elapsed() > audience.progress_interval() => {
                audience.note(format!("{volume}: copied {}", amount(DISK_BYTES, done))).await;
                reported = Instant::now();
            }
            TransferLine::Kept(snapshot) => kept = Some(snapshot),
            TransferLine::Restored { .. } => return Ok(kept),
            TransferLine::Failed(body) => return Err(body.into()),
            _ => {}
        }
    }
}

/// An error about the state of the cluster or of a backup.
pub fn conflict(message: String) -> Problem {
    Problem::new(ErrorCode::Conflict, message)
}
