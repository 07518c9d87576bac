//! Follows the peak use of this machine's tasks, and reports to each steward what its summaries lack.

use std::collections::{BTreeMap, BTreeSet};

use rialto_sizing::{Meter, Reporter};

use crate::base::ids::{ClaimId, PeerId};
use crate::brain::env::Env;
use crate::ledger::index::summaries::ServiceKey;
use crate::model::resources::MEMORY_BYTES;
use crate::model::sample::MachineSample;
use crate::model::{Claim, TaskSpec};
use crate::wire::PROTOCOL_POOL;
use crate::wire::traffic::TrafficMessage;

/// The maximum number of services in one report.
const REPORT_SERVICES_MAX: usize = 64;

/// The measurements that this machine keeps in memory.
#[derive(Debug, Default)]
pub(super) struct Peaks {
    tasks: BTreeMap<ClaimId, (ServiceKey, Meter)>,
    /// The services that run here, and those whose last peaks have not been recorded yet.
    services: BTreeMap<ServiceKey, Reporter>,
    /// For each service, the window of a task that ended too early to fill it. The next task continues it.
    unfinished: BTreeMap<ServiceKey, Meter>,
}

impl Peaks {
    pub(super) fn sampled(&mut self, env: &mut Env, sample: &MachineSample) {
        let now = env.majority_now();
        let mut ended = std::mem::take(&mut self.tasks);
        for task in &sample.tasks {
            let start = || {
                let id = &env.state.index().claim_of(&env.cx.me(), &task.claim)?.task;
                if !env.state.is_summarised(&id.app, &id.service) {
                    return None;
                }
                let key = (id.app.clone(), id.service.clone());
                let meter = self.unfinished.remove(&key).map_or(Meter::new(now.ms), |meter| meter.resume(now.ms));
                Some((key, meter))
            };
            let Some((key, mut meter)) = ended.remove(&task.claim).or_else(start) else { continue };
            let reporter = self.services.entry(key.clone()).or_insert_with(|| Reporter::new(now.ms));
            reporter.observe(now.wall, meter.sample(now.ms, task.cpu_millis), Some(task.memory_bytes));
            self.tasks.insert(task.claim, (key, meter));
        }

        for (key, meter) in ended.into_values() {
            // A short life is all the work of a job, but only the start of a service.
            if !meter.has_full_window() && !is_batch(env, &key) {
                self.unfinished.insert(key, meter);
            } else if let Some((reporter, cpu_millis)) = self.services.get_mut(&key).zip(meter.finish()) {
                reporter.observe(now.wall, Some(cpu_millis), None);
            }
        }

        self.unfinished.retain(|key, _| env.state.is_summarised(&key.0, &key.1));
        let running: BTreeSet<&ServiceKey> = self.tasks.values().map(|(key, _)| key).collect();
        self.services.retain(|key, reporter| {
            env.state.is_summarised(&key.0, &key.1) && (reporter.has_news() || running.contains(key))
        });

        self.report(env);
    }

    /// Records that the kernel has killed a task or one of its processes. No sample shows the peak that caused it.
    pub(super) fn killed(&mut self, env: &mut Env, claim: &Claim, spec: Option<&TaskSpec>) {
        let key = (claim.task.app.clone(), claim.task.service.clone());
        if !env.state.is_summarised(&key.0, &key.1) {
            return;
        }

        let limit = spec.map_or(0, |spec| spec.limits.get(MEMORY_BYTES));
        let reserved = claim.need.get(MEMORY_BYTES);
        let now = env.majority_now();
        let reporter = self.services.entry(key).or_insert_with(|| Reporter::new(now.ms));
        reporter.observe_kill(now.wall, limit.max(reserved));

        self.report(env);
    }

    /// Sends the reports that are due.
    fn report(&mut self, env: &mut Env) {
        let now = env.majority_now();
        let mut reports: BTreeMap<PeerId, Vec<_>> = BTreeMap::new();
        for (key, reporter) in &mut self.services {
            let recorded = || env.state.index().summaries.merged(key, now.wall);
            let Some(report) = reporter.report(now.ms, now.wall, recorded) else { continue };
            if let Some(steward) = env.steward_of(&key.0).filter(|peer| env.state.supports(peer, PROTOCOL_POOL)) {
                reports.entry(steward).or_default().push((key.0.clone(), key.1.clone(), report));
            }
        }
        for (steward, reports) in reports {
            for some in reports.chunks(REPORT_SERVICES_MAX) {
                env.cx.send(steward, TrafficMessage::Peaks(some.to_vec()));
            }
        }
    }
}

fn is_batch(env: &Env, (app, name): &ServiceKey) -> bool {
    let service = env.state.documents().get(app).and_then(|document| document.spec.services.get(name));
    service.is_some_and(|service| service.is_batch())
}
