//! `rialto deploy`: submits an app and waits until it runs.
//!
//! `file` loads the Compose files, `paths` transfers the local paths that they mount, `build` builds their images, and
//! `secrets` stores their secrets. `admission` finds a refusal before anything is changed, and `origin` detects
//! another project of the same name. `older_peer` omits what an older peer would refuse. `selection` limits
//! the deploy to some services.
//!
//! While the command waits, `rollout` detects a
//! failed rollout, `readiness` decides when tasks are ready, and `progress` and `tree` report progress. `verdict`
//! words the result.

pub mod admission;
pub mod build;
pub mod file;
mod local_files;
pub mod offline;
pub mod older_peer;
pub mod origin;
pub mod paths;
mod problems;
pub mod progress;
pub mod readiness;
pub mod rollout;
pub mod secrets;
pub mod selection;
mod tree;
mod verdict;

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_client::{Client, Error, Wait};
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::plan::WordedPlan;
use rialto_protocol::api::{ErrorCode, Pulls, TaskRow, listed};
use rialto_protocol::model::AppSpec;
use tokio::time::{Instant, sleep};

use super::deadline::Deadline;
use super::plan;
use super::wait::retry;
use crate::args::Deploy;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, one_line, report};
use crate::prompt;
use build::Selection;
use paths::LocalPaths;
use progress::Progress;
use readiness::Readiness;
use rollout::{RolloutState, RolloutTracker};

/// The interval between progress updates, which is also the timeout of each long poll.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which the steward has reported on a change. Until then, its reports may describe an earlier one.
const REPORTED_AFTER: Duration = Duration::from_secs(3);

pub async fn deploy(client: &Client, out: Output, deploy: Deploy, deadline: &Deadline) -> Result<(), Failure> {
    let mut loaded = deadline.excluding(|| selection::read(&deploy.files, &deploy.services))?;
    file::warn(&loaded.warnings);
    origin::check(client, &loaded).await?;
    older_peer::adapt(client, &mut loaded.spec).await?;
    let mut selected = selection::Selection::of(client, &mut loaded, &deploy.services).await?;
    let secrets = secrets::load(&loaded.secrets, &loaded.app)?;
    let mut paths = LocalPaths::compare_selected(client, &mut loaded, &selected, Some(deadline)).await?;
    let selection = match (deploy.build, deploy.no_build) {
        (true, _) => Selection::All,
        (_, true) => Selection::None,
        _ => Selection::Needed,
    };
    let mut built = build::run(client, &mut loaded, selection, deadline).await?;
    let file::LoadedApp { app, mut spec, origin, .. } = loaded;
    let mut plan = plan::compare(client, &app, &mut spec, &secrets, &selected, deploy.resolve).await?;
    plan.notes.splice(0..0, selected.notes.drain(..).chain(paths.notes.drain(..)).chain(built.notes.drain(..)));
    secrets::protect_others(client, &app, &spec, &secrets, &selected.services).await?;
    show(&plan, deploy.show_secrets);
    let mut check = admission::describe(&spec, &secrets, &paths, built.users(&spec));
    check.services.clone_from(&selected.services);
    // The peer checks the images of every deploy, but only after the transfers.
    let has_transfers =
        !secrets.is_empty() || !check.built.is_empty() || spec.services.values().any(paths::needs_transfer);
    if has_transfers && spec.services.values().any(|service| service.image != "host") {
        client.check_images(&app, spec.clone()).await?;
    }
    let unplaceable = admission::require(client, &app, &check, !deploy.detach).await?;
    // An empty plan needs no confirmation.
    if !plan.is_empty() || !check.seeded.is_empty() {
        deadline.excluding(|| prompt::confirm(&format!("deploy {app}?"), deploy.yes))?;
    }
    built.import(client, deadline).await?;
    let created = paths.transfer(client, &app, &spec, deadline).await?;
    let mut awaited = Vec::new();
    for (name, part) in selected.awaited(&app, &spec).into_iter().filter(|_| !deploy.detach) {
        awaited.push((name, track_readiness(client, &app, &part).await?, part));
    }
    let before = rollout::latest_rollouts(client, &app).await;
    let changed = match secrets::deploy(client, &app, &spec, &secrets, &selected.services, origin.new_change()).await {
        Ok(changed) => changed,
        Err(error) => {
            // After any other error, the deploy may still take effect.
            if matches!(error, Error::Refused(_)) {
                created.remove(client).await;
            }
            return Err(error.into());
        }
    };
    match (changed.changed, changed.copies) {
        (false, _) => report(format!("{app} is already up to date")),
        (true, 1) => report(format!("{app} accepted; stored only on this peer so far")),
        (true, copies) => report(format!("{app} accepted; stored on {copies} peers")),
    }
    // If nothing changed, report the state of the previous change.
    let before = if changed.changed { before } else { BTreeMap::new() };
    let mut trackers = Vec::new();
    for (name, ..) in &awaited {
        trackers.push(RolloutTracker::of(client, Name::of(name), before.clone()).await?);
    }
    for ((name, readiness, part), mut tracker) in awaited.into_iter().zip(trackers) {
        tracker.awaits_retry = !changed.changed;
        wait_until_ready(client, Name::of(&name), &part, readiness, Some(&tracker), deadline).await?;
    }
    if let Some(reason) = unplaceable {
        report(format!("warning: {}", one_line(&reason)));
    }
    report_urls(client, &app, &selected.part_of(&spec)).await;
    out.data(&changed, String::new)
}

