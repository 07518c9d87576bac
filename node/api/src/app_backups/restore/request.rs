//! Checks a restore before anything changes, tells the user what it will do, and records it.

use std::sync::Arc;

use rialto_node_workers::system_task::new_change;
use rialto_protocol::api::plan::summary;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::RestoreChange;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::restore::{AppBefore, Restore, RestoreSource, VolumeRestore};
use rialto_protocol::model::snapshots::{Origin, REPLACED_MAX};
use rialto_protocol::view::View;
use rialto_recovery::api::{AppRestoreBody, Source};
use rialto_recovery::revision::{jobs_that_run, size_of_volume, stays_stopped};

use super::app_steps::{adapt_revision, secrets_of};
use super::submit;
use crate::Shared;
use crate::app_backups::plan::{Plan, check_deploy, present_app, present_revision};
use crate::app_backups::steps::conflict;
use crate::app_backups::{Audience, prefixed, require_upgraded_members};
use crate::http::error::Problem;
use crate::volume_restores::room;

pub(super) enum Answer {
    /// The dry run has passed.
    Planned {
        from: String,
    },
    Begun(ChangeId),
}

/// The app at the time of the request.
struct Present {
    /// `None` if it does not exist.
    spec: Option<AppSpec>,
    before: Option<AppBefore>,
    /// The restore that holds it, and whether that is stalled.
    unfinished: Option<(Arc<Restore>, bool)>,
}

fn present(view: View<'_>, app: &str) -> Result<Present, Problem> {
    let spec = match present_app(view, app) {
        Err(problem) if problem.body().code == ErrorCode::NotFound => None,
        found => Some(found?),
    };

    let unfinished = view.restore_of(app).filter(|restore| restore.holds_app());
    let before = match &unfinished {
        Some(restore) => restore.before.clone(),
        None => spec.as_ref().map(|spec| AppBefore::of(spec, present_revision(view, app))),
    };
    let unfinished = unfinished.map(|restore| {
        let is_stalled = view.restore_wait(app, &restore).is_stalled;
        (restore, is_stalled)
    });
    Ok(Present { spec, before, unfinished })
}

pub(super) async fn begin(
    api: &Shared,
    app: &str,
    from: Source,
    body: AppRestoreBody,
    audience: &Audience,
) -> Result<Answer, Problem> {
    let asked = app.to_string();
    let present = api.read(move |view| present(view, &asked)).await??;

    let is_app_backup = matches!(from, Source::Backup(_));
    let place = body.place.target.clone().zip(body.place.secret.clone());
    let mut plan = Plan::new(api, app, from, body.revision.clone(), body.place).await?;
    let source = RestoreSource { from: plan.from.clone(), is_app_backup, revision: body.revision, place };

    if let Some((running, false)) = &present.unfinished {
        if running.source != source || running.withdrawal.is_some() {
            let cli = cli_for(api.namespace());
            let hint = format!("`{cli} app restore {app} --follow` waits for it, and `{cli} app cancel {app}` ends it");
            return Err(conflict(format!("a restore of {app} is already running")).hint(hint));
        }
        audience.note(format!("{} has already begun this restore", running.author)).await;
        return Ok(if body.dry_run { Answer::Planned { from: plan.from } } else { Answer::Begun(running.id) });
    }

    let volumes = rehearse(api, app, &mut plan, (&source, &present), audience).await?;
    let mut restore = Restore::new(new_change(), &api.user(), api.caller.scope.role, source, volumes);
    restore.before = present.before;
    if let Some((stalled, _)) = &present.unfinished {
        restore.clone().succeed(stalled).map_err(Problem::invalid)?;
        audience.note(format!("this takes the place of the stalled restore that {} began", stalled.author)).await;
    }
    if body.dry_run {
        return Ok(Answer::Planned { from: plan.from });
    }

    require_upgraded_members(api, "the restore of a whole app").await?;
    let id = restore.id;
    let replaces = present.unfinished.map(|(stalled, _)| stalled.id);
    submit(api, app, RestoreChange::Begin { restore: Box::new(restore), replaces }).await?;
    Ok(Answer::Begun(id))
}

/// Makes every check that the steps will make, and says what they change. Returns the volumes in their order.
async fn rehearse(
    api: &Shared,
    app: &str,
    plan: &mut Plan,
    (source, present): (&RestoreSource, &Present),
    audience: &Audience,
) -> Result<Vec<VolumeRestore>, Problem> {
    if let Some(volume) = plan.dumps.first() {
        let problem = conflict(format!("the newest backup of volume {volume} is a dump"));
        return Err(problem.hint("load the dump into an empty volume, or restore a backup of the whole app"));
    }
    audience.note(format!("{app} gets {}", plan.summary)).await;

    let spec = present.spec.as_ref();
    if plan.changes_revision {
        plan.spec = adapt_revision(api, app, &plan.spec, (source, present.before.as_ref())).await?;
    }
    let (secrets, warnings) = secrets_of(api, app, plan).await?;
    for note in changes(app, plan, source, present).into_iter().chain(warnings) {
        audience.note(note).await;
    }

    let asked = (app.to_string(), Vec::from_iter(plan.volumes.keys().cloned()));
    let (mut volumes, notes) = api.read(move |view| consequences(view, &asked.0, &asked.1)).await??;
    for note in notes {
        audience.note(note).await;
    }
    if plan.changes_revision {
        check_deploy(api, app, &plan.spec, &secrets).await?;
    }

    // Only its spec tells where the backups of a removed app's volumes are.
    plan.check_backups(api, spec.is_some(), audience).await?;
    let mut taken = room::Taken::default();
    for volume in &mut volumes {
        let name = &volume.name;
        let place = plan.place_of(name);
        volume.from.clone_from(&plan.volumes[name]);
        volume.is_at_named_place = place.is_some();
        if spec.is_none() && place.is_none() {
            continue;
        }

        let fits = room::check(api, name, &volume.from, place, size_of_volume(&plan.spec, app, name), &mut taken).await;
        let loss = fits.map_err(|problem| prefixed(&format!("volume {name}"), problem))?;
        if let Some(reason) = loss
            && !volume.may_create
        {
            audience.note(format!("warning: volume {name} is replaced for good, with no undo: {reason}")).await;
            volume.may_discard = true;
        }
    }

    // A failure can go back as long as only volumes with an undo have changed.
    volumes.sort_by_key(|volume| volume.may_discard || volume.may_create && volume.former.is_some());
    Ok(volumes)
}

