//! Ends a process that can no longer keep its volume's data, in the cases that its state machine cannot notice.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use rialto_data::model::copies::{Fault, Role};

use super::{Driver, exit};
use crate::control::EXIT_MISSING;

const PERIOD: Duration = Duration::from_secs(1);
/// The number of periods without a step after which the disk counts as dead. Counting them excludes a suspend.
const STALLED_PERIODS: u32 = 60;
const STALLED: &str = "the disk has not answered for a minute";

impl Driver {
    /// `own_lock` is the process's lock file.
    pub fn run_watchdog(&self, own_lock: &File) {
        let mut idle_periods = 0;
        while idle_periods < STALLED_PERIODS {
            std::thread::sleep(PERIOD);
            // No daemon could reach the process any more, and its writes would be lost.
            if own_lock.metadata().is_ok_and(|file| file.nlink() == 0) {
                self.front.kill_known_tasks();
                exit(EXIT_MISSING, "the copy's directory was deleted");
            }
            idle_periods = if self.engine.take_progress() { 0 } else { idle_periods + 1 };
        }
        // A thread that waits for the disk can delay the exit for ever, so the daemon learns the reason first.
        self.outbox.reports(|reports| {
            let mut state = reports.state().cloned().unwrap_or_default();
            (state.role, state.is_mounted, state.fault) = (Role::Waiting, false, Some(Fault::Failed(STALLED.into())));
            reports.set_state(state);
        });
        self.front.kill_known_tasks();
        self.outbox.drain();
        exit(1, STALLED);
    }
}
