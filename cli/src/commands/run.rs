//! `rialto run`: starts a one-off task and follows it until it ends.
//!
//! `service` reads the settings for `--service`, and `spec` builds the app.
//! `local_paths` uploads its files and `input` feeds the task. `signals` and `stopping` stop it
//! early, `cursor` resumes its output after a reconnect, and `outcome` chooses the exit code.
//! `project` ships the user's directory, and `array` follows a run of several tasks.

mod array;
pub(super) mod cursor;
mod input;
mod local_paths;
mod outcome;
mod project;
mod service;
mod signals;
pub(super) mod spec;
mod stopping;

use std::collections::BTreeMap;
use std::future::pending;
use std::io::{self, IsTerminal};
use std::time::Duration;

use rialto_client::{Client, Error, Lines, Part, RunBody, Wait, new_change};
use rialto_protocol::api::{ErrorCode, LogLine, TaskRow};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::resources::MEMORY_BYTES;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::logs::{decode, is_mark};
use super::reminder::SILENCE_MAX;
use super::wait::retry;
use crate::args::{Format, Run};
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, pass, report};
use crate::unread_input;
use crate::whole_lines::{IDLE_MAX, WholeLines};
use array::Array;
use cursor::Cursor;
use outcome::{Stopped, exit_status, has_ended};
use project::Project;
use signals::Signals;
use stopping::Stopping;

/// The name of a run's only service.
const SERVICE: &str = "run";

pub async fn run(client: &Client, out: Output, mut run: Run) -> Result<Exit, Failure> {
    let change = new_change();
    let app = match &run.name {
        Some(name) => crate::args::app(name).map_err(|why| Failure::usage(format!("--name {name}: {why}")))?,
        None => name_of(change),
    };
    let base = service::settings(client, out, &mut run).await?;

    let obstacle = input::obstacle(&run);
    run.container.interactive |= run.no_tty && obstacle.is_none();
    let passes_input = run.container.interactive && !run.detach;

    let image = run.image.clone();
    let started = start(client, out, run, app, change, base);
    let result = match passes_input {
        true => started.await,
        false => unread_input::during(obstacle.unwrap_or(unread_input::ADD_FLAG), started).await,
    };
    match (result, image) {
        (Err(failure), Some(image)) => Err(service::suggest(client, &image, failure).await),
        (result, _) => result,
    }
}

/// Starts the run, and follows it unless it is detached. `base` has the settings of `--service`.
async fn start(
    client: &Client,
    out: Output,
    run: Run,
    app: String,
    change: ChangeId,
    base: Option<ServiceSpec>,
) -> Result<Exit, Failure> {
    let task = format!("{app}.{SERVICE}.1");

    // Building the spec consumes the arguments.
    let timeout = run.timeout;
    let detach = run.detach;
    let remove = run.rm;
    let interactive = run.container.interactive;
    let tty = run.container.tty;
    let count = run.batch.count;
    let project_dir = run.batch.project.clone();
    let requirements = run.batch.pip.clone();
    super::exec::check_terminal(interactive && tty && !detach)?;
    if count.is_some() {
        array::require_support(client).await?;
    }

    // Read the project first, so that its refusal leaves no volume behind.
    let mut spec = spec::spec(run, base)?;
    let project = match project_dir.zip(spec.services.get_mut(SERVICE)) {
        Some((dir, service)) => Some(Project::read(&dir, requirements.as_deref(), service)?),
        None => None,
    };
    let mut spec = local_paths::transfer(client, &app, spec).await?;
    if let Some(project) = project {
        project.ship(client, &app, &mut spec).await?;
    }

    let has_memory_limit = spec.services.values().any(|service| service.limits.get(MEMORY_BYTES) > 0);
    let body = RunBody { change: change.hex(), app: app.clone(), spec };
    if detach {
        client.start(&body).await?;
        match count {
            Some(count) => out.data(&json!({ "app": app, "count": count }), || app.clone())?,
            None => out.data(&json!({ "task": task, "app": app }), || task.clone())?,
        }
        return Ok(Exit::Done);
    }

    // Start the run. A signal or the deadline can come before the peer's response.
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let mut signals = Signals::listen()?;
    let lines = tokio::select! {
        lines = client.run(&body) => Ok(lines?),
        signal = signals.next() => Err(Stopped::Signal(signal)),
        () = stopping::at(deadline) => Err(Stopped::Late),
    };

    // The input is fed only after the task has started.
    let started = Notify::new();
    let feeding = async {
        if !interactive {
            return pending().await;
        }
        started.notified().await;
        input::feed(client, &task, tty).await
    };

    let outcome = async {
        match (lines, count) {
            (Ok(lines), Some(count)) => {
                Array::new(client, out, &app, count).follow(lines, Stopping::new(client, &app, signals, deadline)).await
            }
            (Ok(lines), None) => {
                let mut following = Following {
                    client,
                    out,
                    app: &app,
                    task: task.clone(),
                    has_memory_limit,
                    started: &started,
                    printed: BTreeMap::new(),
                    row: None,
                    unread: None,
                    json: WholeLines::default(),
                };
                let ended = following.follow(lines, Stopping::new(client, &app, signals, deadline)).await;
                // A closed stdout has already determined the result.
                let _ = following.flush_json();
                ended
            }
            // Interrupted before the response. The run may or may not have started.
            (Err(why), _) => tokio::select! {
                stopped = stopping::stop(client, &app, why) => stopped.and_then(|()| why.exit()),
                signal = signals.next() => Ok(Exit::Task(128 + signal)),
            },
        }
    };

    let exit = tokio::select! {
        exit = outcome => exit,
        left = feeding => return left,
        failure = stopping::overdue(&app, deadline) => return Err(failure),
    };

    // After a failure of Rialto, the run stays so that its state and output can be examined.
    if remove
        && exit.is_ok()
        && let Err(error) = client.remove(&app, new_change()).await
    {
        report(format!("rialto: cannot remove {app}: {error}"));
    }
    exit
}

