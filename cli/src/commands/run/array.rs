//! Follows the tasks of `rialto run --count`, and prints each line of output after its task's index.

use std::collections::BTreeMap;
use std::io;

use rialto_client::{Client, Lines, Part};
use rialto_protocol::api::{LogLine, TaskRow};
use rialto_protocol::wire::PROTOCOL_V6;
use tokio::time::{Instant, sleep, sleep_until};

use super::outcome::{Stopped, has_ended};
use super::signals;
use super::stopping::Stopping;
use crate::args::Format;
use crate::commands::job_result::wait_for_runs;
use crate::commands::logs::{decode, is_mark};
use crate::commands::reminder::SILENCE_MAX;
use crate::commands::resume::LogPosition;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, pass, report};
use crate::whole_lines::{IDLE_MAX, WholeLines};

/// Fails if the peer could not tell the result of an array.
pub async fn require_support(client: &Client) -> Result<(), Failure> {
    if client.version().await?["protocol"].as_u64() < Some(PROTOCOL_V6.into()) {
        return Err(Failure::new(Exit::Refused, "this peer's version lacks --count").hint("upgrade the cluster"));
    }
    Ok(())
}

/// The state of an array that is being followed.
pub struct Array<'a> {
    client: &'a Client,
    out: Output,
    app: &'a str,
    count: u32,
    /// The last reported state of each task, by index. It only explains a wait.
    rows: BTreeMap<u32, TaskRow>,
    /// Keeps the lines of different tasks apart.
    lines: WholeLines,
}

impl<'a> Array<'a> {
    pub fn new(client: &'a Client, out: Output, app: &'a str, count: u32) -> Self {
        Self { client, out, app, count, rows: BTreeMap::new(), lines: WholeLines::default() }
    }

    /// Prints the output until all tasks have ended. Succeeds only if the run has.
    pub async fn follow(mut self, mut lines: Lines<LogLine>, mut stopping: Stopping<'_>) -> Result<Exit, Failure> {
        let mut remind_at = Instant::now() + SILENCE_MAX;
        let mut position = LogPosition::new(Part::default(), 0);
        loop {
            let printed = tokio::select! {
                next = lines.next() => {
                    remind_at = Instant::now() + SILENCE_MAX;
                    if LogPosition::is_interruption(&next) {
                        lines = tokio::select! {
                            reopened = position.reopen(self.client, self.app) => {
                                reopened.map_err(|error| self.lost_track(&error.to_string()))?
                            }
                            left = stopping.leaves() => return left,
                        };

                        // A reopened stream has no states.
                        self.rows.clear();
                        continue;
                    }

                    let Some(line) = next.map_err(|error| self.lost_track(&error.to_string()))? else { break };
                    position.advance(line).map_or(Ok(()), |new| self.take(new))
                }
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
        if let Some(why) = stopping.why {
            return why.exit();
        }

        let result = tokio::select! {
            result = wait_for_runs(self.client, self.app) => result?,
            left = stopping.leaves() => return left,
        };
        match (stopping.why, result) {
            (Some(why), _) => why.exit(),
            (None, Some(Exit::Done)) => Ok(Exit::Done),
            (None, Some(_)) => Ok(Exit::Task(1)),
            (None, None) => Err(Failure::new(Exit::Own, format!("{} was removed before it had a result", self.app))),
        }
    }

    fn lost_track(&self, why: &str) -> Failure {
        Failure::new(Exit::Own, format!("cannot follow {}: {why}", self.app))
            .hint(format!("its tasks may still be running; see `rialto wait {}`", self.app))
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
        if !is_running && !self.rows.is_empty() {
            report(format!(
                "waiting for the tasks of {} to start: {}",
                self.app,
                one_line(reason.unwrap_or("pending"))
            ));
        }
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
    use super::*;

    #[test]
    fn each_line_gets_the_prefix() {
        assert_eq!(with_prefix("7 | ", b"a\n\nb"), b"7 | a\n7 | \n7 | b\n");
    }
}
