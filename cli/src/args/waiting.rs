//! The options of the commands that return at once unless they are told to wait.

use std::time::Duration;

use clap::Args as Group;

use crate::human;

// A doc comment here would replace the description of the command.
#[derive(Clone, Copy, Debug, Group)]
pub struct Waiting {
    /// Wait until the change has taken effect, and fail if it does not.
    #[arg(long)]
    wait: bool,
    /// Maximum time for `--wait`; the cluster keeps trying afterwards.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration, requires = "wait")]
    timeout: Duration,
}

impl Waiting {
    /// The longest wait, or `None` if the command does not wait.
    pub fn limit(self) -> Option<Duration> {
        self.wait.then_some(self.timeout)
    }
}
