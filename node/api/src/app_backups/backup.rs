//! Takes and lists the backups of a whole app.
//!
//! Each machine backs up its volumes of the app from one moment. The manifest comes last, so a backup that is listed
//! was once complete.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use rialto_node_backups::restic::Target;
use rialto_node_workers::drills::Turn;
use rialto_node_workers::volume_backups::manifests::Manifests;
use rialto_protocol::api::{Envelope, ErrorCode, VolumeBackupLine, listed};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::format::amount;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::view::View;
use rialto_recovery::api::{AppBackupRow, AppBackups, BackupPlace, JointBackupBody, RecoveryLine, VOLUMES_MAX};
use rialto_recovery::manifest::{Manifest, own_secrets};
use tokio::time::{Instant, sleep};

use super::plan::{present_app, present_revision};
use super::steps::{PROGRESS_INTERVAL, Replies, conflict, until_known};
use super::{Audience, prefixed, require_upgraded_members, respond, scoped};
use crate::apps::validate::check_app_name;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{self, NoOptions, Options, Segment};
use crate::volumes::send_json;
use crate::{Shared, volume_backups};

/// The interval between two attempts to get the turn.
const TURN_INTERVAL: Duration = Duration::from_millis(250);
const SET_TARGET: &str = "set x-rialto.backup on its volumes, or a default with `rialto namespace update --backup-to`";

/// What a backup of an app consists of.
struct Survey {
    manifest: Manifest,
    place: (Target, String),
    /// The names of the volumes on each machine, in order.
    machines: BTreeMap<(PeerId, String), Vec<String>>,
    warnings: Vec<String>,
}

/// `POST /v1/apps/{app}/backups`.
pub async fn start(api: Shared, Segment(app): Segment, _: Options<NoOptions>) -> Result<Response, Problem> {
    check_app_name(&app)?;
    let asked = app.clone();
    api.read(move |view| survey(view, &asked)).await??;
    require_upgraded_members(&api, "the backup of a whole app").await?;
    respond(&api, |api, audience| async move {
        let _turn = wait_for_turn(&api, &app, &audience).await;
        take(&api, &app, &audience).await.map_err(|problem| prefixed(&format!("cannot back up {app}"), problem))
    })
}

/// Waits for this peer's other backups of the app. They have older data than the request, so they cannot answer it.
/// Those of other peers meet this one at each volume's machine, which takes one after another.
async fn wait_for_turn(api: &Shared, app: &str, audience: &Audience) -> Turn {
    // No app has a slash in its name, so drills do not wait for this turn.
    let key = format!("{app}/backup");
    let mut is_announced = false;
    loop {
        if let Some(turn) = api.context.drills.turn_of(api.namespace(), &key) {
            return turn;
        }
        if !std::mem::replace(&mut is_announced, true) {
            audience
                .note(format!("waiting for the running backup of {app}, whose data is older than this request"))
                .await;
        }
        sleep(TURN_INTERVAL).await;
    }
}

fn survey(view: View<'_>, app: &str) -> Result<Survey, Problem> {
    view.data_hold(app).map_or(Ok(()), |reason| Err(conflict(reason)))?;
    let spec = present_app(view, app)?;
    let mut machines: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let mut warnings = Vec::new();
    let rows = view.volumes();
    for name in view.volumes_of_app(app) {
        match view.volume(&name, None) {
            _ if !view.gets_backups(&name) => warnings.push(format!("volume {name} has no target, so it is left out")),
            _ if rows.iter().any(|row| row.name == name && row.state == "awaited") => {
                return Err(conflict(format!("volume {name} still awaits its data")));
            }
            Ok(at) if at.reachable => machines.entry((at.owner, at.machine)).or_default().push(name),
            Ok(at) => {
                return Err(Problem::unreachable(
                    &at.machine,
                    format!("volume {name} is on {}, which is down", at.machine),
                ));
            }
            Err(_) => warnings.push(format!("volume {name} does not exist yet, so it is left out")),
        }
    }
    if machines.values().map(Vec::len).sum::<usize>() > VOLUMES_MAX {
        return Err(Problem::invalid(format!("the backup of an app can hold at most {VOLUMES_MAX} volumes")));
    }
    let no_target = || Problem::new(ErrorCode::NotFound, format!("{app} has no backup target")).hint(SET_TARGET);
    let has_only_unprotected_volumes = machines.is_empty() && !warnings.is_empty();
    let place = view.app_backup_place(app).filter(|_| !has_only_unprotected_volumes).ok_or_else(no_target)?;
    if machines.len() > 1 {
        let names = listed(machines.keys().map(|(_, name)| name.clone()));
        warnings.push(format!("the volumes are on {names}, and only those of one machine show the same moment"));
    }
    for (name, service) in &spec.services {
        let mounts = &service.container.mounts;
        let writable = mounts.binds.iter().filter(|bind| !bind.read_only && !mounts.docker_api.contains(&bind.path));
        warnings.extend(writable.map(|bind| format!("the bind mount {} of {name} is left out", bind.host)));
        let anonymous = mounts.volumes.iter().filter(|volume| volume.name.is_none());
        warnings.extend(anonymous.map(|one| format!("the anonymous volume at {} of {name} is left out", one.path)));
    }
    let revision = present_revision(view, app).ok_or_else(|| conflict(format!("{app} has no history here yet")))?;
    Ok(Survey { manifest: Manifest::new(revision, spec), place, machines, warnings })
}

