//! Runs a task's `pre_start` steps, one after the other, each in a container of its own.
//!
//! A step uses the task's network namespace, mounts, cgroup and log. The shim reports the task as starting meanwhile.

use std::collections::BTreeMap;

use nix::mount::{MntFlags, umount2};
use rialto_data::model::sidecar::PreStartStep;
use rialto_node_task::dir::{Image, Plan};
use rialto_node_task::eviction;

use super::launch::Launcher;
use super::remove_cgroup;
use crate::start_fault::of_machine;

impl Launcher<'_> {
    /// Runs the steps of `plan` until one fails. Call it after the task's own mounts are prepared, so that the task's
    /// image fills the empty volumes.
    pub(super) fn run_steps(&mut self, plan: &Plan, secrets: &BTreeMap<usize, Vec<u8>>) -> Result<(), String> {
        for (number, (step, image)) in (1..).zip(plan.container.pre_start.iter().zip(&plan.step_images)) {
            let result = self.run_step(&plan_of(plan, step, image), secrets.clone());
            result.map_err(|reason| format!("pre_start step {number} {reason}"))?;
        }
        Ok(())
    }

    fn run_step(&mut self, plan: &Plan, secrets: BTreeMap<usize, Vec<u8>>) -> Result<(), String> {
        let scratch = self.dir.step();
        let created = scratch.create().and_then(|()| std::fs::create_dir_all(&plan.bench));
        created.map_err(|error| of_machine(format!("cannot create its directories: {error}")))?;
        let task = self.stage(&scratch, plan, secrets).and_then(|staged| self.launch(&scratch, plan, staged, false));
        let task = task.map_err(|reason| format!("cannot start: {reason}"))?;
        let (code, expired) = task.run(plan, self.control, self.hierarchies);
        self.control.over = false;
        let is_out_of_memory = eviction::note_oom_kill(self.dir, plan, self.hierarchies);
        remove_cgroup(self.hierarchies, plan);
        umount2(&plan.bench, MntFlags::MNT_DETACH).map_err(|errno| format!("cannot be unmounted: {errno}"))?;
        scratch.remove().map_err(|error| format!("left files that cannot be removed: {error}"))?;
        match code {
            _ if expired => Err("was stopped because the task's lease expired".into()),
            _ if self.control.stop_requested => Err("was stopped".into()),
            0 => Ok(()),
            _ if is_out_of_memory => Err("ran out of memory".into()),
            _ => Err(format!("exited with code {code}")),
        }
    }
}

/// The plan of a step's container.
fn plan_of(task: &Plan, step: &PreStartStep, image: &Image) -> Plan {
    let mut plan =
        Plan { image: image.clone(), command: step.command.clone(), bench: task.bench.join("step"), ..task.clone() };
    plan.environment.extend(step.environment.clone());
    let container = &mut plan.container;
    if step.image.is_some() {
        // Another image need not know the service's user and groups.
        (container.user, container.group_add) = (None, Vec::new());
    }
    container.user = step.user.clone().or(container.user.take());
    container.working_dir = step.working_dir.clone().or(container.working_dir.take());
    (container.entrypoint, container.stop_signal) = (None, None);
    (container.tty, container.stdin_open, container.stdin_once) = (false, false, false);
    plan
}
