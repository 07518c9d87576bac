//! `rialto machine drain`: starts a drain, reports what it does to the tasks, and waits for its end.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rialto_client::{Client, Error};
use rialto_protocol::api::{ChangeState, DrainReport};
use tokio::time::{sleep, timeout};

use crate::commands::volume_move;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::{Output, one_line, report};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between messages about what the drain waits for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long an obstacle must last before the wait fails. The peer's view may lag behind the cluster.
const OBSTACLE_TIME: Duration = Duration::from_secs(3);
/// How long one request may take, and how long requests may keep failing while the peer restarts.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// `wait` is the timeout of `--wait`.
pub async fn drain(
    client: &Client,
    out: Output,
    machine: &str,
    move_volumes: bool,
    force: bool,
    wait: Option<Duration>,
) -> Result<(), Failure> {
    if wait.is_some() && describe(client, machine).await?.is_none() {
        let failure = Failure::new(Exit::Refused, "this peer's version cannot follow a drain; nothing was changed");
        return Err(failure.hint("use an upgraded peer, or omit --wait"));
    }
    let mut warned = BTreeSet::new();
    if move_volumes {
        volume_move::drain(client, machine).await?;
    } else {
        // A task that moves quickly is in no later report. The drain itself reports a wrong name.
        if let Ok(Some(forecast)) = describe(client, machine).await {
            forecast.pauses.iter().for_each(|pause| report(one_line(pause)));
            warn(&forecast.warnings, &mut warned);
        }
    }

    // Moving the volumes has begun a drain already, which this request joins or repeats.
    let id = client.start_drain(machine, force).await?;
    let id = id.as_deref();
    if let Some(id) = id {
        report(format!("the drain of {machine} is change {}", one_line(id)));
    }

    // The drain has begun, so a failure here is not the command's.
    let Ok(Some(mut state)) = describe(client, machine).await else {
        report(format!("draining {machine}: it accepts no new tasks; a task whose volume is there stays down"));
        let Some(limit) = wait else { return Ok(()) };
        return out.data(&follow(client, machine, id, limit, &mut warned).await?, String::new);
    };
    match state.moving {
        0 => report(format!("draining {machine}: it accepts no new tasks")),
        count => {
            let tasks = human::count(count.into(), "task");
            report(format!("draining {machine}: it accepts no new tasks, and hands over {tasks}"));
        }
    }
    warn(&state.warnings, &mut warned);
    match wait {
        Some(limit) => state = follow(client, machine, id, limit, &mut warned).await?,
        None => {
            state
                .obstacles
                .iter()
                .for_each(|text| report(format!("warning: the drain cannot end: {}", one_line(text))));
        }
    }
    // The connected peer may not have heard from the machine yet.
    state.draining = true;
    out.data(&state, String::new)
}

/// Returns `None` if the peer is of protocol 3, whose route only starts a drain.
async fn describe(client: &Client, machine: &str) -> Result<Option<DrainReport>, Error> {
    match client.drain_report(machine).await {
        Err(Error::Refused(body)) if body.place.as_deref() == Some("method") => Ok(None),
        response => Ok(Some(response?.data)),
    }
}

fn warn(warnings: &[String], warned: &mut BTreeSet<String>) {
    for warning in warnings.iter().filter(|warning| warned.insert(warning.to_string())) {
        report(format!("warning: {}", one_line(warning)));
    }
}

/// Waits until the drain has ended, and returns its last report. Without an `id`, the machine's peer records no result,
/// so the report decides.
async fn follow(
    client: &Client,
    machine: &str,
    id: Option<&str>,
    limit: Duration,
    warned: &mut BTreeSet<String>,
) -> Result<DrainReport, Failure> {
    let began = Instant::now();
    let (mut answered, mut unobstructed, mut shown) = (began, began, began);
    let keeps_draining = format!("{machine} keeps draining; `rialto machine undrain {machine}` ends that");
    loop {
        let silent = Error::Silent { peer: "the peer".into(), seconds: RETRY_TIME.as_secs() };
        let state = match timeout(RETRY_TIME, client.drain_report(machine)).await.unwrap_or(Err(silent)) {
            Ok(response) => response.data,
            Err(error) if answered.elapsed() > RETRY_TIME || began.elapsed() > limit => {
                return Err(Failure::from(error).hint(keeps_draining));
            }
            Err(_) => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        answered = Instant::now();
        let failure = |exit, text: String| Failure::new(exit, one_line(&text)).hint(keeps_draining.as_str());
        let is_late = began.elapsed() > limit;

        // The latest result may be another drain's: an earlier one if the peer lags, or a later one.
        let result = state.result.as_ref().filter(|result| Some(result.id.as_str()) == id);
        let has_succeeded = match result {
            Some(result) if result.recorded => match result.state {
                ChangeState::Succeeded => true,
                ChangeState::Cancelled => {
                    return Err(Failure::new(Exit::Failed, format!("the drain of {machine} was cancelled")));
                }
                _ => {
                    let reason = result.reason.as_deref().unwrap_or(result.state.name());
                    return Err(failure(Exit::Failed, format!("the drain of {machine} cannot end: {reason}")));
                }
            },
            // The machine is about to record the end. The command must not return earlier, because a shutdown may follow.
            Some(result) => is_late && result.state == ChangeState::Succeeded,
            None => {
                // An empty machine is no success if the drain has taken a service down.
                let is_undisputed = state.result.as_ref().is_none_or(|other| other.state == ChangeState::Succeeded);
                state.draining && state.remaining.is_empty() && is_undisputed
            }
        };
        if has_succeeded {
            warn(&state.warnings, warned);
            report(format!("drained {machine}: it runs no tasks"));
            return Ok(state);
        }

        if state.draining && state.obstacles.is_empty() {
            unobstructed = answered;
        }
        if !state.draining && unobstructed.elapsed() > RETRY_TIME {
            return Err(Failure::new(Exit::Failed, format!("the drain of {machine} was cancelled")));
        }
        if !state.obstacles.is_empty() && (is_late || unobstructed.elapsed() > OBSTACLE_TIME) {
            let text = format!("the drain of {machine} cannot end: {}", state.obstacles.join("; "));
            return Err(failure(Exit::Failed, text));
        }
        if is_late {
            let text = format!(
                "the drain of {machine} has not ended after {}: {}",
                human::timeout(limit),
                state.remaining.join("; ")
            );
            return Err(failure(Exit::TimedOut, text));
        }
        if shown.elapsed() > PROGRESS_INTERVAL {
            shown = answered;
            report(format!("waiting: {}", one_line(&state.remaining.join("; "))));
        }
        sleep(POLL_INTERVAL).await;
    }
}