async fn take(api: &Shared, app: &str, audience: &Audience) -> Result<RecoveryLine, Problem> {
    // The app may have changed during the wait for the turn.
    let asked = app.to_string();
    let Survey { mut manifest, place, machines, warnings } = api.read(move |view| survey(view, &asked)).await??;
    for warning in warnings {
        audience.note(format!("warning: {warning}")).await;
    }
    for name in own_secrets(&manifest.spec) {
        if let Some(value) = api.secrets.read(qualify(api.namespace(), &format!("{app}/{name}"))).await? {
            manifest.secrets.insert(name, STANDARD.encode(value));
        }
    }
    let saving = machines.into_iter().map(|(machine, volumes)| save_volumes(api, machine, volumes, audience));
    for saved in join_all(saving).await {
        manifest.volumes.extend(saved?);
    }
    // A restore or a drill that follows must find these backups.
    let saved = manifest.volumes.clone();
    let is_known = move |view: View<'_>| {
        let last = |name: &str| Some(view.backup_source(name)?.last?.0);
        saved.iter().all(|(name, id)| last(name).as_ref() == Some(id))
    };
    until_known(api, is_known).await?;
    let manifests = Manifests::open(&scoped(api), app, place, true).await?;
    let id = manifests.store(&manifest).await?;
    Ok(RecoveryLine::Saved { id, repository: manifests.repository.to_string() })
}

/// Backs up the volumes of one machine. Returns the ID of each one's backup.
async fn save_volumes(
    api: &Shared,
    (peer, machine): (PeerId, String),
    volumes: Vec<String>,
    audience: &Audience,
) -> Result<Vec<(String, String)>, Problem> {
    audience.note(format!("backing up {} on {machine}", listed(volumes.clone()))).await;
    let mut body = JointBackupBody::default();
    body.volumes.clone_from(&volumes);
    let response = match peer == api.me {
        true => volume_backups::start_together(api.clone(), Options(NoOptions {}), extract::Json(body)).await?,
        false => send_json(api, peer, &machine, "/v1/volume-backups".into(), &body).await?,
    };
    let mut replies = Replies::new(api, (peer, machine.clone()), response).await?;
    let mut saved = Vec::new();
    let mut reported = Instant::now();
    while let Some(name) = volumes.get(saved.len()) {
        match replies.next().await? {
            VolumeBackupLine::Progress { step, bytes, .. } if reported.elapsed() > PROGRESS_INTERVAL => {
                let done = if bytes > 0 { format!(": {}", amount(DISK_BYTES, bytes)) } else { String::new() };
                audience.note(format!("{machine} is {step}{done}")).await;
                reported = Instant::now();
            }
            VolumeBackupLine::Saved { id, bytes, warning, .. } => {
                audience.note(format!("backed up volume {name} as {id}: {}", amount(DISK_BYTES, bytes))).await;
                if let Some(warning) = warning {
                    audience.note(format!("warning: {warning}")).await;
                }
                saved.push((name.clone(), id));
            }
            VolumeBackupLine::Failed(body) => return Err(body.into()),
            _ => {}
        }
    }
    Ok(saved)
}

/// The target of an app's repository, and the name of its secret.
pub(super) async fn locate(api: &Shared, app: &str, place: BackupPlace) -> Result<(Target, String), Problem> {
    match (place.target, place.secret) {
        (Some(target), Some(secret)) => volume_backups::parse_place(&(target, secret)),
        (None, None) => {
            let asked = app.to_string();
            let unknown = Problem::new(ErrorCode::NotFound, format!("the cluster knows no backup target of {app}"));
            let hint = "check the name, or name the target with --target and --secret";
            api.read(move |view| view.app_backup_place(&asked)).await?.ok_or(unknown.hint(hint))
        }
        _ => Err(Problem::invalid("a target needs its secret, and a secret its target")),
    }
}

/// `GET /v1/apps/{app}/backups`.
pub async fn list(
    api: Shared,
    Segment(app): Segment,
    Options(place): Options<BackupPlace>,
) -> Result<Json<Envelope<AppBackups>>, Problem> {
    check_app_name(&app)?;
    let _permit = api.follower()?;
    let named = place.target.clone().zip(place.secret.clone());
    let place = locate(&api, &app, place).await?;
    let manifests = Manifests::open(&scoped(&api), &app, place, false).await?;
    let inventory = manifests.inventory().await?;
    let mut list = AppBackups::default();
    list.repository = manifests.repository.to_string();
    list.warnings.extend(inventory.gap);
    let mut parts = Vec::new();
    for backup in &inventory.backups {
        let manifest = Manifest::from_tags(&backup.tags);
        let mut row = AppBackupRow::default();
        row.id = backup.short_id();
        row.taken_at = rfc3339(backup.at);
        row.revision = manifest.revision;
        row.volumes = manifest.volumes.keys().cloned().collect();
        row.of_other_cluster = !manifests.is_own(backup);
        list.backups.push(row);
        parts.push(manifest.volumes);
    }
    // Its task would hold one of the slots that the volumes' repositories need.
    drop(manifests);
    let names: BTreeSet<&String> = parts.iter().flat_map(BTreeMap::keys).collect();
    let names: Vec<&String> = names.into_iter().take(VOLUMES_MAX).collect();
    let listings = join_all(names.iter().map(|name| volume_backups::listing(&api, name, named.as_ref()))).await;
    for (name, listing) in names.into_iter().zip(listings) {
        let stored = match listing {
            Ok(listing) => listing.backups,
            Err(problem) => {
                list.warnings.push(format!("cannot tell whether {name} still has its backups: {}", sentence(&problem)));
                continue;
            }
        };
        for (row, volumes) in list.backups.iter_mut().zip(&parts) {
            if volumes.get(name).is_some_and(|id| stored.iter().all(|backup| backup.id != *id)) {
                row.missing.push(name.clone());
            }
        }
    }
    api.answer_with(list).await
}
