//! Logs what a starting peer waits for, when a step of its start takes long.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use rialto_primitives::Backoff;

/// The duration of a step before the first warning. The time between warnings then doubles up to the maximum.
const PATIENCE: Duration = Duration::from_secs(10);
const PATIENCE_MAX: Duration = Duration::from_secs(300);

/// Watches the start until it is dropped. It has its own thread, because a step may block in a system call.
pub struct Progress(Sender<&'static str>);

impl Progress {
    /// Starts to watch the first step.
    pub fn watch(step: &'static str) -> Self {
        Self::with(step, PATIENCE, |step, waited| tracing::warn!("still starting: {step} for {} s", waited.as_secs()))
    }

    fn with(mut step: &'static str, first: Duration, warn: impl Fn(&'static str, Duration) + Send + 'static) -> Self {
        let (sender, steps) = mpsc::channel();
        let watch = move || {
            let mut began = Instant::now();
            let mut patience = Backoff::new(first, PATIENCE_MAX);
            loop {
                match steps.recv_timeout(patience.fail()) {
                    Ok(next) => {
                        step = next;
                        began = Instant::now();
                        patience.reset();
                    }
                    Err(RecvTimeoutError::Timeout) => warn(step, began.elapsed()),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        // Without the thread, the peer starts all the same.
        let _ = std::thread::Builder::new().name("progress".into()).spawn(watch);
        Self(sender)
    }

    /// Begins the next step.
    pub fn begin(&self, step: &'static str) {
        let _ = self.0.send(step);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_step_is_named_until_the_start_ends() {
        let (sender, warnings) = mpsc::channel();
        let progress = Progress::with("first", Duration::from_millis(1), move |step, _| sender.send(step).unwrap());
        assert_eq!(warnings.recv(), Ok("first"));
        progress.begin("second");
        assert_eq!(warnings.iter().find(|step| *step != "first"), Some("second"));
        drop(progress);
        assert!(warnings.iter().all(|step| step == "second"));
    }
}
