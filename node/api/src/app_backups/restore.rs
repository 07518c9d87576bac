//! Restores a whole app: it stops the app, replaces its volumes one by one, and starts it with the restored revision.
//!
//! If a step fails, the volumes that were already replaced get their data back, so the app never runs on a mixture.

use axum::response::Response;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::snapshots::{Origin, REPLACED_MAX};
use rialto_protocol::view::View;
use rialto_recovery::api::{AppRestoreBody, LATEST, RecoveryLine, Source};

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

/// A volume that has its restored data, and the snapshot with its earlier data.
type Replaced = (String, Option<String>);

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
    if before.is_none() {
        plan.spec = rialto_recovery::started(&plan.spec);
    }
    audience.note(format!("{app} gets {}", plan.summary)).await;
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
    let mut replaced = Vec::new();
    match replace(api, app, &plan, (before.is_some(), secrets), &mut replaced, audience).await {
        Ok(()) => Ok(RecoveryLine::Restored { undo: undo_command(api, app, &plan, before, &replaced) }),
        Err(problem) => {
            let outcome = go_back(api, app, before, replaced, audience).await;
            Err(Problem::new(problem.body().code, sentence(&problem)).hint(outcome))
        }
    }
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
        notes.push(match view.volume(name, None) {
            Err(_) => format!("volume {name} is created"),
            Ok(at) if !at.reachable => format!("volume {name} is created again, because {} is down", at.machine),
            Ok(_) if kept >= REPLACED_MAX => format!(
                "warning: volume {name} is replaced for good, because it already keeps the data of {kept} restores"
            ),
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
    plan: &Plan,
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
        replaced.push((volume.clone(), steps::restore_volume(api, place, (volume, from), audience).await?));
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

fn undo_command(api: &Shared, app: &str, plan: &Plan, before: Option<Before>, replaced: &[Replaced]) -> Option<String> {
    let cli = cli_for(api.namespace());
    let revision = before?.revision.filter(|_| plan.changes_revision);
    let snapshots: Vec<&str> = replaced.iter().filter_map(|(_, kept)| kept.as_deref()).collect();
    if snapshots.is_empty() {
        return revision.map(|revision| format!("{cli} rollback {app} --to {revision}"));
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
    for (volume, kept) in replaced.into_iter().rev() {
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
    let of_return = steps::restore_volume(api, place, (volume, &kept), &Audience::default()).await?;
    for id in of_return.into_iter().chain([kept]) {
        let snapshot = Segments(volume.into(), id);
        // One that stays lapses like any other.
        let _ = volume_snapshots::delete(api.clone(), Identity::Token, snapshot, Options(NoOptions {})).await;
    }
    Ok(())
}
