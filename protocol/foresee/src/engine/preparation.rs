//! The simulated registry and the preparation of tasks. Images can be missing or slow to pull, and the registry can be down.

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

/// The error of every request while the registry is down.
pub const REGISTRY_DOWN: &str = "cannot pull the image: registry.test: 503 Service Unavailable";
/// Ends a digest that cannot be pulled before a time. The digits before it are that time, in simulated ms.
const OUTAGE_MARK: &str = "down";
const OUTAGE_DIGITS: usize = 12;

/// The end of a digest that the registry does not deliver before `until_ms`.
pub fn outage_suffix(until_ms: u64) -> String {
    format!("{until_ms:0OUTAGE_DIGITS$}{OUTAGE_MARK}")
}

/// The time before which the registry does not deliver a digest, in simulated ms.
pub fn outage_end_ms(digest: &str) -> Option<u64> {
    let digits = digest.strip_suffix(OUTAGE_MARK)?;
    digits.get(digits.len().checked_sub(OUTAGE_DIGITS)?..)?.parse().ok()
}

/// Obtains what tasks need.
pub trait Preparation: Driver {
    /// Begins to obtain what a task needs on a machine. Returns the remaining time in µs, or the error.
    fn obtain(&mut self, machine: usize, spec: &TaskSpec) -> Result<u64, &'static str> {
        let now_us = self.now_us();
        let executor = &mut self.machines_mut()[machine].executor;
        if spec.container.mounts.binds.iter().any(|bind| executor.missing_paths.contains(&bind.host)) {
            return Err("the path to bind-mount does not exist");
        }
        if spec.image_digest.as_deref().and_then(outage_end_ms).is_some_and(|until_ms| now_us / 1_000 < until_ms) {
            return Err(REGISTRY_DOWN);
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
