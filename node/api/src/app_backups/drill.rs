//! Runs a drill: it restores an app's backups into an isolated copy, checks that copy, and removes it.
//!
//! The copy's spec has a mark, and is removed last. The worker of drills therefore finds whatever a crash leaves.
//!
//! - `running`: follows or awaits a drill that already runs.
//! - `storage`: creates and fills the copy's volumes.
//! - `guard`: ends a drill that takes what the live app needs.

mod guard;
mod running;
mod storage;

use std::time::Duration;

use axum::response::Response;
use rialto_node_workers::drills::report;
use rialto_node_workers::system_task::new_change;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::drill::{DrillMark, DrillReport, DrillRun, TIMEOUT_MS_MAX, command_fault};
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::view::TaskFilter;
use rialto_recovery::api::{BackupPlace, DrillBody, RecoveryLine, Source, VOLUMES};
use rialto_recovery::copy::{PREFIX, isolate, with_needed_services};
use rialto_recovery::readiness::{awaited_jobs, timeout_ms};
use tokio::time::{Instant, sleep};

use self::guard::Guard;
use self::running::Admission;
use super::plan::{Plan, check_deploy, present_app};
use super::probe::Probe;
use super::steps::{self, conflict};
use super::{Audience, prefixed, require_upgraded_members, respond, scoped};
use crate::apps::admission::{Secrets, until_not_busy};
use crate::apps::placement_error;
use crate::apps::validate::check_app_name;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::{Shared, volumes};

/// The author of the changes that no user has asked for. No user's name contains a space.
pub const AUTHOR: &str = "drill service";
const DISCONNECTED: &str = "its client has disconnected";
/// The maximum length of the error in a report, in characters.
const ERROR_CHARS_MAX: usize = 1_000;
/// How long the tasks of a copy may keep its volumes in use, and the interval between attempts to remove those.
const REMOVAL_TIME: Duration = Duration::from_secs(120);
const REMOVAL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an abandoned restore may take to end. It could record its volume meanwhile.
const ABANDON_TIME: Duration = Duration::from_secs(3);

/// `POST /v1/apps/{app}/drill`.
pub async fn start(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    Json(mut body): Json<DrillBody>,
) -> Result<Response, Problem> {
    check_app_name(&app)?;
    crate::restore_holds::require_free_data(&api, &app).await?;
    let asked = app.clone();
    let spec = api.read(move |view| present_app(view, &asked)).await??;
    let source = check_request(&spec, &mut body)?;
    require_upgraded_members(&api, "a drill").await?;
    respond(&api, |api, audience| async move {
        let admission = tokio::select! {
            admission = Box::pin(running::admit(&api, &app, &source, &body, &audience)) => admission?,
            () = audience.left() => return Err(conflict(DISCONNECTED.into())),
        };
        let outcome = match admission {
            Admission::Followed(outcome) => outcome,
            Admission::Turn(_turn) => {
                // A wrong ID is no failed drill.
                let plan = Plan::new(&api, &app, source, None, BackupPlace::default()).await?;
                run(&api, &app, Ok(plan), &body, &audience).await?
            }
        };
        let took_ms = outcome.map_err(|problem| prefixed(&format!("the drill of {app} failed"), problem))?;
        Ok(RecoveryLine::Passed { took_ms })
    })
}

