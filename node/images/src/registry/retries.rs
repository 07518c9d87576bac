//! Decides how long a request waits for an answer, and whether it is repeated after a failure.

use std::time::Duration;

use rialto_primitives::Backoff;
use tokio::time::Instant;

use super::error::{Kind, RegistryError};

/// The longest wait for a response, or for the next part of its body.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The wait of the first attempt at a manifest. It leaves a lookup the time for a second one.
const FIRST_WAIT: Duration = Duration::from_secs(8);
/// The wait for a mirror, if the registry can answer in its place.
const BRIEF_WAIT: Duration = Duration::from_secs(4);
/// No attempt starts later than this after the first.
const WINDOW: Duration = Duration::from_secs(35);
/// The same for a brief request. It allows for a quick error, but not for a second silence.
const BRIEF_WINDOW: Duration = Duration::from_secs(1);
/// The most consecutive attempts without progress.
const TRIES_MAX: u32 = 5;
/// The attempts at a manifest while no connection can be made. Each deploy of a cluster without internet access
/// waits for them.
const UNREACHABLE_TRIES_MAX: u32 = 3;
/// The delays between attempts.
const PAUSES: Backoff = Backoff::from_ms(100, 5_000);

/// The time limits of one request.
#[derive(Clone, Copy)]
pub struct Limits {
    /// Another source can take over, so a failure should be found quickly.
    pub is_brief: bool,
    /// The time at which the caller needs the result, including all attempts.
    pub deadline: Option<Instant>,
    wait: Duration,
}

impl Limits {
    pub fn new(is_brief: bool, deadline: Option<Instant>) -> Self {
        Self { is_brief, deadline, wait: if is_brief { BRIEF_WAIT } else { WAIT_MAX } }
    }

    /// Returns whether the deadline leaves time for another attempt after a pause.
    pub fn allows(&self, pause: Duration) -> bool {
        // An attempt that the deadline cuts short would replace the real cause with a timeout.
        self.deadline.is_none_or(|deadline| Instant::now() + pause + BRIEF_WAIT <= deadline)
    }

    /// Returns how long to wait for the next answer.
    pub(super) fn wait(&self) -> Duration {
        self.deadline.map_or(self.wait, |deadline| self.wait.min(deadline.saturating_duration_since(Instant::now())))
    }
}

/// Counts the failed attempts of one request.
pub struct Retries {
    limits: Limits,
    failures: u32,
    since: Instant,
}

impl Retries {
    pub fn new(limits: Limits) -> Self {
        Self { limits, failures: 0, since: Instant::now() }
    }

    /// Forgets the earlier failures, after an attempt that has made progress.
    pub fn reset(&mut self) {
        *self = Self::new(self.limits);
    }

    /// Waits for the next attempt, or returns the error if there is none.
    pub async fn pause(&mut self, error: RegistryError) -> Result<(), RegistryError> {
        self.failures += 1;
        let pause = PAUSES.delay(self.failures);
        let window = if self.limits.is_brief { BRIEF_WINDOW } else { WINDOW };
        let has_time = self.since.elapsed() + pause <= window && self.limits.allows(pause);
        if !error.kind.is_transient() || self.failures >= TRIES_MAX || !has_time {
            return Err(error);
        }

        tracing::debug!(reason = error.reason, failures = self.failures, "retrying a registry request");
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

/// Repeats the request for a manifest or a login until it succeeds, or fails for good.
pub(super) async fn retrying<T, F>(limits: Limits, attempt: impl Fn(Limits) -> F) -> Result<T, RegistryError>
where
    F: Future<Output = Result<T, RegistryError>>,
{
    let mut retries = Retries::new(limits);

    // The first attempt gives up early on a lost request. The others wait for a registry that is merely slow.
    let mut next = Limits { wait: limits.wait.min(FIRST_WAIT), ..limits };
    loop {
        let error = match attempt(next).await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if error.kind == Kind::Unreachable && retries.failures + 1 >= UNREACHABLE_TRIES_MAX {
            return Err(error);
        }

        retries.pause(error).await?;
        next = limits;
    }
}
