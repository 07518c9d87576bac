//! Restores a whole app: it stops the app, replaces its volumes one by one, and starts it with the restored revision.
//!
//! If a step fails, the volumes that were already replaced get their data back, so the app never runs on a mixture.

use std::collections::BTreeMap;

use axum::response::Response;
use rialto_protocol::api::plan::summary;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::snapshots::{Origin, REPLACED_MAX};
use rialto_protocol::model::volume::Named;
use rialto_protocol::view::View;
use rialto_recovery::api::{AppRestoreBody, LATEST, RecoveryLine, Source};
use rialto_recovery::revision::{jobs_that_run, with_present_storage};

use super::plan::{Plan, check_deploy, present_app, present_revision};
use super::steps::{self, conflict};
use super::{Audience, prefixed, require_upgraded_members, respond};
use crate::apps::admission::Secrets;
use crate::apps::validate::check_app_name;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{Json, NoOptions, Options, Segment, Segments};
use crate::http::principal::Identity;
use crate::{Shared, volume_snapshots};

/// The app before its restore.
struct Before {
    spec: AppSpec,
    revision: Option<String>,
}

/// A volume that has its restored data.
struct Replaced {
    volume: String,
    existed: bool,
    /// The snapshot with its earlier data.
    kept: Option<String>,
}

/// `POST /v1/apps/{app}/restore`.
pub async fn start(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    Json(body): Json<AppRestoreBody>,
) -> Result<Response, Problem> {
    check_app_name(&app)?;
    let source = Source::parse(body.from.as_deref().unwrap_or(LATEST));
    let source = source.map_err(|message| Problem::invalid(message).at("from"))?;
    // No app has a slash in its name, so drills do not wait for this turn.
    let turn = api.context.drills.turn_of(api.namespace(), &format!("{app}/restore"));
    let turn = turn.ok_or_else(|| conflict(format!("a restore of {app} is already running")))?;
    respond(&api, |api, audience| async move {
        let _turn = turn;
        let restored = restore(&api, &app, source, body, &audience).await;
        restored.map_err(|problem| prefixed(&format!("cannot restore {app}"), problem))
    })
}

async fn restore(
    api: &Shared,
    app: &str,
    source: Source,
    body: AppRestoreBody,
    audience: &Audience,
) -> Result<RecoveryLine, Problem> {
    let asked = app.to_string();
    let before = api.read(move |view| match present_app(view, &asked) {
        Ok(spec) => Ok(Some(Before { spec, revision: present_revision(view, &asked) })),
        Err(problem) if problem.body().code == ErrorCode::NotFound => Ok(None),
        Err(problem) => Err(problem),
    });
    let before = before.await??;
    let mut plan = Plan::new(api, app, source, body.revision, body.place).await?;
    if let Some(volume) = plan.dumps.first() {
        let problem = conflict(format!("the newest backup of volume {volume} is a dump"));
        return Err(problem.hint("load the dump into an empty volume, or restore a backup of the whole app"));
    }
    audience.note(format!("{app} gets {}", plan.summary)).await;
    if plan.changes_revision {
        adapt_revision(api, app, &mut plan, before.as_ref().map(|before| &before.spec), audience).await?;
    }
    let secrets = missing_secrets(api, app, &plan, audience).await?;
    let asked = (app.to_string(), Vec::from_iter(plan.volumes.keys().cloned()));
    for note in api.read(move |view| consequences(view, &asked.0, &asked.1)).await?? {
        audience.note(note).await;
    }
    if plan.changes_revision {
        check_deploy(api, app, &plan.spec, &secrets).await?;
    }
    // Only its spec tells where the backups of a removed app's volumes are.
    if before.is_some() {
        plan.check_backups(api).await?;
    }
    if body.dry_run {
        return Ok(RecoveryLine::Planned { from: plan.from });
    }
    require_upgraded_members(api, "the restore of a whole app").await?;
    let asked = (app.to_string(), Vec::from_iter(plan.volumes.keys().cloned()));
    let earlier = api.read(move |view| data_at_stop(view, &asked.0, &asked.1)).await?;
    let mut replaced = Vec::new();
    match replace(api, app, &mut plan, (before.is_some(), secrets), &mut replaced, audience).await {
        Ok(()) => Ok(RecoveryLine::Restored { undo: undo_command(api, app, &plan, before, &replaced, &earlier) }),
        Err(problem) => {
            let outcome = go_back(api, app, before, replaced, audience).await;
            Err(Problem::new(problem.body().code, sentence(&problem)).hint(outcome))
        }
    }
}

