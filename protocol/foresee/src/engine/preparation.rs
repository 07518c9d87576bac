//! The simulated registry and the preparation of tasks. Images can be missing or slow to pull.

use std::sync::Arc;

use rialto_protocol::Event;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::TaskSpec;

use super::executor::Todo;
use super::{Driver, EngineEvent, Leases};

/// An image that the registry does not have.
pub const MISSING_IMAGE: &str = "registry.test/web:missing";
/// An image that each machine needs [`SLOW_PULL_MS`] to pull.
pub const SLOW_IMAGE: &str = "registry.test/web:slow";
/// The duration of that pull, in ms.
pub const SLOW_PULL_MS: u64 = 30_000;

/// Obtains what tasks need.
pub trait Preparation: Driver {
    /// Begins to obtain what a task needs on a machine. Returns the remaining time in µs, or the error.
    fn obtain(&mut self, machine: usize, spec: &TaskSpec) -> Result<u64, &'static str> {
        let now_us = self.now_us();
        let executor = &mut self.machines_mut()[machine].executor;
        if spec.container.mounts.binds.iter().any(|bind| executor.missing_paths.contains(&bind.host)) {
            return Err("the path to bind-mount does not exist");
        }
        match spec.image.as_str() {
            MISSING_IMAGE => Err("the registry has no such image"),
            SLOW_IMAGE => {
                let pulled_us = *executor.pulled_us.get_or_insert(now_us + SLOW_PULL_MS * 1_000);
                Ok(pulled_us.saturating_sub(now_us))
            }
            _ => Ok(0),
        }
    }

    /// Creates a container, which runs once its image is there, or records why it cannot start.
    fn create_container(&mut self, machine: usize, claim: ClaimId, spec: &Arc<TaskSpec>) -> Todo {
        let wall = self.machines()[machine].wall(self.now_us());
        let obtained = match self.may_run(machine, &claim, spec) {
            true => self.obtain(machine, spec),
            false => Err("its lease ended before it could start"),
        };
        let mut todo = match obtained {
            Ok(_) => self.machines_mut()[machine].executor.start(claim, spec.clone(), wall),
            Err(reason) => self.machines_mut()[machine].executor.refuse(claim, reason),
        };
        todo.later.iter_mut().for_each(|(after_us, _)| *after_us += obtained.unwrap_or(0));
        todo
    }

    /// Runs a preparation job. It fails as often as the creation of a container.
    fn prepare(&mut self, machine: usize, job: ClaimId, spec: &TaskSpec) {
        let obtained = self.obtain(machine, spec);
        let (process, executor) = (self.machines()[machine].process, &mut self.machines_mut()[machine].executor);
        let fails = executor.failing > 0.0 && executor.dice.chance(executor.failing);
        let after_us = obtained.unwrap_or(0) + executor.dice.between(500, 20_000 + executor.prepare_ms_max * 1_000);
        let result = if fails { Err("the image cannot be read") } else { obtained.map(drop) };
        let event = Event::Prepared { job, result: result.map_err(String::from) };
        self.schedule(self.now_us() + after_us, EngineEvent::Feed { machine, process, event });
    }
}

impl<T: Driver> Preparation for T {}