/// Checks a request, and fills in the service of its command.
fn check_request(spec: &AppSpec, body: &mut DrillBody) -> Result<Source, Problem> {
    let invalid = |place: &str, message: String| Err(Problem::invalid(message).at(place));
    if let Some(message) = command_fault(&body.command) {
        return invalid("command", message);
    }
    if body.timeout_ms.is_some_and(|ms| !(1..=TIMEOUT_MS_MAX).contains(&ms)) {
        return invalid("timeout_ms", "the timeout must be above 0 and at most a day".into());
    }

    let servers: Vec<&String> =
        spec.services.iter().filter(|(_, service)| !service.is_batch()).map(|(name, _)| name).collect();
    let lasting: Vec<&String> =
        spec.services.keys().filter(|name| servers.contains(name) || spec.is_presumed_job(name)).collect();
    let candidates = if servers.is_empty() { &lasting } else { &servers };
    let choices = || listed(lasting.iter().map(ToString::to_string));
    match (&body.service, &candidates[..]) {
        (Some(_), _) if body.command.is_empty() => return invalid("service", "a service needs a command".into()),
        _ if body.command.is_empty() => {}
        _ if lasting.is_empty() => {
            return invalid(
                "command",
                "the command needs a service that keeps running, and the app has only jobs".into(),
            );
        }
        (Some(service), _) if !lasting.contains(&service) => {
            return invalid("service", format!("the command needs a service that keeps running: {}", choices()));
        }
        (None, [only]) => body.service = Some(only.to_string()),
        (None, _) => {
            return invalid("service", format!("name the service of the command as APP.SERVICE: {}", choices()));
        }
        _ => {}
    }
    match Source::parse(body.from.as_deref().unwrap_or(VOLUMES)) {
        Ok(Source::Snapshots(_)) => invalid("from", "a drill reads backups, not snapshots".into()),
        parsed => parsed.or_else(|message| invalid("from", message)),
    }
}

/// Runs a scheduled drill. The caller has the app's turn. It fails only if it reports nothing.
pub async fn run_scheduled(api: &Shared, app: &str) -> Result<(), Problem> {
    let plan = Plan::new(api, app, Source::Volumes, None, BackupPlace::default()).await;
    // The report has the outcome.
    let _ = Box::pin(run(api, app, plan, &DrillBody::default(), &Audience::default())).await?;
    Ok(())
}

/// Runs a drill between its two reports. The outer error is that of a report, and the inner one that of the drill.
async fn run(
    api: &Shared,
    app: &str,
    plan: Result<Plan, Problem>,
    body: &DrillBody,
    audience: &Audience,
) -> Result<Result<u64, Problem>, Problem> {
    // The request may have waited for another drill.
    crate::restore_holds::require_free_data(api, app).await?;

    let copy = format!("{PREFIX}{}", &new_change().hex()[20..]);
    let _turn = api.context.drills.turn_of(api.namespace(), &copy);
    let began = api.read(|view| view.cluster_time()).await?;
    let mut latest = DrillRun::default();
    latest.started_at = began;
    latest.asked_by = api.user();
    if let Ok(plan) = &plan {
        latest.subject = running::subject(api, app, plan, body).await?;
    }
    let guard = Guard::new(api, app, &copy).await?;
    let scoped = scoped(api);
    let begin = |report: &mut DrillReport| {
        report.running_since = Some(began);
        report.latest = Some(latest.clone());
    };
    report(&scoped, app, begin).await?;

    let rehearsal = async { rehearse(api, app, &copy, plan?, body, audience).await };
    let (outcome, is_abandoned) = tokio::select! {
        outcome = Box::pin(rehearsal) => (Some(outcome), false),
        harm = guard.until_harm() => (Some(Err(harm)), true),
        () = audience.left() => (None, true),
    };
    if api.closing.is_cancelled() {
        return Err(Problem::going_down());
    }
    let outcome = match outcome {
        // The disk limit may have killed a task of the copy, which explains the failure better than its exit code.
        Some(Err(problem)) if !is_abandoned => Some(Err(guard.check().await.err().unwrap_or(problem))),
        outcome => outcome,
    };
    if is_abandoned {
        sleep(ABANDON_TIME).await;
    }

    // The caller's token may have ended meanwhile.
    let daemon = Shared::of_daemon(api.api.clone(), api.namespace(), AUTHOR);
    if let Err(problem) = remove_copy(&daemon, &copy).await {
        audience.note(format!("warning: the copy {copy} stays until it can be removed: {}", sentence(&problem))).await;
    }

    latest.ended_at = Some(daemon.read(|view| view.cluster_time()).await?);
    let reported = report(&scoped, app, |report| {
        report.running_since = None;
        report.latest = Some(latest);
        match &outcome {
            Some(Ok(took_ms)) => report.passed = Some((began, *took_ms)),
            Some(Err(problem)) => report.failed = Some((began, one_line(&sentence(problem)))),
            None => {}
        }
    });
    reported.await?;
    Ok(outcome.unwrap_or_else(|| Err(conflict(DISCONNECTED.into()))))
}