/// Keeps the present protection of the volumes, and says what the revision changes.
async fn adapt_revision(
    api: &Shared,
    app: &str,
    plan: &mut Plan,
    present: Option<&AppSpec>,
    audience: &Audience,
) -> Result<(), Problem> {
    let volumes = api.read(|view| view.volume_list().volumes).await?;
    let block_size = |name: &Named| {
        let volume = volumes.iter().find(|one| one.row.name == name.of(app))?;
        Some(volume.mirror.as_ref()?.size)
    };
    plan.spec = with_present_storage(&plan.spec, present, block_size);
    match present.map(|present| summary("", present, &plan.spec)) {
        Some(changes) if changes.is_empty() => {}
        Some(changes) => audience.note(format!("the revision changes{changes}")).await,
        None => plan.spec = rialto_recovery::started(&plan.spec),
    }
    for job in jobs_that_run(&plan.spec, present) {
        audience.note(format!("warning: the job {app}.{job} runs again, on the restored data")).await;
    }
    Ok(())
}

/// If the app is stopped, the snapshot with each volume's data from before the first restore since then. A restore that
/// was interrupted has replaced only some volumes, and an undo must not return to that mixture.
fn data_at_stop(view: View<'_>, app: &str, volumes: &[String]) -> BTreeMap<String, String> {
    let is_stopped = view.app_spec(app).is_some_and(|spec| spec.services.values().all(|one| one.replicas == 0));
    let history = view.history(app, false).filter(|_| is_stopped);
    let Some(stop) = history.and_then(|mut history| history.revisions.pop()) else { return BTreeMap::new() };
    let first = |name: &String| {
        let mut rows = view.snapshot_list(name).ok()?.snapshots;
        rows.retain(|row| row.origin == Origin::Restore.name() && !row.is_given_up && row.taken_at >= stop.at);
        Some((name.clone(), rows.into_iter().min_by(|one, other| one.taken_at.cmp(&other.taken_at))?.id))
    };
    volumes.iter().filter_map(first).collect()
}

/// The secrets that only the backup has. One that is set keeps its value, which may have been rotated on purpose.
async fn missing_secrets(api: &Shared, app: &str, plan: &Plan, audience: &Audience) -> Result<Secrets, Problem> {
    let mut missing = Secrets::new();
    for secret in plan.secrets(api, app).await? {
        let name = format!("{app}/{}", secret.name);
        match (secret.present, secret.saved) {
            (None, Some(saved)) => missing.push((name, saved)),
            (Some(present), Some(saved)) if present != saved => {
                audience
                    .note(format!("warning: secret {name} has changed since the backup, and keeps its new value"))
                    .await;
            }
            _ => {}
        }
    }
    Ok(missing)
}

/// Says what happens to each volume. Fails if one cannot be replaced.
fn consequences(view: View<'_>, app: &str, volumes: &[String]) -> Result<Vec<String>, Problem> {
    let mut notes = Vec::new();
    let rows = view.volumes();
    for name in volumes {
        let services = rows.iter().filter(|row| row.name == *name).flat_map(|row| &row.services);
        let is_lasting = |other: &str| other != app && view.app_spec(other).is_none_or(|spec| !spec.single_run);
        if let Some(service) = services.clone().find(|service| service.split('/').next().is_some_and(is_lasting)) {
            return Err(conflict(format!("{service} also uses volume {name}")).hint("stop that service first"));
        }
        let snapshots = view.snapshot_list(name).map(|list| list.snapshots).unwrap_or_default();
        let kept = snapshots.iter().filter(|row| row.origin == Origin::Restore.name() && !row.is_given_up).count();
        let bytes = view.backup_source(name).and_then(|source| source.last).map_or(0, |(_, bytes)| bytes);
        if kept >= REPLACED_MAX {
            let cli = cli_for(view.current_namespace());
            let hint = format!("delete one with `{cli} snapshot rm {name} ID`, so that this one can be undone");
            return Err(conflict(format!("volume {name} already keeps the data of {kept} restores")).hint(hint));
        }
        notes.push(match view.volume(name, None) {
            Err(_) => format!("volume {name} is created"),
            Ok(at) if !at.reachable => format!("volume {name} is created again, because {} is down", at.machine),
            Ok(_) if view.disk_room().is_some_and(|room| room <= bytes) => {
                format!("warning: volume {name} may be replaced for good, because of the namespace's disk limit")
            }
            Ok(_) => format!("volume {name} is replaced"),
        });
    }
    let others = view.volumes_of_app(app).into_iter().filter(|name| !volumes.contains(name));
    notes.extend(others.map(|name| format!("warning: volume {name} keeps its present data")));
    Ok(notes)
}

