//! `rialto logs`: prints task output, merging several tasks by timestamp.

mod search;
mod streams;

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use rialto_client::{Client, Part};
use rialto_operations::logs::Pattern;
use rialto_protocol::api::{ErrorCode, LogLine, TaskRow};
use tokio::time::{Instant, timeout_at};

use super::framework;
use super::resume::LogPosition;
use crate::args::{Format, Logs};
use crate::exit::{self, Exit, Failure};
use crate::human;
use crate::name;
use crate::output::{Output, pass, report};
use crate::whole_lines::{IDLE_MAX, WholeLines};
use streams::{Next, Stream, Streams};

/// When following, the maximum time to buffer lines while a machine has not sent its backlog.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long after its end a task's output is shown without `--all`.
const RECENT: SignedDuration = SignedDuration::from_hours(1);

/// A name with the rows of its tasks.
type Named<'a> = (&'a str, Vec<TaskRow>);

/// Whether the rows are those of one job, and only the outcome is left of a task that ended recently. Its output is in
/// the archive of its machine.
async fn is_partly_archived(client: &Client, named: &[Named<'_>]) -> Result<bool, Failure> {
    let [(name, rows)] = named else { return Ok(false) };
    let Some(job) = rows.iter().find(|row| row.done) else { return Ok(false) };
    if rows.iter().any(|row| row.service != job.service) {
        return Ok(false);
    }
    // `rows` has only the latest finished tasks.
    let all = client.tasks(Some(name), true).await?.data.tasks;
    let is_recent = |at: &str| at.parse::<Timestamp>().is_ok_and(|at| Timestamp::now().duration_since(at) < RECENT);
    let is_archived =
        |row: &TaskRow| row.state == "exited" && row.claim.is_none() && row.ended_at.as_deref().is_some_and(is_recent);
    Ok(all.iter().all(|row| row.service == job.service) && all.iter().any(is_archived))
}

pub async fn logs(client: &Client, out: Output, logs: Logs) -> Result<Exit, Failure> {
    let pattern = logs.grep.as_ref().map(|text| Pattern::new(text, logs.ignore_case));
    let pattern = pattern.transpose().map_err(Failure::usage)?;

    // A name that another one includes is not read twice, but it must exist.
    let names = name::distinct(&logs.names);
    for covered in logs.names.iter().filter(|name| !names.contains(&name.as_str())) {
        framework::check_name(client, name::Name::of(covered)).await?;
    }
    let mut named = Vec::new();
    for name in &names {
        named.push((*name, client.tasks(Some(name), false).await?.data.tasks));
    }
    let rows = named.iter().flat_map(|(_, rows)| rows);
    let tasks: BTreeSet<&str> = rows.clone().map(|row| row.task.as_str()).collect();

    let now = Timestamp::now().as_millisecond().unsigned_abs();
    let ms = |moment: Option<human::Moment>| moment.map(|moment| moment.ms(now));
    let part = Part { tail: logs.tail, since: ms(logs.since), until: ms(logs.until) };
    // There is nothing to follow if `--until` is in the past.
    let follows = logs.follow && part.until.is_none_or(|until| until > now);

    let mut printer = Printer { out, many: tasks.len() > 1 || names.len() > 1, timestamps: logs.timestamps, width: 0 };
    let searches = logs.all || pattern.is_some() || part.since.is_some() || part.until.is_some();
    if !follows
        && !logs.previous
        && (searches || is_partly_archived(client, &named).await?)
        && let Some(exit) = search::search(client, &logs, &names, part, &tasks, &mut printer).await?
    {
        return Ok(exit);
    }

    let mut streams = open(client, &named, logs.previous, follows, part, now).await?;

    let has_prefix = printer.has_prefix();
    let mut show = |line: &LogLine| show_matching(&mut printer, pattern.as_ref(), line);

    let is_json = out.format == Format::Json;
    // The live output of one task is passed on as it arrives, so that prompts and progress bars show.
    let joins = !follows || is_json || has_prefix || pattern.is_some();
    let mut whole = WholeLines::default();
    let mut merger = if follows {
        let started = rows.filter(|row| row.started_at.is_some());
        Merger::until_markers(started.map(|row| row.task.clone()).collect())
    } else {
        Merger::until_the_end()
    };
    let backlog_deadline = Instant::now() + BACKLOG_TIMEOUT;

    let mut worst = Exit::Done;
    let ended = loop {
        // While output is held back, the wait for the next line has a time limit.
        let awaits_backlog = follows && merger.holds;
        let holds_partial_json = follows && is_json && pattern.is_none() && !whole.is_empty();
        let next = if awaits_backlog {
            timeout_at(backlog_deadline, streams.next()).await
        } else if holds_partial_json {
            timeout_at(Instant::now() + IDLE_MAX, streams.next()).await
        } else {
            Ok(streams.next().await)
        };

        // The outer `Err` is the time limit, which releases what was held back.
        let ready = match next {
            Err(_) if awaits_backlog => merger.release(),
            Err(_) => whole.flush(),
            Ok(Err(error)) => break Err(error),
            Ok(Ok(Next::End)) => break Ok(()),
            Ok(Ok(Next::Interrupted)) => match streams.reopen(client).await {
                Ok(()) => continue,
                Err(error) => break Err(error),
            },
            Ok(Ok(Next::Line(LogLine::Failed(problem)))) => {
                worst = exit::of_code(problem.code);
                report(format!("rialto: {}", problem.message));
                continue;
            }
            Ok(Ok(Next::Line(line))) if joins => {
                whole.add(line).into_iter().flat_map(|line| merger.add(line)).collect()
            }
            Ok(Ok(Next::Line(line))) => merger.add(line),
        };
        ready.iter().try_for_each(&mut show)?;
    };

    // Show what is still held back, even if the stream ended with an error.
    let mut rest: Vec<LogLine> = whole.flush().into_iter().flat_map(|line| merger.add(line)).collect();
    rest.extend(merger.release());
    rest.iter().try_for_each(&mut show)?;
    ended?;
    Ok(worst)
}

/// Opens the log of each name, so that a wrong one fails before anything is printed.
async fn open<'a>(
    client: &Client,
    named: &[Named<'a>],
    previous: bool,
    follows: bool,
    part: Part,
    now: u64,
) -> Result<Streams<'a>, Failure> {
    let mut streams = Vec::new();
    for (index, (name, rows)) in named.iter().enumerate() {
        let older = format!("`rialto logs --all {name}` also shows older output");
        let opened =
            if previous { client.previous_logs(name, part).await } else { client.logs(name, follows, part).await };

        // As for a whole app, it is enough that one of the names has an earlier attempt.
        let is_needed = !previous || rows.is_empty() || (streams.is_empty() && index + 1 == named.len());
        let lines = match opened {
            Err(error) if error.code() == Some(ErrorCode::NotFound) && !is_needed => {
                report(format!("{name} has no previous attempt"));
                continue;
            }
            opened => opened.map_err(|error| hint_if_not_found(Failure::from(error), &older))?,
        };
        if !rows.is_empty() && rows.iter().all(|row| row.state == "exited" && row.started_at.is_none()) {
            report(format!("{name} finished a while ago; {older}"));
        }

        let position = (follows && client.can_fail_over()).then(|| LogPosition::new(part, now));
        streams.push(Stream { name, lines, position });
    }
    Ok(Streams(streams))
}

