//! `rialto deploy`: submits an app and waits until it runs.
//!
//! `file` loads the Compose files and `secrets` stores their secrets. While the command waits, `rollout` detects a
//! failed rollout, `readiness` decides when tasks are ready, and `progress` and `tree` report progress.

mod beside;
pub mod fate;
pub mod file;
mod progress;
mod settling;
mod tree;

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_client::{Client, Wait, new_change};
use rialto_protocol::api::{ErrorCode, PullRow, TaskRow};
use rialto_protocol::model::AppSpec;
use rialto_protocol::plan::Plan;
use tokio::time::{Instant, sleep};

use super::plan;
use super::wait::again;
use crate::args::Deploy;
use crate::ask;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, say};
use fate::{Fate, Turn};
use progress::Progress;
use settling::Settling;

/// The interval between progress updates, which is also the timeout of each long poll.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub async fn deploy(client: &Client, out: Output, deploy: Deploy) -> Result<(), Failure> {
    let file::Wanted { app, mut spec, secrets, warnings, .. } = file::read(&deploy.files)?;
    file::warn(&warnings);
    let secrets = beside::secrets(&secrets, &app)?;
    let plan = plan::beside(client, &app, &mut spec, deploy.resolve).await?;
    show(&plan);
    // An empty plan needs no confirmation.
    if !plan.is_empty() {
        ask::confirm(&format!("deploy {app}?"), deploy.yes)?;
    }
    let settling = match deploy.detach {
        true => None,
        false => Some(settling(client, &app, &spec).await?),
    };
    beside::set(client, secrets).await?;
    let before = fate::standing(client, &app).await;
    let changed = client.deploy_as_planned(&app, spec.clone(), new_change()).await?.data;
    match (changed.changed, changed.copies) {
        (false, _) => say(format!("{app} is already up to date")),
        (true, 1) => say(format!("{app} accepted; stored only on this peer so far")),
        (true, copies) => say(format!("{app} accepted; stored on {copies} peers")),
    }
    if let Some(settling) = settling {
        // If nothing changed, report the state of the previous change.
        let before = if changed.changed { before } else { BTreeMap::new() };
        let name = Name::of(&app);
        let fate = Fate::of(client, name, before).await?;
        settled(client, name, &spec, settling, Some(&fate), deploy.timeout).await?;
    }
    out.data(&changed, String::new)
}

/// Prints the whole plan on a terminal, and only its notes otherwise.
fn show(plan: &Plan) {
    if ask::somebody_is_there() {
        say(plan::tree(plan, false).trim_end());
    } else {
        plan.notes.iter().for_each(|note| say(format!("note: {note}")));
    }
}

/// Starts tracking readiness. Call this before the change, so that existing tasks are ignored.
pub async fn settling(client: &Client, app: &str, spec: &AppSpec) -> Result<Settling, Failure> {
    let mut settling = Settling::new(spec);
    settling.pass_over(&client.tasks(Some(app), true).await?.data.tasks);
    Ok(settling)
}

/// Waits until the services in `spec` are ready. Fails early on a crash loop or a failed rollout.
pub async fn settled(
    client: &Client,
    name: Name<'_>,
    spec: &AppSpec,
    mut settling: Settling,
    fate: Option<&Fate>,
    timeout: Duration,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let Name { whole, app, .. } = name;
    let mut progress = Progress::new(app, spec);
    loop {
        let left = timeout.saturating_sub(begun.elapsed());
        let answer = again(async || client.wait(whole, Wait::Running, left.min(LOOK_EVERY)).await).await;
        let turn = match fate {
            Some(fate) => again(async || fate.turn(client).await).await?,
            None => Turn::Done,
        };
        if let Turn::Failed(failure) = turn {
            return Err(failure);
        }
        match answer {
            Ok(answer) => {
                progress.see(&answer.data.tasks, &[], &[]);
                if let Some(rest) = settling.left(&answer.data.tasks, Instant::now().into_std()) {
                    sleep(rest.min(left)).await;
                    if left > LOOK_EVERY {
                        continue;
                    }
                }
                if matches!(turn, Turn::Goes) && left > LOOK_EVERY {
                    // All tasks run, but the rollout is still monitored and may be rolled back.
                    sleep(LOOK_EVERY).await;
                    continue;
                }
                say(format!("{whole} is running after {:.1} s", begun.elapsed().as_secs_f64()));
                return Ok(());
            }
            Err(error) if error.code() == Some(ErrorCode::TimedOut) => {
                let tasks = again(async || client.tasks(Some(whole), false).await).await?.data;
                let pulls = pulls(client, app, &progress, &tasks.tasks).await;
                progress.see(&tasks.tasks, &tasks.remarks, &pulls);
                if let Some(crash) = settling.crash(&tasks.tasks) {
                    let failure = Failure::new(Exit::Failed, crash.to_string());
                    let hint = format!(
                        "see `rialto logs {}`; the app stays deployed and the cluster keeps restarting the task",
                        crash.task
                    );
                    return Err(failure.hint(hint));
                }
                if let Turn::Waits(service) = &turn
                    && settling.has_canaries(service, &tasks.tasks, Instant::now().into_std())
                {
                    say(format!(
                        "canaries of {service} are ready; update the other tasks with `rialto rollout promote \
                         {service}`"
                    ));
                    return Ok(());
                }
                if left > LOOK_EVERY {
                    continue;
                }
                let message = format!("{whole} is not running after {} s: {}", timeout.as_secs(), progress.summary());
                let failure = Failure::new(Exit::TimedOut, message);
                return Err(failure
                    .hint(format!("the app stays deployed and the cluster keeps trying; see `rialto ps {whole}`")));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the image pulls that tasks are waiting for. After an error, the tasks are shown as starting.
async fn pulls(client: &Client, app: &str, progress: &Progress, tasks: &[TaskRow]) -> Vec<PullRow> {
    let begins = |row: &TaskRow| matches!(row.state.as_str(), "accepted" | "starting");
    match progress.is_live() && tasks.iter().any(begins) {
        true => client.pulls(app).await.map(|answer| answer.data.pulls).unwrap_or_default(),
        false => Vec::new(),
    }
}