async fn replace(
    api: &Shared,
    app: &str,
    plan: &mut Plan,
    (exists, secrets): (bool, Secrets),
    replaced: &mut Vec<Replaced>,
    audience: &Audience,
) -> Result<(), Problem> {
    if exists {
        audience.note(format!("stopping {app}")).await;
        steps::stop(api, app).await?;
    } else {
        steps::deploy(api, app, &rialto_recovery::stopped(&plan.spec), secrets.clone()).await?;
        plan.check_backups(api).await?;
    }
    for (volume, from) in &plan.volumes {
        let place = steps::place(api, volume, None).await?;
        let existed = place.existing.is_some();
        let kept = steps::restore_volume(api, place, (volume, from), plan.place_of(volume), audience).await?;
        replaced.push(Replaced { volume: volume.clone(), existed, kept });
    }
    audience.note(format!("starting {app}")).await;
    if plan.changes_revision {
        steps::deploy(api, app, &plan.spec, secrets).await?;
    }
    // A revision with replicas has started them. The counts of a stopped app are only in its history.
    if !plan.changes_revision || plan.spec.services.values().all(|service| service.replicas == 0) {
        steps::start(api, app).await?;
    }
    Ok(())
}

/// `None` if there is nothing to undo, or if some replaced data could not stay.
fn undo_command(
    api: &Shared,
    app: &str,
    plan: &Plan,
    before: Option<Before>,
    replaced: &[Replaced],
    earlier: &BTreeMap<String, String>,
) -> Option<String> {
    let cli = cli_for(api.namespace());
    let revision = before.and_then(|before| before.revision).filter(|_| plan.changes_revision);
    let mut snapshots = Vec::new();
    for one in replaced.iter().filter(|one| one.existed) {
        snapshots.push(earlier.get(&one.volume).or(one.kept.as_ref())?.as_str());
    }
    if snapshots.is_empty() {
        return revision.map(|revision| format!("{cli} rollback {app} --revision {revision}"));
    }
    let revision = revision.map(|revision| format!(" --revision {revision}")).unwrap_or_default();
    Some(format!("{cli} app restore {app} --from {}{revision}", snapshots.join(",")))
}

/// Undoes a restore that has failed, as far as possible. Returns the state of the app in words.
async fn go_back(
    api: &Shared,
    app: &str,
    before: Option<Before>,
    replaced: Vec<Replaced>,
    audience: &Audience,
) -> String {
    let mut mixed = Vec::new();
    for Replaced { volume, kept, .. } in replaced.into_iter().rev() {
        let Some(kept) = kept else {
            mixed.push(volume);
            continue;
        };
        audience.note(format!("giving volume {volume} its data back")).await;
        if let Err(problem) = bring_back(api, &volume, kept.clone()).await {
            audience.note(format!("warning: {}; its data is in snapshot {kept}", sentence(&problem))).await;
            mixed.push(volume);
        }
    }
    let cli = cli_for(api.namespace());
    let resumed = match &before {
        None => steps::remove(api, app).await,
        Some(before) if mixed.is_empty() && before.spec.services.values().any(|service| service.replicas > 0) => {
            steps::start(api, app).await
        }
        Some(_) => Ok(()),
    };
    match (before, resumed) {
        (Some(_), _) if !mixed.is_empty() => {
            format!("{app} stays stopped, because only {} got restored data; restore it again", listed(mixed))
        }
        (Some(_), Err(_)) => format!("{app} has its earlier data, but is stopped; `{cli} start {app}` starts it"),
        (Some(_), Ok(())) => format!("{app} has the same data and revision as before"),
        (None, _) if !mixed.is_empty() => {
            format!("{app} was not started, and only {} got restored data", listed(mixed))
        }
        (None, _) => format!("{app} was not started"),
    }
}

/// Returns a volume to the snapshot of its restore, and deletes the snapshots of both steps. A volume keeps only a few.
async fn bring_back(api: &Shared, volume: &str, kept: String) -> Result<(), Problem> {
    let place = steps::place(api, volume, None).await?;
    let of_return = steps::restore_volume(api, place, (volume, &kept), None, &Audience::default()).await?;
    for id in of_return.into_iter().chain([kept]) {
        let snapshot = Segments(volume.into(), id);
        // One that stays lapses like any other.
        let _ = volume_snapshots::delete(api.clone(), Identity::Token, snapshot, Options(NoOptions {})).await;
    }
    Ok(())
}
