//! The routes of the cluster's scheduled backup.
//!
//! `contents` writes one backup for the worker, and `images` adds the images to it.

pub mod contents;
mod images;

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Request, header};
use axum::response::{IntoResponse, Response};
use rialto_node_backups::restic::Target;
use rialto_node_workers::cluster::scheduled_backups::{Keys, record};
use rialto_protocol::api::{
    BackupScheduleBody, ClusterBackupStatus, Envelope, ErrorCode, VolumeBackupRow, VolumeBackups,
};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::event;
use rialto_protocol::model::cluster_backup::{BackupChange, FEATURE, SECRET};
use rialto_protocol::steward::repository::{Listed, REQUESTED};
use rialto_protocol::wire::PROTOCOL_POOL;

use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};
use crate::http::principal::Identity;
use crate::{Api, Shared};

/// How long another machine may take to open or create the repository.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(150);

pub async fn read(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<ClusterBackupStatus>>, Problem> {
    status(&api).await
}

async fn status(api: &Api) -> Result<Json<Envelope<ClusterBackupStatus>>, Problem> {
    let status = api.read_unconfined(|view| {
        let mut status = view.cluster_backup().unwrap_or_default();
        status.awaited = view.awaited_reasons();
        status
    });
    api.answer_with(status.await?).await
}

/// Sets the policy, after a machine that may use the target has opened or created the repository.
pub async fn set(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
    extract::Json(mut body): extract::Json<BackupScheduleBody>,
) -> Result<Response, Problem> {
    if let Some((field, message)) = body.policy.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    if body.passphrase.trim().is_empty() || body.passphrase.contains('\0') {
        return Err(Problem::invalid("the passphrase is empty or contains a NUL character").at("passphrase"));
    }
    let target = Target::parse(&body.policy.to).map_err(Problem::invalid)?;
    body.policy.to = target.to_string();
    let _slot = api.follower()?;
    let request = Request::put("/v1/backup/schedule").header(header::CONTENT_TYPE, "application/json");
    let request = request.body(Body::from(serde_json::json!(body).to_string())).map_err(internal)?;
    if let Some(response) = forward(&api, &identity, body.policy.to.clone(), request).await? {
        return Ok(response);
    }
    let keys = Keys::new(body.passphrase, body.credentials);
    let restic = keys.open(&target).await.map_err(|problem| problem.at("credentials"))?;
    restic.prepare().await.map_err(|error| Problem::from(error).at(&api.machine))?;
    // Older peers would reject the secret's name.
    api.handle.request(event::Request::RequireProtocol { protocol: PROTOCOL_POOL, feature: FEATURE.into() }).await?;
    api.secrets.put(SECRET.into(), Some(serde_json::to_vec(&keys).map_err(internal)?)).await?;
    record(&api.context, BackupChange::Set { user: api.user(), policy: Some(body.policy) }).await?;
    Ok(status(&api).await?.into_response())
}

pub async fn remove(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<ClusterBackupStatus>>, Problem> {
    record(&api.context, BackupChange::Set { user: api.user(), policy: None }).await?;
    if api.read_unconfined(|view| view.has_secret(SECRET)).await? {
        api.secrets.put(SECRET.into(), None).await?;
    }
    status(&api).await
}

pub async fn request(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<ClusterBackupStatus>>, Problem> {
    let machine =
        api.read_unconfined(|view| view.cluster_backup()?.policy.map(|policy| view.backup_machine(&policy.to)));
    machine.await?.transpose()?;
    record(&api.context, BackupChange::Request).await?;
    status(&api).await
}

/// Lists the backups at the target, on a machine that may use it.
pub async fn list(api: Shared, identity: Identity, _: Options<NoOptions>) -> Result<Response, Problem> {
    let _slot = api.follower()?;
    let to = api.read_unconfined(|view| Some(view.cluster_backup()?.policy?.to)).await?;
    let to = to.ok_or_else(|| {
        Problem::invalid("the cluster has no scheduled backups").hint("run `rialto backups enable TARGET` first")
    })?;
    let target = Target::parse(&to).map_err(Problem::invalid)?;
    let request = Request::get("/v1/backup/stored").body(Body::empty()).map_err(internal)?;
    if let Some(response) = forward(&api, &identity, to, request).await? {
        return Ok(response);
    }
    let restic = Keys::stored(&api.context).await?.open(&target).await?;
    let inventory = restic.open_inventory().await.map_err(|error| Problem::from(error).at(&api.machine))?;
    let cluster = api.read_unconfined(|view| view.cluster_id()).await?;
    let mut stored = VolumeBackups::default();
    stored.repository = target.of_cluster().to_string();
    stored.warning = inventory.gap;
    for backup in inventory.backups {
        let listed = Listed::new(backup.at, &backup.tags);
        let mut row = VolumeBackupRow::default();
        row.id = backup.short_id();
        row.taken_at = rfc3339(backup.at);
        row.bytes = backup.bytes;
        row.requested = listed.has_tag(REQUESTED);
        row.of_other_cluster = !listed.has_tag(&cluster.hex());
        stored.backups.push(row);
    }
    Ok(api.answer_with(stored).await?.into_response())
}

/// Sends a request to the machine that uses the target `to`. Returns `None` if that is this machine.
async fn forward(
    api: &Api,
    identity: &Identity,
    to: String,
    request: Request<Body>,
) -> Result<Option<Response>, Problem> {
    let (peer, machine) =
        api.read_unconfined(move |view| view.backup_machine(&to).map(|peer| (peer, view.name_of(&peer)))).await??;
    if peer == api.me {
        return Ok(None);
    }
    if matches!(identity, Identity::Peer(_)) {
        return Err(Problem::new(ErrorCode::Conflict, "the machines have just changed; try again").at(&api.machine));
    }
    let response = api.peers.call_within(PREPARE_TIMEOUT, peer, request).await;
    response.map(Some).map_err(|error| Problem::unreachable(&machine, format!("{machine} cannot be reached: {error}")))
}

fn internal(error: impl std::fmt::Display) -> Problem {
    Problem::new(ErrorCode::Internal, error.to_string())
}