/// Adds `hint` to a failure that says that something was not found.
fn hint_if_not_found(mut failure: Failure, hint: &str) -> Failure {
    if failure.exit == Exit::NotFound {
        failure.hint = Some(match failure.hint.take() {
            Some(first) => format!("{first}; {hint}"),
            None => hint.to_string(),
        });
    }
    failure
}

/// Prints a line. With a pattern, it prints only the matching part of a task's output.
fn show_matching(printer: &mut Printer, pattern: Option<&Pattern>, line: &LogLine) -> Result<(), Failure> {
    let (Some(pattern), LogLine::Output { task, stream, at, data }) = (pattern, line) else {
        return printer.show(line);
    };

    let data = STANDARD.encode(pattern.filter(&decode(data)?));
    let line = LogLine::Output { task: task.clone(), stream: stream.clone(), at: *at, data };
    if is_mark(&line) { Ok(()) } else { printer.show(&line) }
}

/// Returns whether a line is the empty marker that ends a task's backlog.
pub fn is_mark(line: &LogLine) -> bool {
    matches!(line, LogLine::Output { data, .. } if data.is_empty())
}

/// Prints log lines in the selected format.
struct Printer {
    out: Output,
    /// Whether to prefix lines with their task's name. The output of a single task is passed through unchanged.
    many: bool,
    timestamps: bool,
    /// The length of the longest name so far.
    width: usize,
}

impl Printer {
    fn has_prefix(&self) -> bool {
        self.many || self.timestamps
    }

    fn show(&mut self, line: &LogLine) -> Result<(), Failure> {
        if self.out.format == Format::Json {
            return self.out.json_line(line);
        }
        let LogLine::Output { task, stream, at, data } = line else { return Ok(()) };
        let data = decode(data)?;
        Ok(pass(stream, &if self.has_prefix() { self.prefixed(task, *at, &data) } else { data })?)
    }