/// Builds a short name from the random end of the change ID.
fn name_of(change: ChangeId) -> String {
    format!("run-{}", &change.hex()[22..])
}

/// The state of a run that is being followed.
struct Following<'a> {
    client: &'a Client,
    out: Output,
    app: &'a str,
    task: String,
    has_memory_limit: bool,
    /// Notified when the task runs.
    started: &'a Notify,
    /// The printed position of each stream in the current attempt.
    printed: BTreeMap<String, Cursor>,
    /// The last reported state of the task.
    row: Option<TaskRow>,
    /// The reason why some output could not be read.
    unread: Option<String>,
    /// The incomplete lines of JSON output.
    json: WholeLines,
}

impl Following<'_> {
    async fn follow(&mut self, mut lines: Lines<LogLine>, mut stopping: Stopping<'_>) -> Result<Exit, Failure> {
        let mut remind_at = Instant::now() + SILENCE_MAX;
        loop {
            let has_started = self.row.as_ref().is_some_and(|row| row.started_at.is_some() || has_ended(row));
            tokio::select! {
                () = tokio::time::sleep_until(remind_at), if !has_started => {
                    remind_at = Instant::now() + SILENCE_MAX;
                    let state = self.row.as_ref().map_or("pending", |row| row.reason.as_ref().unwrap_or(&row.state).as_str());
                    report(format!("waiting for {} to start: {}", self.task, one_line(state)));
                }
                line = lines.next() => match line {
                    Ok(Some(line)) => match self.take(line) {
                        Ok(()) => {}
                        // Stdout was closed. Stop the task, as SIGPIPE would stop a local program.
                        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                            stopping.begin(Stopped::Signal(signals::PIPE));
                        }
                        Err(error) => return Err(error.into()),
                    },
                    Ok(None) => break,
                    Err(error) => {
                        report(format!("rialto: {error}"));
                        break;
                    }
                },
                () = tokio::time::sleep(IDLE_MAX), if !self.json.is_empty() => if self.flush_json().is_err() {
                    stopping.begin(Stopped::Signal(signals::PIPE));
                },
                left = stopping.leaves() => return left,
            }
        }
        let reported = self.row.take_if(|row| has_ended(row));
        let is_whole = reported.is_some() && self.unread.is_none();
        let row = match reported {
            Some(row) => row,
            // The peer went away while the task was running, or the task was stopped before it started.
            None => tokio::select! {
                found = self.rejoin() => match (found, stopping.why) {
                    (Err(error), Some(why)) if error.code() == Some(ErrorCode::NotFound) => return why.exit(),
                    (found, _) => found.map_err(|error| {
                        Failure::from(error).hint(format!("the task may still be running; see `rialto ps {}`", self.app))
                    })?,
                },
                left = stopping.leaves() => return left,
            },
        };
        if !is_whole && !row.lost {
            // Fetch the output that was missed. If that fails, the run must not report success.
            self.print_rest(&row).await?;
        }
        exit_status(&row, stopping.why, self.has_memory_limit)
    }

    fn take(&mut self, line: LogLine) -> io::Result<()> {
        if is_mark(&line) {
            return Ok(());
        }
        if self.out.format == Format::Json {
            self.print_json(line.clone()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        match line {
            LogLine::Output { stream, at, data, .. } => {
                let data = decode(&data).map_err(|failure| io::Error::other(failure.message))?;
                self.printed.entry(stream.clone()).or_default().pass(at, data.len());
                if self.out.format == Format::Table {
                    pass(&stream, &data)?;
                }
            }
            LogLine::State(row) => self.see(*row),
            LogLine::Failed(problem) => self.unread = Some(one_line(&problem.message)),
        }
        Ok(())
    }

    /// Prints a line as JSON. Output is printed in whole lines, and before the state that ends it.
    fn print_json(&mut self, line: LogLine) -> Result<(), Failure> {
        if matches!(&line, LogLine::State(row) if ends_output(self.row.as_ref(), row)) {
            self.flush_json()?;
        }
        self.json.add(line).iter().try_for_each(|line| self.out.json_line(line))
    }

    fn flush_json(&mut self) -> Result<(), Failure> {
        self.json.flush().iter().try_for_each(|line| self.out.json_line(line))
    }

    fn see(&mut self, row: TaskRow) {
        let before = self.row.as_ref();
        if before.is_some_and(|before| before.attempt != row.attempt && before.claim.is_some()) {
            self.printed.clear();
        }
        if row.state == "pending"
            && let Some(reason) = &row.reason
            && before.and_then(|before| before.reason.as_ref()) != Some(reason)
            && io::stderr().is_terminal()
        {
            report(format!("waiting: {}", one_line(reason)));
        }
        if row.state == "running" {
            self.started.notify_one();
        }
        self.row = Some(row);
    }

    /// Waits for the task to end, through any reachable peer.
    async fn rejoin(&self) -> Result<TaskRow, Error> {
        let at_most = Duration::from_secs(60);
        loop {
            match retry(async || self.client.task(&self.task, Some((Wait::Finished, at_most))).await).await {
                Err(error) if error.code() == Some(ErrorCode::TimedOut) => {}
                found => return found.map(|answer| answer.data),
            }
        }
    }

    /// Prints the output that was missed. Unreadable output is a failure, because the caller could not distinguish it
    /// from a task that printed nothing.
    async fn print_rest(&mut self, row: &TaskRow) -> Result<(), Failure> {
        let same = self.row.as_ref().is_none_or(|before| before.claim == row.claim || before.claim.is_none());
        if !same {
            self.printed.clear();
        }
        let mut lines = match self.client.logs(&self.task, false, Part::default()).await {
            Ok(lines) => lines,
            Err(error) => return Err(unreadable(row, error.to_string())),
        };
        let mut printed = std::mem::take(&mut self.printed);
        while let Some(line) = lines.next().await.map_err(|error| unreadable(row, error.to_string()))? {
            let LogLine::Output { stream, at, data, .. } = &line else {
                if let LogLine::Failed(problem) = &line {
                    return Err(unreadable(row, one_line(&problem.message)));
                }
                continue;
            };
            let data = decode(data)?;
            let old = printed.entry(stream.clone()).or_default().known(*at, data.len());
            match self.out.format {
                Format::Table => pass(stream, &data[old..])?,
                Format::Json if old == 0 => self.print_json(line)?,
                Format::Json => {}
            }
        }
        Ok(())
    }
}

/// Whether no more output of the attempt follows a state. Output comes straight from the task's machine, so it can
/// overtake the states that precede `running`.
fn ends_output(before: Option<&TaskRow>, row: &TaskRow) -> bool {
    has_ended(row) || before.is_some_and(|before| before.claim.is_some() && before.claim != row.claim)
}

/// Builds the error for unreadable output. It includes the task's exit code, which `rialto` no longer exits with.
fn unreadable(row: &TaskRow, why: String) -> Failure {
    let end = row.exit_code.map_or(row.state.clone(), |code| format!("exited with code {code}"));
    Failure::new(Exit::Own, format!("{} {end}, but its output cannot be read: {why}", row.task))
        .hint(format!("try `rialto logs {}` later", row.task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_arrives_late_does_not_split_a_line() {
        let row = |state: &str, claim: Option<&str>| -> TaskRow {
            let row = json!({
                "task": "a.run.1", "app": "a", "service": "run", "slot": "1", "state": state, "ports": [], "attempt": 1,
                "claim": claim,
            });
            serde_json::from_value(row).unwrap()
        };
        let accepted = row("accepted", Some("a"));
        assert!(!ends_output(None, &accepted));
        assert!(!ends_output(Some(&row("pending", None)), &accepted));
        assert!(!ends_output(Some(&accepted), &row("starting", Some("a"))));
        assert!(ends_output(Some(&accepted), &row("exited", Some("a"))));
        assert!(ends_output(Some(&accepted), &row("pending", None)));
        assert!(ends_output(Some(&accepted), &row("running", Some("b"))));
    }

    #[test]
    fn a_run_is_named_after_its_change() {
        let (one, other) = (name_of(new_change()), name_of(new_change()));
        assert_ne!(one, other);
        assert_eq!(one.len(), "run-".len() + 10);
        assert!(rialto_protocol::model::app::is_dns_label(&one));
    }
}
