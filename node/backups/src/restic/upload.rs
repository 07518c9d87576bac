//! Stores a stream as a backup, but only if the stream is complete.
//!
//! restic takes the end of its input for success, and the input also ends when this process dies. A shell therefore
//! keeps restic's input open until a file, the gate, says that the stream was complete.

use tokio::sync::mpsc;

use super::Restic;
use super::error::Error;
use super::output::{Report, Saved};
use super::process::{Patience, Running, Step};

const GATE: &str = "gate";
/// The line with which the shell says that restic has been given all input.
const DRAINED: &str = "drained";
/// `$0` is the gate. If it vanishes with this process, the script kills its process group, which includes restic. Only
/// SIGKILL ends the first half, because restic survives a hang-up. That half also outlives a restic that fails, so the
/// second half prints the exit code.
const SCRIPT: &str = r#"trap '' HUP INT PIPE TERM
{ cat && echo drained >&2; until [ -s "$0" ]; do [ -e "$0" ] || kill -KILL 0; sleep 0.1; done; } |
{ "$@" || echo "exited $?" >&2; }"#;

/// A backup that is being written. Dropping it stores nothing.
pub struct Upload<'a> {
    restic: &'a Restic,
    running: Running,
    input: mpsc::Sender<Vec<u8>>,
    report: Report,
    is_empty: bool,
}

impl<'a> Upload<'a> {
    pub(super) async fn start(restic: &'a Restic, arguments: &[&str]) -> Result<Self, Error> {
        let gate = restic.runner.write_file(GATE, Vec::new()).await?;
        let (running, input) = restic.start_in(&["sh", "-c", SCRIPT, &gate], arguments, Patience::Long).await?;
        Ok(Self { restic, running, input, report: Report::default(), is_empty: true })
    }

    /// Appends to the file.
    ///
    /// # Errors
    ///
    /// Fails if restic has failed.
    pub async fn write(&mut self, bytes: Vec<u8>) -> Result<(), Error> {
        self.running.restart_wait();
        loop {
            tokio::select! {
                // If restic has gone, its exit explains why.
                Ok(room) = self.input.reserve() => {
                    self.is_empty &= bytes.is_empty();
                    room.send(bytes);
                    return Ok(());
                }
                step = self.running.step() => observe(step?, &mut self.running, &mut self.report)?,
            }
        }
    }

    /// Completes if restic ends or fails while it waits for input. It is safe to cancel.
    pub async fn failure(&mut self) -> Error {
        loop {
            self.running.restart_wait();
            let step = self.running.step().await;
            if let Err(error) = step.and_then(|step| observe(step, &mut self.running, &mut self.report)) {
                return error;
            }
        }
    }

    /// Declares the file complete, and waits until the backup is stored.
    ///
    /// # Errors
    ///
    /// Fails if the file is empty, which restic does not store, or if restic has failed.
    pub async fn finish(self) -> Result<Saved, Error> {
        let Self { restic, mut running, input, mut report, is_empty } = self;
        if is_empty {
            return Err(Error::other("there is no data to back up"));
        }
        drop(input);
        running.restart_wait();
        while !running.log.take(DRAINED) {
            let step = running.step().await?;
            observe(step, &mut running, &mut report)?;
        }
        restic.runner.write_file(GATE, b"open".to_vec()).await?;
        let result = loop {
            match running.output().await {
                Ok(Some(bytes)) => _ = report.push(&bytes),
                other => break other,
            }
        };
        restic.conclude(report, result.map(drop)).await
    }
}

/// Handles a step of a restic whose input is still open.
fn observe(step: Step, running: &mut Running, report: &mut Report) -> Result<(), Error> {
    match step {
        Step::Output(bytes) if report.push(&bytes) => running.note_progress(),
        Step::Output(_) | Step::Logged => {}
        Step::Succeeded => return Err(Error::other("restic ended before its input")),
    }
    Ok(())
}
