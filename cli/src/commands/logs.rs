//! `rialto logs`: prints task output, merging several tasks by timestamp.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rialto_client::{Client, Part};
use rialto_protocol::api::LogLine;
use tokio::time::{Instant, timeout_at};

use crate::args::{Format, Logs};
use crate::exit::{self, Exit, Failure};
use crate::human;
use crate::output::{Output, pass, report};

/// When following, the maximum time to buffer lines while a machine has not sent its backlog.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn logs(client: &Client, out: Output, logs: Logs) -> Result<Exit, Failure> {
    let rows = client.tasks(Some(&logs.name), false).await?.data.tasks;
    let tasks: BTreeSet<&str> = rows.iter().map(|row| row.task.as_str()).collect();
    let now = Timestamp::now().as_millisecond().unsigned_abs();
    let ms = |moment: Option<human::Moment>| moment.map(|moment| moment.ms(now));
    let part = Part { tail: logs.tail, since: ms(logs.since), until: ms(logs.until) };
    // There is nothing to follow if `--until` is in the past.
    let follows = logs.follow && part.until.is_none_or(|until| until > now);
    let mut lines = client.logs(&logs.name, follows, part).await?;
    let mut printer =
        Printer { out, many: tasks.len() > 1, timestamps: logs.timestamps, prefixer: Prefixer::default() };
    let mut merger = match follows {
        true => Merger::until_markers(
            rows.iter().filter(|row| row.started_at.is_some()).map(|row| row.task.clone()).collect(),
        ),
        false => Merger::until_the_end(),
    };
    let backlog_deadline = Instant::now() + BACKLOG_TIMEOUT;
    let mut worst = Exit::Done;
    loop {
        let next = match follows && merger.holds {
            true => timeout_at(backlog_deadline, lines.next()).await,
            false => Ok(lines.next().await),
        };
        let ready = match next {
            Err(_) => merger.release(),
            Ok(line) => match line? {
                None => break,
                Some(LogLine::Failed(problem)) => {
                    worst = exit::of_code(problem.code);
                    report(format!("rialto: {}", problem.message));
                    continue;
                }
                Some(line) => merger.add(line),
            },
        };
        ready.iter().try_for_each(|line| printer.show(line))?;
    }
    merger.release().iter().try_for_each(|line| printer.show(line))?;
    for (stream, data) in printer.prefixer.rest() {
        pass(&stream, &data)?;
    }
    Ok(worst)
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
    prefixer: Prefixer,
}

impl Printer {
    fn show(&mut self, line: &LogLine) -> Result<(), Failure> {
        if self.out.format == Format::Json {
            return self.out.json_line(line);
        }
        let LogLine::Output { task, stream, at, data } = line else { return Ok(()) };
        let data = decode(data)?;
        let stamp = self.timestamps.then(|| human::stamp(*at));
        let data = match self.many || stamp.is_some() {
            true => self.prefixer.add(self.many.then_some(task), task, stream, stamp.as_deref(), &data),
            false => data,
        };
        Ok(pass(stream, &data)?)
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

/// Longer lines are split.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Prefixes each line with its task's name. Chunks may end mid-line, so incomplete lines are buffered.
#[derive(Default)]
struct Prefixer {
    begun: BTreeMap<(String, String), Vec<u8>>,
    width: usize,
}

impl Prefixer {
    /// Returns the lines that `data` completes, prefixed with `name` and `stamp` if given.
    fn add(&mut self, name: Option<&String>, task: &str, stream: &str, stamp: Option<&str>, data: &[u8]) -> Vec<u8> {
        self.width = self.width.max(name.map_or(0, |name| name.len()));
        let width = self.width;
        let put = |out: &mut Vec<u8>, line: &[u8]| put(out, name.map(String::as_str), width, stamp, line);
        let begun = self.begun.entry((task.to_string(), stream.to_string())).or_default();
        begun.extend_from_slice(data);
        let mut out = Vec::new();
        while let Some(at) = begun.iter().position(|byte| *byte == b'\n') {
            let rest = begun.split_off(at + 1);
            put(&mut out, begun);
            *begun = rest;
        }
        if begun.len() > LINE_BYTES_MAX {
            begun.push(b'\n');
            put(&mut out, begun);
            begun.clear();
        }
        out
    }

    /// Returns the remaining lines that have no newline.
    fn rest(self) -> Vec<(String, Vec<u8>)> {
        let unended = self.begun.into_iter().filter(|(_, line)| !line.is_empty());
        let whole = unended.map(|((task, stream), mut line)| {
            line.push(b'\n');
            let mut out = Vec::new();
            put(&mut out, (self.width > 0).then_some(task.as_str()), self.width, None, &line);
            (stream, out)
        });
        whole.collect()
    }
}

fn put(out: &mut Vec<u8>, name: Option<&str>, width: usize, stamp: Option<&str>, line: &[u8]) {
    if let Some(name) = name {
        out.extend_from_slice(format!("{name:width$} | ").as_bytes());
    }
    if let Some(stamp) = stamp {
        out.extend_from_slice(format!("{stamp} ").as_bytes());
    }
    out.extend_from_slice(line);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_prefixed_across_chunk_boundaries() {
        let mut prefixer = Prefixer::default();
        let mut add = |task: &str, data: &[u8]| prefixer.add(Some(&task.to_string()), task, "stdout", None, data);
        let mut out = add("a.b.1", b"one\ntw");
        out.extend(add("a.b.10", b"x\n\ny"));
        out.extend(add("a.b.1", b"o\nthree"));
        out.extend(prefixer.rest().into_iter().flat_map(|(_, line)| line));
        let want = "a.b.1 | one\na.b.10 | x\na.b.10 | \na.b.1  | two\na.b.1  | three\na.b.10 | y\n";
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

    #[test]
    fn an_unterminated_line_is_bounded() {
        let mut prefixer = Prefixer::default();
        for _ in 0..100 {
            prefixer.add(None, "a.b.1", "stdout", Some("now"), &[b'x'; 4096]);
        }
        assert!(prefixer.begun.values().all(|line| line.len() <= LINE_BYTES_MAX));
    }
}