fn one_line(text: &str) -> String {
    text.chars().take(ERROR_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Restores and checks the copy. Returns the time until it was healthy, in ms.
async fn rehearse(
    api: &Shared,
    app: &str,
    copy: &str,
    plan: Plan,
    body: &DrillBody,
    audience: &Audience,
) -> Result<u64, Problem> {
    let began = Instant::now();
    let namespace = api.namespace().to_string();
    let priority = api.read(move |view| view.namespace(&namespace).map_or(0, |one| one.policy.priorities.0)).await?;
    let named = body.service.as_deref();
    let mut isolated = isolate(&with_needed_services(&plan.spec, named), &DrillMark::new(app, api.me), priority);
    let filter = TaskFilter { app: Some(app.into()), ..TaskFilter::default() };
    let jobs = awaited_jobs(&plan.spec, &api.read(move |view| view.tasks(&filter)).await?, named);
    let loads = loads(app, &plan)?;
    audience.note(format!("restoring {} as {copy}", plan.summary)).await;
    if isolated.spec.services.values().all(|service| service.replicas == 0) {
        audience.note("note: only scheduled services would run, so the drill only restores the volumes").await;
    }
    let lacks = (!isolated.omitted.is_empty()).then(|| format!("the copy lacks {}", listed(isolated.omitted.clone())));
    if let Some(lacks) = &lacks {
        audience.note(format!("note: {lacks}")).await;
    }
    // A restore would keep the present values too.
    let values =
        plan.secrets(api, app).await?.into_iter().filter_map(|one| Some((one.name, one.present.or(one.saved)?)));
    let mut secrets: Secrets = values.map(|(name, value)| (format!("{copy}/{name}"), value)).collect();
    let mounted = rialto_recovery::manifest::own_secrets(&isolated.spec);
    secrets.retain(|(name, _)| mounted.iter().any(|own| *name == format!("{copy}/{own}")));
    check_deploy(api, copy, &isolated.spec, &secrets).await?;
    let mut running = isolated.spec.clone();
    running.services.retain(|_, service| service.replicas > 0);
    api.read(move |view| placement_error(view, &running)).await?.map_or(Ok(()), Err)?;
    steps::deploy(api, copy, &rialto_recovery::stopped(&isolated.spec), secrets).await?;
    storage::restore(api, app, copy, &plan, &mut isolated.spec, audience).await?;
    steps::deploy(api, copy, &isolated.spec, Secrets::new()).await?;
    let timeout = Duration::from_millis(body.timeout_ms.unwrap_or_else(|| timeout_ms(&plan.spec)));
    let probe = Probe { api, copy, spec: &isolated.spec, jobs: &jobs, timeout, audience };
    let checked = async {
        for (volume, service, command) in loads {
            probe.until_healthy(Some(service)).await?;
            probe.load(service, command, volume).await?;
        }
        let took = probe.until_healthy(None).await?.saturating_duration_since(began);
        for (service, command) in commands(&plan.spec, body) {
            probe.run(service, command).await?;
        }
        Ok(u64::try_from(took.as_millis()).unwrap_or(u64::MAX))
    };
    checked.await.map_err(|problem: Problem| {
        let logs = format!("see `{} logs {copy}`", cli_for(api.namespace()));
        Problem::new(problem.body().code, sentence(&problem))
            .hint(lacks.map_or(logs.clone(), |lacks| format!("{lacks}; {logs}")))
    })
}

/// A volume with a dump, and the service and the command that load it.
type Load<'a> = (&'a str, &'a str, &'a [String]);

fn loads<'a>(app: &str, plan: &'a Plan) -> Result<Vec<Load<'a>>, Problem> {
    let load = |volume: &'a String| {
        let mounts = |service: &String| {
            let names = plan.spec.services[service].container.mounts.volumes.iter().filter_map(|one| one.name.as_ref());
            names.clone().any(|name| name.of(app) == *volume)
        };
        let found = plan.spec.drill_policies().find(|(service, policy)| !policy.load.is_empty() && mounts(service));
        found.map(|(service, policy)| (volume.as_str(), service.as_str(), &policy.load[..])).ok_or_else(|| {
            let problem = conflict(format!("the newest backup of volume {volume} is a dump"));
            problem.hint("set x-rialto.drill.load on its service to a command that reads the dump")
        })
    };
    plan.dumps.iter().map(load).collect()
}

