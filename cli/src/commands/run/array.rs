//! Follows the tasks of `rialto run --count`, and prints each line of output after its task's index.

use std::collections::BTreeMap;
use std::io;

use rialto_client::Lines;
use rialto_protocol::api::{LogLine, TaskRow, listed};
use tokio::time::{Instant, sleep, sleep_until};

use super::outcome::{Stopped, has_ended};
use super::signals;
use super::stopping::Stopping;
use crate::args::Format;
use crate::commands::logs::{decode, is_mark};
use crate::commands::ps::state;
use crate::commands::reminder::SILENCE_MAX;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, pass, report};
use crate::whole_lines::{IDLE_MAX, WholeLines};

/// The state of an array that is being followed.
pub struct Array<'a> {
    out: Output,
    app: &'a str,
    count: u32,
    /// The last reported state of each task, by index.
    rows: BTreeMap<u32, TaskRow>,
    /// Keeps the lines of different tasks apart.
    lines: WholeLines,
}

impl<'a> Array<'a> {
    pub fn new(out: Output, app: &'a str, count: u32) -> Self {
        Self { out, app, count, rows: BTreeMap::new(), lines: WholeLines::default() }
    }

    /// Prints the output until all tasks have ended. Succeeds only if all of them have.
    pub async fn follow(mut self, mut lines: Lines<LogLine>, mut stopping: Stopping<'_>) -> Result<Exit, Failure> {
        let mut remind_at = Instant::now() + SILENCE_MAX;
        // Why the stream has ended, if its last line was an error.
        let mut error: Option<String> = None;
        loop {
            let printed = tokio::select! {
                line = lines.next() => match line {
                    Ok(Some(line)) => {
                        remind_at = Instant::now() + SILENCE_MAX;
                        error = if let LogLine::Failed(problem) = &line { Some(one_line(&problem.message)) } else { None };
                        self.take(line)
                    }
                    Ok(None) => break,
                    Err(broken) => {
                        error = Some(broken.to_string());
                        break;
                    }
                },
                () = sleep(IDLE_MAX), if !self.lines.is_empty() => self.flush(),
                () = sleep_until(remind_at) => {
                    remind_at = Instant::now() + SILENCE_MAX;
                    self.remind();
                    Ok(())
                }
                left = stopping.leaves() => return left,
            };

            match printed {
                // Stop the tasks, as SIGPIPE would stop a local program.
                Err(closed) if closed.kind() == io::ErrorKind::BrokenPipe => {
                    stopping.begin(Stopped::Signal(signals::PIPE))
                }
                other => other?,
            }
        }
        // A closed stdout does not change the result any more.
        let _ = self.flush();

        let has_finished = self.rows.len() == self.count as usize && self.rows.values().all(has_ended);
        match (error, stopping.why) {
            (Some(error), _) if !has_finished => {
                Err(Failure::new(Exit::Own, format!("cannot follow {}: {error}", self.app))
                    .hint(format!("its tasks may still be running; see `rialto ps {}`", self.app)))
            }
            (_, Some(why)) => why.exit(),
            _ => Ok(self.conclude()),
        }
    }

    fn take(&mut self, line: LogLine) -> io::Result<()> {
        if is_mark(&line) {
            return Ok(());
        }
        match &line {
            LogLine::State(row) => {
                // A task's last line may have no line end.
                if has_ended(row) {
                    self.flush()?;
                }
                self.rows.insert(row.slot.parse().unwrap_or(0), TaskRow::clone(row));
            }
            // The machine of an attempt may be lost, and its task then runs again.
            LogLine::Failed(problem) => report(format!("warning: {}", one_line(&problem.message))),
            LogLine::Output { .. } => {}
        }
        let whole = self.lines.add(line);
        whole.iter().try_for_each(|line| self.print(line))
    }

    fn flush(&mut self) -> io::Result<()> {
        let rest = self.lines.flush();
        rest.iter().try_for_each(|line| self.print(line))
    }

    fn print(&self, line: &LogLine) -> io::Result<()> {
        if self.out.format == Format::Json {
            return self.out.json_line(line).map_err(|_| io::ErrorKind::BrokenPipe.into());
        }
        let LogLine::Output { task, stream, data, .. } = line else { return Ok(()) };
        let data = decode(data).map_err(|failure| io::Error::other(failure.message))?;
        let index = task.rsplit('.').next().unwrap_or_default();
        pass(stream, &with_prefix(&format!("{index:>width$} | ", width = self.count.to_string().len()), &data))
    }

    /// Says why nothing happens, if no task runs.
    fn remind(&self) {
        let is_running = self.rows.values().any(|row| row.state == "running");
        let reason = self.rows.values().filter(|row| !has_ended(row)).find_map(|row| row.reason.as_deref());
        if !is_running {
            report(format!(
                "waiting for the tasks of {} to start: {}",
                self.app,
                one_line(reason.unwrap_or("pending"))
            ));
        }
    }

    /// Reports the tasks that have not succeeded, and returns the exit status.
    fn conclude(&self) -> Exit {
        let mut others = Vec::new();
        for index in 1..=self.count {
            match self.rows.get(&index) {
                Some(row) if row.state == "exited" && row.exit_code == Some(0) && !row.lost => {}
                Some(row) => others.push(format!("{} {}", row.task, state(row))),
                None => others.push(format!("task {index} has not run")),
            }
        }
        if others.is_empty() {
            return Exit::Done;
        }

        let failed = others.len();
        report(format!("rialto: {failed} of {} tasks did not succeed: {}", self.count, one_line(&listed(others))));
        Exit::Task(1)
    }
}

/// Puts `prefix` before each line, and ends the last one.
fn with_prefix(prefix: &str, data: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    for line in data.split_inclusive(|byte| *byte == b'\n') {
        text.extend_from_slice(prefix.as_bytes());
        text.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
        text.push(b'\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_array_succeeds_only_if_every_task_has_exited_with_0() {
        let result = |states: &[(&str, i32)]| {
            let mut array = Array::new(Output { format: Format::Table }, "a", 2);
            for (index, (state, code)) in (1_u32..).zip(states) {
                let row = json!({
                    "task": format!("a.run.{index}"), "app": "a", "service": "run", "slot": index.to_string(),
                    "state": state, "ports": [], "attempt": 1, "exit_code": code,
                });
                array.take(LogLine::State(serde_json::from_value(row).unwrap())).unwrap();
            }
            array.conclude()
        };

        assert_eq!(result(&[("exited", 0), ("exited", 0)]), Exit::Done);
        assert_eq!(result(&[("exited", 0), ("exited", 3)]), Exit::Task(1));
        assert_eq!(result(&[("exited", 0), ("stopped", 0)]), Exit::Task(1));
        assert_eq!(result(&[("exited", 0)]), Exit::Task(1));
    }

    #[test]
    fn each_line_gets_the_prefix() {
        assert_eq!(with_prefix("7 | ", b"a\n\nb"), b"7 | a\n7 | \n7 | b\n");
    }
}
