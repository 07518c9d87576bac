//! The routes of the backups of volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use rialto_node_backups::restic::Target;
use rialto_node_base::background;
use rialto_node_workers::Scoped;
use rialto_node_workers::volume_backups::job;
use rialto_node_workers::volume_backups::read::{self, Purpose};
use rialto_protocol::api::{Envelope, ErrorCode, VolumeBackupLine, VolumeBackups};
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::volume::whole_name_fault;
use rialto_recovery::api::{JointBackupBody, VOLUMES_MAX};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, Segments};
use crate::http::forward::{Duplex, encode};
use crate::http::ndjson::{Lines, stream_of};
use crate::http::principal::Identity;
use crate::tasks::sessions::{bridge, require_role, require_upgrade};
use crate::volumes::{find, reject_if_forwarded, send_bare};

/// The shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// `POST /v1/volumes/{name}/backups`: backs a volume up now. The backup continues if the client disconnects.
pub async fn start(
    api: Shared,
    identity: Identity,
    Segment(asked): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let at = find(&api, &asked, None).await?;
    let name = unqualify(&at.volume.name).1;
    if !at.counts {
        return Err(Problem::new(ErrorCode::Conflict, format!("volume {name} on {} was released", at.machine)));
    }
    if at.owner != api.me {
        reject_if_forwarded(&api, identity, name)?;
        if !at.reachable {
            return Err(Problem::unreachable(
                &at.machine,
                format!("volume {name} is on {}, which is down", at.machine),
            ));
        }
        // The machine resolves the name again. It may have just converted the volume, which gives it another id.
        let path = format!("/v1/volumes/{}/backups", encode(&asked));
        return send_bare(&api, at.owner, &at.machine, Method::POST, path).await;
    }
    let stored = at.volume.name.clone();
    let scoped = Scoped::new(&api.context, api.namespace());
    job::find(&scoped, &stored).await?;
    let (permit, (lines, body)) = (api.follower()?, Lines::open());
    let (progress, reported) = watch::channel(job::step(job::OPENING, 0, 0));
    background::spawn(relay(reported, lines));
    background::spawn(async move {
        let _permit = permit;
        let last = job::run_requested(&scoped, &stored, &progress).await;
        progress.send_replace(last.unwrap_or_else(|problem| VolumeBackupLine::Failed(problem.into_body())));
    });
    Ok(stream_of(body))
}

/// `POST /v1/volume-backups`: backs up several volumes of this machine from one moment.
pub async fn start_together(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<JointBackupBody>,
) -> Result<Response, Problem> {
    if !(1..=VOLUMES_MAX).contains(&body.volumes.len()) {
        return Err(Problem::invalid(format!("name 1 to {VOLUMES_MAX} volumes")).at("volumes"));
    }
    let scoped = Scoped::new(&api.context, api.namespace());
    let mut stored = BTreeSet::new();
    for name in &body.volumes {
        stored.insert(job::find(&scoped, &find(&api, name, None).await?.volume.name).await?.volume.name);
    }
    let permit = api.follower()?;
    let (lines, body) = Lines::open();
    let (progress, reported) = watch::channel(job::step("waiting for other backups", 0, 0));
    let relaying = background::spawn(relay(reported, lines.clone()));
    background::spawn(async move {
        let _permit = permit;
        let saved = job::run_together(&scoped, &stored, &progress).await;
        drop(progress);
        let _ = relaying.await;
        for line in saved.unwrap_or_else(|problem| vec![VolumeBackupLine::Failed(problem.into_body())]) {
            lines.send(&line).await;
        }
    });
    Ok(stream_of(body))
}

/// Sends the latest line whenever there is a new one. A slow client skips lines, and never slows the backup.
async fn relay(mut reported: watch::Receiver<VolumeBackupLine>, lines: Lines) {
    loop {
        let line = reported.borrow_and_update().clone();
        lines.send(&line).await;
        if !matches!(line, VolumeBackupLine::Progress { .. }) {
            return;
        }
        sleep(PROGRESS_INTERVAL).await;
        if reported.changed().await.is_err() {
            return;
        }
    }
}

/// `GET /v1/volumes/{name}/backups`.
pub async fn list(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<VolumeBackups>>, Problem> {
    let _permit = api.follower()?;
    api.answer_with(listing(&api, &name, None).await?).await
}

/// Like [`read::list`], on the caller's behalf.
pub async fn listing(api: &Shared, name: &str, place: Option<&Place>) -> Result<VolumeBackups, Problem> {
    read::list(open(api, name, place, Purpose::Stream).await?).await
}

/// Like [`read::latest`], on the caller's behalf.
pub async fn latest(api: &Shared, name: &str, place: Option<&Place>) -> Result<(String, Option<String>), Problem> {
    read::latest(open(api, name, place, Purpose::Stream).await?).await
}

/// `GET /v1/volumes/{name}/dumps/{id}`.
pub async fn download_dump(
    api: Shared,
    identity: Identity,
    Segments(name, id): Segments,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let permit = api.follower()?;
    let session = open_dump(&api, &name, &id).await?;
    Ok(bridge(&api, identity, permit, request, session))
}

/// Like [`read::open_backup`], on the caller's behalf.
pub async fn open_backup(
    api: &Shared,
    name: &str,
    id: &str,
    place: Option<&Place>,
) -> Result<Box<dyn Duplex>, Problem> {
    read::open_backup(open(api, name, place, Purpose::Restore).await?, id).await
}

/// Like [`read::open_dump`], on the caller's behalf.
async fn open_dump(api: &Shared, name: &str, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    read::open_dump(open(api, name, None, Purpose::Stream).await?, id).await
}

/// Like [`read::Opened::for_drill`], on the caller's behalf.
pub async fn open_for_drill(api: &Shared, name: &str, purpose: Purpose) -> Result<read::Opened, Problem> {
    let admit = |role| require_role(api, &format!("a service that mounts volume {name}"), role);
    read::Opened::for_drill(&Scoped::new(&api.context, api.namespace()), name, purpose, admit).await
}

/// A target that a user has named, and the name of its secret.
pub type Place = (String, String);

pub fn parse_place((target, secret): &Place) -> Result<(Target, String), Problem> {
    whole_name_fault(secret).map_or(Ok(()), |message| Err(Problem::invalid(message).at("secret")))?;
    Ok((Target::parse(target).map_err(|message| Problem::invalid(message).at("target"))?, secret.clone()))
}

/// Opens a volume's repository, if the caller may read the volume.
async fn open(api: &Shared, name: &str, place: Option<&Place>, purpose: Purpose) -> Result<read::Opened, Problem> {
    let admit = |role| require_role(api, &format!("a service that mounts volume {name}"), role);
    read::Opened::new(
        &Scoped::new(&api.context, api.namespace()),
        name,
        place.map(parse_place).transpose()?,
        purpose,
        admit,
    )
    .await
}