/// The commands that must succeed, each with its service.
fn commands<'a>(spec: &'a AppSpec, body: &'a DrillBody) -> Vec<(&'a str, &'a [String])> {
    match &body.service {
        Some(service) if !body.command.is_empty() => vec![(service, &body.command)],
        _ => {
            let stated = spec.drill_policies().filter(|(_, policy)| !policy.command.is_empty());
            stated.map(|(service, policy)| (service.as_str(), &policy.command[..])).collect()
        }
    }
}

/// Whether a volume belongs to the copy of a drill. This peer may not have learnt of that copy yet.
pub async fn is_volume_of_copy(api: &Shared, volume: &str) -> Result<bool, Problem> {
    let Some((app, _)) = volume.split_once('/').filter(|(app, _)| app.starts_with(PREFIX)) else { return Ok(false) };
    let app = app.to_string();
    api.read(move |view| view.app_spec(&app).is_none_or(|spec| spec.drill_mark().is_some())).await
}

/// Removes a copy with its volumes and secrets. Any other app stays as it is.
pub async fn remove_copy(api: &Shared, copy: &str) -> Result<(), Problem> {
    let asked = copy.to_string();
    if !api.read(move |view| view.app_spec(&asked).is_some_and(|spec| spec.drill_mark().is_some())).await? {
        return Ok(());
    }
    steps::stop(api, copy).await?;
    let began = Instant::now();
    let own = format!("{copy}/");
    loop {
        let asked = copy.to_string();
        let (claims, mut rows) = api.read(move |view| (view.claims(&asked), view.volumes())).await?;
        rows.retain(|row| row.name.starts_with(&own) && row.state != "gone");
        // A task that is still starting could create another volume.
        let is_in_use = claims.iter().any(|claim| claim.reachable && !rialto_protocol::api::has_ended(&claim.row));
        if rows.is_empty() && !is_in_use {
            break;
        }
        if began.elapsed() > REMOVAL_TIME {
            return Err(Problem::new(ErrorCode::TimedOut, "its tasks do not end, or its volumes are still in use"));
        }
        for row in rows.iter().filter(|_| !is_in_use) {
            match volumes::remove_by_force(api, &row.id).await {
                Err(problem) if !matches!(problem.body().code, ErrorCode::Denied | ErrorCode::NotFound) => {
                    return Err(problem);
                }
                _ => {}
            }
        }
        sleep(REMOVAL_INTERVAL).await;
    }
    for secret in api.read(|view| view.secrets()).await?.into_iter().filter(|secret| secret.name.starts_with(&own)) {
        let stored = qualify(api.namespace(), &secret.name);
        until_not_busy(|| async { Ok(api.secrets.put_as(api.caller.scope.clone(), stored.clone(), None).await?) })
            .await?;
    }
    steps::remove(api, copy).await
}
