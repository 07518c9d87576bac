//! The null executor, which runs no processes. It is for simulation and benchmarks.
//!
//! A task's command sets its duration: `sleep 5`, `5s`, `250ms` or `forever`. With any other command the task exits at
//! once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use rialto_data::base::ids::ClaimId;
use rialto_data::model::task::TaskReport;
use rialto_data::model::{Health, TaskSpec};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_primitives::parse_duration_ms;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::time::{DelayQueue, delay_queue::Key};

use super::messages::{Command, ExecutorEvent};

/// The exit code that a shell reports for SIGTERM.
const TERMINATED: i32 = 128 + 15;

/// What outlives a restart of the worker.
struct State {
    commands: mpsc::UnboundedReceiver<Command>,
    reports: mpsc::Sender<ExecutorEvent>,
    /// The reports of one command or exit.
    unsent: VecDeque<ExecutorEvent>,
    tasks: BTreeMap<ClaimId, Task>,
    ends: DelayQueue<ClaimId>,
}

/// Executes commands in the background until either channel closes.
pub(super) fn spawn(commands: mpsc::UnboundedReceiver<Command>, reports: mpsc::Sender<ExecutorEvent>) {
    let unsent = VecDeque::from([ExecutorEvent::Found]);
    let state = State { commands, reports, unsent, tasks: BTreeMap::new(), ends: DelayQueue::new() };
    supervise(Name::NullExecutor, &CancellationToken::new(), state, |state| Box::pin(run(state)));
}

async fn run(State { commands, reports, unsent, tasks, ends }: &mut State) -> Result<(), Failure> {
    loop {
        while let Some(report) = unsent.front() {
            reports.send(report.clone()).await.or(Err(Failure::Closed))?;
            unsent.pop_front();
        }
        succeeded();
        let (claim, updates) = tokio::select! {
            order = commands.recv() => match order {
                None => return Ok(()),
                Some(Command::Start { claim, spec }) => (claim, start(tasks, ends, claim, &spec)),
                Some(Command::Stop { claim, .. }) => (claim, stop(tasks, ends, claim)),
                Some(Command::Forget { claim }) => {
                    stop(tasks, ends, claim);
                    tasks.remove(&claim);
                    continue;
                }
            },
            Some(expired) = ends.next() => {
                let claim = expired.into_inner();
                let Some(task) = tasks.get_mut(&claim) else { continue };
                task.end = None;
                task.last = exited(0);
                (claim, vec![task.last.clone()])
            }
        };
        unsent.extend(updates.into_iter().map(|report| ExecutorEvent::Task { claim, report }));
    }
}

struct Task {
    last: TaskReport,
    /// The timer for the task's exit.
    end: Option<Key>,
}

fn start(
    tasks: &mut BTreeMap<ClaimId, Task>,
    ends: &mut DelayQueue<ClaimId>,
    claim: ClaimId,
    spec: &TaskSpec,
) -> Vec<TaskReport> {
    if let Some(task) = tasks.get(&claim) {
        return vec![task.last.clone()];
    }
    let running =
        TaskReport::Running { image_digest: None, started_at: wall_ms(), health: Health::None, ailment: None };
    let (last, end, updates) = match lifetime(&spec.command) {
        Lifetime::Ends(after) if after.is_zero() => (exited(0), None, vec![running, exited(0)]),
        Lifetime::Ends(after) => (running.clone(), Some(ends.insert(claim, after)), vec![running]),
        Lifetime::Forever => (running.clone(), None, vec![running]),
    };
    tasks.insert(claim, Task { last, end });
    updates
}

fn stop(tasks: &mut BTreeMap<ClaimId, Task>, ends: &mut DelayQueue<ClaimId>, claim: ClaimId) -> Vec<TaskReport> {
    let Some(task) = tasks.get_mut(&claim) else {
        return vec![TaskReport::Failed { reason: super::messages::NO_CONTAINER.into() }];
    };
    if let Some(key) = task.end.take() {
        ends.remove(&key);
    }
    if !matches!(task.last, TaskReport::Exited { .. }) {
        task.last = exited(TERMINATED);
    }
    vec![task.last.clone()]
}

fn exited(exit_code: i32) -> TaskReport {
    TaskReport::Exited { exit_code, oom_killed: false, ended_at: wall_ms() }
}

#[derive(Debug, PartialEq)]
enum Lifetime {
    Ends(Duration),
    Forever,
}

fn lifetime(command: &[String]) -> Lifetime {
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let named = match words[..] {
        ["forever"] => return Lifetime::Forever,
        ["sleep", time] | [time] => duration(time),
        _ => None,
    };
    Lifetime::Ends(named.unwrap_or_default())
}

/// Parses a duration, or seconds as `sleep` reads them, such as `5` or `infinity`.
fn duration(text: &str) -> Option<Duration> {
    let seconds = match parse_duration_ms(text) {
        Some(ms) => ms as f64 / 1000.0,
        None => text.strip_suffix('s').unwrap_or(text).parse().ok()?,
    };
    // A timer supports about two years at most, so cap the duration at one.
    const SECONDS_MAX: f64 = 86_400.0 * 365.0;
    (seconds >= 0.0).then(|| Duration::from_secs_f64(seconds.min(SECONDS_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_sets_the_duration() {
        let of = |words: &[&str]| lifetime(&words.iter().map(|word| word.to_string()).collect::<Vec<_>>());
        assert_eq!(of(&[]), Lifetime::Ends(Duration::ZERO));
        assert_eq!(of(&["true"]), Lifetime::Ends(Duration::ZERO));
        assert_eq!(of(&["sleep", "5"]), Lifetime::Ends(Duration::from_secs(5)));
        assert_eq!(of(&["sleep", "0.5s"]), Lifetime::Ends(Duration::from_millis(500)));
        assert_eq!(of(&["250ms"]), Lifetime::Ends(Duration::from_millis(250)));
        assert_eq!(of(&["1h30m"]), Lifetime::Ends(Duration::from_secs(5_400)));
        assert_eq!(of(&["sleep", "infinity"]), Lifetime::Ends(Duration::from_secs(365 * 86_400)));
        assert_eq!(of(&["forever"]), Lifetime::Forever);
        for odd in ["-1s", "nans", "infs", "1e400", "ms"] {
            assert!(matches!(of(&[odd]), Lifetime::Ends(_)), "{odd}");
        }
    }
}
