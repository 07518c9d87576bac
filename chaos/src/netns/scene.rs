//! Deploys apps that only set the scene for a test or a benchmark.
//!
//! `rialto deploy` waits until the new tasks are stable, which takes five seconds without a health check.

use std::time::{Duration, Instant};

use rialto_protocol::api::{Changed, TaskRow};

use super::{Machine, Result, run_within};

/// The time in which a program without a health check usually opens its ports.
const STARTUP: Duration = Duration::from_secs(1);
/// The longest wait for the tasks of a scene.
const LIMIT: Duration = Duration::from_secs(90);

impl Machine {
    /// Runs a deploy in the default namespace, and returns once its programs have had the time to start.
    pub fn set_up(&self, deploy: &[&str]) -> Result<()> {
        let rows = self.deploy_and_list(deploy, LIMIT)?;
        if rows.iter().any(|row| row.state == "running" && row.health.is_none()) {
            std::thread::sleep(STARTUP);
        }
        Ok(())
    }

    /// Runs a deploy in the default namespace, and returns the time until all tasks of its revision run.
    pub fn time_to_run(&self, deploy: &[&str], limit: Duration) -> Result<Duration> {
        let began = Instant::now();
        self.deploy_and_list(deploy, limit)?;
        Ok(began.elapsed())
    }

    fn deploy_and_list(&self, deploy: &[&str], limit: Duration) -> Result<Vec<TaskRow>> {
        let changed: Changed = self.json(&[deploy, &["--detach"]].concat())?;
        let mut wait = self.cli_command(&["-o", "json", "wait", &changed.app, "--until", "running"]);
        run_within(&mut wait, limit)?.ok()?.json()
    }
}