    /// Prefixes each line, and adds a missing final newline.
    fn prefixed(&mut self, task: &str, at: u64, lines: &[u8]) -> Vec<u8> {
        self.width = self.width.max(task.len());
        let name = self.many.then(|| format!("{task:width$} | ", width = self.width));
        let stamp = self.timestamps.then(|| format!("{} ", human::stamp(at)));
        let prefix: String = name.into_iter().chain(stamp).collect();
        let mut out = Vec::new();
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            out.extend_from_slice(prefix.as_bytes());
            out.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
            out.push(b'\n');
        }
        out
    }
}

/// Merges the backlogs of several tasks by timestamp. Each backlog arrives in order, but machine clocks may differ.
struct Merger {
    holds: bool,
    /// The tasks whose backlog is incomplete.
    awaited: BTreeSet<String>,
    held: Vec<LogLine>,
    bytes: usize,
}

impl Merger {
    /// The buffer is flushed when it exceeds this size.
    const BYTES_MAX: usize = 256 << 20;

    fn until_the_end() -> Self {
        Self { holds: true, awaited: BTreeSet::new(), held: Vec::new(), bytes: 0 }
    }

    /// Buffers until each of these tasks has sent its end-of-backlog marker. A single task needs no buffering.
    fn until_markers(awaited: BTreeSet<String>) -> Self {
        Self { holds: awaited.len() > 1, awaited, ..Self::until_the_end() }
    }

    /// Adds a line and returns the lines that are ready to print.
    fn add(&mut self, line: LogLine) -> Vec<LogLine> {
        let LogLine::Output { task, data, .. } = &line else { return vec![line] };
        if is_mark(&line) {
            let was_last = self.awaited.remove(task) && self.awaited.is_empty();
            return if was_last { self.release() } else { Vec::new() };
        }
        if !self.holds {
            return vec![line];
        }
        self.bytes += data.len();
        self.held.push(line);
        if self.bytes > Self::BYTES_MAX { self.sorted() } else { Vec::new() }
    }

    /// Returns all buffered lines and stops buffering.
    fn release(&mut self) -> Vec<LogLine> {
        self.holds = false;
        self.sorted()
    }

    fn sorted(&mut self) -> Vec<LogLine> {
        self.bytes = 0;
        let mut held = std::mem::take(&mut self.held);
        held.sort_by_key(|line| match line {
            LogLine::Output { at, .. } => *at,
            _ => 0,
        });
        held
    }
}

/// Decodes the base64 data of a log line.
pub fn decode(data: &str) -> Result<Vec<u8>, Failure> {
    STANDARD
        .decode(data)
        .map_err(|error| Failure::new(Exit::Failed, format!("cannot decode the task's output: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_prefixed_and_ended() {
        let mut printer = Printer { out: Output { format: Format::Table }, many: true, timestamps: false, width: 0 };
        let chunks = [("a.b.1", "one\n"), ("a.b.10", "x\n\n"), ("a.b.1", "two\nthree")];
        let out = chunks.map(|(task, lines)| printer.prefixed(task, 0, lines.as_bytes())).concat();
        let want = "a.b.1 | one\na.b.10 | x\na.b.10 | \na.b.1  | two\na.b.1  | three\n";
        assert_eq!(String::from_utf8(out).unwrap(), want);
    }

    #[test]
    fn backlogs_are_merged_by_timestamp() {
        let of = |task: &str, at, data: &str| LogLine::Output {
            task: task.into(),
            stream: "stdout".into(),
            at,
            data: data.into(),
        };
        let line = |task, at| of(task, at, "eA==");
        let past = [("a", 1), ("a", 5), ("b", 2), ("b", 5), ("c", 3)];
        let wanted = [line("a", 1), line("b", 2), line("c", 3), line("a", 5), line("b", 5)];
        let mut merger = Merger::until_the_end();
        assert!(past.iter().all(|(task, at)| merger.add(line(task, *at)).is_empty()));
        assert_eq!(merger.release(), wanted);
        // When following, the backlog is printed once it is complete, and later lines as they arrive.
        let mut merger = Merger::until_markers(["a", "b", "c"].map(String::from).into());
        assert!(past.iter().all(|(task, at)| merger.add(line(task, *at)).is_empty()));
        assert!(merger.add(of("a", 5, "")).is_empty() && merger.add(of("c", 3, "")).is_empty());
        assert_eq!(merger.add(of("b", 5, "")), wanted);
        assert_eq!(merger.add(line("b", 4)), [line("b", 4)]);
        let mut alone = Merger::until_markers(["a".to_string()].into());
        assert_eq!(alone.add(line("a", 1)), [line("a", 1)]);
    }
}
