//! Enforces `--timeout` on a whole command, whichever of its requests hangs.

use std::cell::Cell;
use std::io::{self, IsTerminal};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::end_silence;

/// The time after the deadline in which a command may finish its last request and report what it was waiting for.
const GRACE: Duration = Duration::from_millis(1_500);
/// The interval at which a transfer is checked for progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The time by which a command must end.
pub struct Deadline {
    timeout: Duration,
    began: Cell<Instant>,
}

impl Deadline {
    /// Runs a command, and abandons it shortly after `timeout`.
    pub async fn enforce<T>(
        timeout: Duration,
        command: impl AsyncFnOnce(&Deadline) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let deadline = Self { timeout, began: Cell::new(Instant::now()) };
        tokio::select! {
            biased;
            result = command(&deadline) => result,
            () = deadline.passed() => {
                let message = format!("timed out after {}: the peer has not completed the request", human::timeout(timeout));
                Err(Failure::new(Exit::TimedOut, message).hint("a requested change may still take effect; see `rialto status`"))
            }
        }
    }

    /// Like [`Self::enforce`], for a command that may have no timeout. Such a command gets no deadline.
    pub async fn enforce_any<T>(
        timeout: Option<Duration>,
        command: impl AsyncFnOnce(Option<&Deadline>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match timeout {
            Some(timeout) => Self::enforce(timeout, async |deadline| command(Some(deadline)).await).await,
            None => command(None).await,
        }
    }

    /// The value of `--timeout`.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The time until the deadline.
    pub fn left(&self) -> Duration {
        self.timeout.saturating_sub(self.began.get().elapsed())
    }

    /// Stops the clock while the command waits for its user's input.
    pub fn excluding<T>(&self, wait: impl FnOnce() -> T) -> T {
        let before = Instant::now();
        let result = wait();
        end_silence();
        self.began.set(self.began.get() + before.elapsed());
        result
    }

    /// Stops the clock while a transfer advances, so that `--timeout` bounds a stall but not the size of the data.
    pub async fn excluding_progress<T>(&self, position: impl Fn() -> u64, transfer: impl Future<Output = T>) -> T {
        let mut transfer = std::pin::pin!(transfer);
        loop {
            let (before, start) = (Instant::now(), position());
            let done = tokio::time::timeout(PROGRESS_INTERVAL, &mut transfer).await;
            if position() != start {
                // A terminal shows a progress bar.
                if io::stderr().is_terminal() {
                    end_silence();
                }
                self.began.set(self.began.get() + before.elapsed());
            }
            if let Ok(result) = done {
                return result;
            }
        }
    }

    async fn passed(&self) {
        // The end moves while the clock is stopped.
        let end = || self.began.get() + self.timeout + GRACE;
        while Instant::now() < end() {
            sleep_until(end()).await;
        }
    }
}

/// Ends the wait for work that continues in the cluster after `timeout`, if there is one. `command` shows that work.
pub async fn follow_within<T>(
    timeout: Option<Duration>,
    command: &str,
    wait: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let Some(timeout) = timeout else { return wait.await };
    tokio::time::timeout(timeout, wait).await.unwrap_or_else(|_| {
        let failure = Failure::new(Exit::TimedOut, format!("timed out after {}", human::timeout(timeout)));
        Err(failure.hint(format!("the work continues; `{command}` shows its state")))
    })
}