/// Prints the URLs of the services in `spec`. The deploy has succeeded, so a failure to list them is no error.
async fn report_urls(client: &Client, app: &str, spec: &AppSpec) {
    if spec.routes().next().is_none() {
        return;
    }
    let Ok(listed) = client.routes_here().await else { return };
    let own = listed.data.routes.iter().filter(|row| row.app == app && spec.services.contains_key(&row.service));
    for row in own.clone() {
        report(one_line(&match row.reason.as_ref().filter(|_| row.state == "refused") {
            Some(reason) => format!("warning: the route {} of {} is not served: {reason}", row.host, row.service),
            None => format!("{app}.{} is at {}", row.service, row.url),
        }));
    }
    super::route::certificate_notes(own).into_iter().for_each(report);
}

/// Returns the spec of an app, or `None` if the app is not deployed.
pub async fn deployed_spec(client: &Client, app: &str) -> Result<Option<AppSpec>, Failure> {
    match client.app(app).await {
        Ok(answer) => Ok(Some(answer.data.spec)),
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Prints the whole plan on a terminal, and only its notes otherwise.
fn show(plan: &WordedPlan, show_secrets: bool) {
    if prompt::is_interactive() {
        report(plan::format(plan, false, show_secrets).trim_end());
    } else {
        plan.notes.iter().for_each(|note| report(format!("note: {note}")));
    }
}

/// Starts tracking readiness. Call this before the change, so that existing tasks are ignored.
pub async fn track_readiness(client: &Client, app: &str, spec: &AppSpec) -> Result<Readiness, Failure> {
    let mut readiness = Readiness::new(spec);
    readiness.ignore_existing(&client.tasks(Some(app), true).await?.data.tasks);
    Ok(readiness)
}

/// Waits until the named app, service or task is ready. Fails early on a crash loop, a failed job or a failed rollout.
pub async fn wait_until_ready(
    client: &Client,
    name: Name<'_>,
    spec: &AppSpec,
    mut readiness: Readiness,
    tracker: Option<&RolloutTracker>,
    deadline: &Deadline,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let Name { whole, app, .. } = name;
    let mut progress = Progress::new(app, spec);
    if name.slot.is_some() {
        progress.ignore_replica_counts();
    }
    loop {
        let left = deadline.left();
        let answer = retry(async || wait_running(client, name, left.min(POLL_INTERVAL)).await).await;
        let rollout_state = match tracker {
            Some(tracker) => retry(async || tracker.rollout_state(client).await).await?,
            None => RolloutState::Done,
        };
        if let RolloutState::Failed(failure) = rollout_state {
            return Err(failure);
        }
        match answer {
            Ok(tasks) => {
                progress.see(&news(&readiness, &tasks, false), &[], &[]);
                verdict::check_jobs(&readiness, &tasks)?;
                if let Some(rest) = readiness.left(&tasks, Instant::now().into_std()) {
                    sleep(rest.min(left)).await;
                    if left > POLL_INTERVAL {
                        continue;
                    }
                    verdict::check_crashes(&readiness, &tasks)?;
                }
                if matches!(rollout_state, RolloutState::InProgress) && left > POLL_INTERVAL {
                    // All tasks run, but the rollout is still monitored and may be rolled back.
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                let state = verdict::describe(spec, &readiness, &tasks, begun.elapsed().as_secs_f64())?;
                report(format!("{whole} {state}"));
                return Ok(());
            }
            Err(error) if error.code() == Some(ErrorCode::TimedOut) => {
                let mut tasks = retry(async || client.tasks(Some(whole), false).await).await?.data;
                let pulls = pulls(client, app, &progress, &tasks.tasks).await;
                if !pulls.unanswered.is_empty() {
                    tasks.remarks.push(format!("no answer from {} about image pulls", listed(pulls.unanswered)));
                }
                let is_early = begun.elapsed() < REPORTED_AFTER && left > POLL_INTERVAL;
                progress.see(&news(&readiness, &tasks.tasks, is_early), &tasks.remarks, &pulls.found.pulls);
                verdict::check_jobs(&readiness, &tasks.tasks)?;
                verdict::check_crashes(&readiness, &tasks.tasks)?;
                if let RolloutState::StoppedEarlier(failure) = &rollout_state
                    && !is_early
                {
                    return Err(failure.clone());
                }
                if let RolloutState::AwaitsPromotion(service) = &rollout_state
                    && readiness.has_canaries(service, &tasks.tasks, Instant::now().into_std())
                {
                    report(format!(
                        "canaries of {service} are ready; update the other tasks with `rialto rollout promote \
                         {service}`"
                    ));
                    return Ok(());
                }
                if left > POLL_INTERVAL {
                    continue;
                }
                let is_rollout = tasks.tasks.iter().any(|row| row.outdated && progress::serves(row));
                let (goal, seconds) = (if is_rollout { "updated" } else { "running" }, deadline.timeout().as_secs());
                let message = format!("{whole} is not {goal} after {seconds} s: {}", progress.summary());
                let failure = Failure::new(Exit::TimedOut, message);
                return Err(failure
                    .hint(format!("the app stays deployed and the cluster keeps trying; see `rialto ps {whole}`")));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the rows without the failures of earlier changes. If it `is_early`, pending tasks have no reason either.
fn news(readiness: &Readiness, rows: &[TaskRow], is_early: bool) -> Vec<TaskRow> {
    let mut rows: Vec<TaskRow> = rows.iter().filter(|row| !readiness.is_old_failure(row)).cloned().collect();
    rows.iter_mut().filter(|row| is_early && row.state == "pending").for_each(|row| row.reason = None);
    rows
}

/// Returns the named tasks once they run. The error has the code `timed_out` if that takes longer than `at_most`.
async fn wait_running(client: &Client, name: Name<'_>, at_most: Duration) -> Result<Vec<TaskRow>, Error> {
    match name.slot {
        Some(_) => Ok(vec![client.task(name.whole, Some((Wait::Running, at_most))).await?.data]),
        None => Ok(client.wait(name.whole, Wait::Running, at_most).await?.data.tasks),
    }
}

/// Returns the image pulls that tasks are waiting for. After an error, the tasks are shown as starting.
async fn pulls(client: &Client, app: &str, progress: &Progress, tasks: &[TaskRow]) -> Gathered<Pulls> {
    let begins = |row: &TaskRow| matches!(row.state.as_str(), "accepted" | "starting");
    match progress.is_live() && tasks.iter().any(begins) {
        true => client.pulls_gathered(app).await.map(|answer| answer.data).unwrap_or_default(),
        false => Gathered::default(),
    }
}