/// Says what happens to the services, and what keeps its present data without being a named volume.
fn changes(app: &str, plan: &Plan, source: &RestoreSource, present: &Present) -> Vec<String> {
    let mut notes = Vec::new();
    if plan.changes_revision {
        let changes = present.spec.as_ref().map(|spec| summary("", spec, &plan.spec)).unwrap_or_default();
        notes.extend((!changes.is_empty()).then(|| format!("the revision changes{changes}")));
        let jobs = jobs_that_run(&plan.spec, present.spec.as_ref());
        notes.extend(jobs.iter().map(|job| format!("warning: the job {app}.{job} runs again, on the restored data")));
    }

    if present.before.as_ref().is_some_and(|before| before.running.is_empty()) {
        notes.push(format!("{app} is stopped, and starts once it is restored"));
    }
    for (name, service) in &plan.spec.services {
        if stays_stopped(source, present.before.as_ref(), name) {
            notes.push(format!("{app}.{name} stays stopped"));
        }

        let mounts = &service.container.mounts;
        let binds = mounts.binds.iter().filter(|bind| !bind.read_only && !mounts.docker_api.contains(&bind.path));
        let binds = binds.map(|bind| format!("the bind mount {}", bind.host));
        let anonymous = mounts.volumes.iter().filter(|volume| volume.name.is_none());
        let anonymous = anonymous.map(|volume| format!("the anonymous volume at {}", volume.path));
        notes.extend(binds.chain(anonymous).map(|what| format!("warning: {what} of {name} keeps its present data")));
    }
    notes
}

/// Says what happens to each volume. Fails if one cannot be replaced.
fn consequences(view: View<'_>, app: &str, names: &[String]) -> Result<(Vec<VolumeRestore>, Vec<String>), Problem> {
    let mut volumes = Vec::new();
    let mut notes = Vec::new();
    let rows = view.volumes();
    let mounted = view.volumes_of_app(app);
    let exists = view.app_spec(app).is_some();

    for name in names {
        let rows = || rows.iter().filter(|row| row.name == *name);
        let is_lasting = |other: &str| other != app && view.app_spec(other).is_none_or(|spec| !spec.single_run);
        let mut services = rows().flat_map(|row| &row.services);
        if let Some(service) = services.find(|service| service.split('/').next().is_some_and(is_lasting)) {
            return Err(conflict(format!("{service} also uses volume {name}")).hint("stop that service first"));
        }

        // A move that has handed the volume over cannot fail any more, and deletes its snapshots.
        if let Some(reason) = view.transit_reason(&qualify(view.current_namespace(), name))
            && view.volume(name, None).is_ok_and(|at| at.reachable)
        {
            return Err(conflict(reason).hint("repeat the restore afterwards"));
        }

        let former = view.volume(name, None).ok();
        let destination = view.plan_restore(name, None)?;
        let may_create = destination.existing.is_none();
        if !may_create && !view.knows_app_restores(&destination.peer) {
            require_room_for_undo(view, name)?;
        }

        let is_missing = rows().any(|row| row.state == "missing");
        notes.push(match &former {
            None => format!("volume {name} is created"),
            Some(at) if !at.reachable => {
                format!("warning: volume {name} is created again, with no undo, because {} is down", at.machine)
            }
            Some(_) if may_create || is_missing => {
                format!("warning: volume {name} has lost its data, so it has no undo")
            }
            Some(_) => format!("volume {name} is replaced"),
        });

        volumes.push(VolumeRestore {
            name: name.clone(),
            was_unused: exists && former.is_none() && !mounted.contains(name),
            former: former.map(|at| at.volume.id),
            may_create,
            may_discard: is_missing,
            ..VolumeRestore::default()
        });
    }

    let others = mounted.iter().filter(|name| !names.contains(name));
    notes.extend(others.map(|name| format!("warning: volume {name} keeps its present data")));

    let older = view.machines_ignoring_restores();
    if !older.is_empty() {
        notes
            .push(format!("warning: until it is upgraded, {} does not refuse changes during a restore", listed(older)));
    }
    Ok((volumes, notes))
}

/// An older machine discards no snapshot for a further restore. It would replace the data for good instead.
fn require_room_for_undo(view: View<'_>, name: &str) -> Result<(), Problem> {
    let snapshots = view.snapshot_list(name).map(|list| list.snapshots).unwrap_or_default();
    let kept = snapshots.iter().filter(|row| row.origin == Origin::Restore.name() && !row.is_given_up).count();
    if kept < REPLACED_MAX {
        return Ok(());
    }

    let cli = cli_for(view.current_namespace());
    let hint = format!("delete one with `{cli} snapshot rm {name} ID`, so that this one can be undone");
    Err(conflict(format!("volume {name} already keeps the data of {kept} restores")).hint(hint))
}
