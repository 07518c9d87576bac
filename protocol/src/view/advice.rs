//! The data of `rialto advise`: reservations compared with use, and the machines that better ones would free.

use std::collections::BTreeMap;

use rialto_sizing::{Packing, Size};

use super::View;
use crate::api::{Advice, ServiceAdvice};
use crate::base::ids::AppId;
use crate::model::auto_resources::with_headroom;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{AppSpec, Claim, Mode, Resources};

const KILLED: &str = "a task was killed for memory";

/// An [`Advice`] whose machines are not counted yet. Counting can take too long for the brain's thread.
#[derive(Debug, Default)]
pub struct AdviceDraft {
    advice: Advice,
    /// The cluster's tasks as they are, and with the recommendations.
    packings: [Packing; 2],
}

impl AdviceDraft {
    /// Counts the machines.
    pub fn finish(self) -> Advice {
        let [before, after] = self.packings.map(Packing::machines_needed);
        build!(Advice { machines_freed: before as i64 - after as i64, ..self.advice })
    }
}

impl View<'_> {
    /// The advice for one app, or for all apps of the namespace. `None` if the app does not exist.
    pub fn advice(&self, app: Option<&str>) -> Option<AdviceDraft> {
        if app.is_some() {
            self.living_of(app).next()?;
        }
        let wall_ms = self.brain.env.majority_now().wall;
        let (mut draft, mut needs) = (AdviceDraft::default(), BTreeMap::new());
        for (id, document) in self.living_of(app).filter(|(_, document)| !document.spec.single_run) {
            let spec = &document.spec;
            let rows: Vec<_> = spec.services.keys().map(|name| self.advise(id, spec, name, wall_ms)).collect();
            needs.insert(id, recommended_needs(spec, &rows));
            draft.advice.services.extend(rows);
        }
        for (peer, machine) in self.brain.index().machines.iter().filter(|(peer, _)| !self.has_departed(peer)) {
            let mut capacities = [machine.capacity.clone(), machine.capacity.clone()];
            let claims = self.brain.index().claims_of(peer);
            for claim in claims.filter(|claim| !claim.state.has_ended() && !claim.need.is_spare()) {
                let before = Resources::of(claim.need.get(CPU_MILLIS), claim.need.get(MEMORY_BYTES));
                let mut after = before.clone();
                if let Some(services) = needs.get(&claim.task.app) {
                    after.0.extend(services.get(claim.task.service.as_str()).cloned().unwrap_or_default().0);
                    draft.advice.reserved.add(&before);
                    draft.advice.recommended.add(&after);
                }
                for (at, need) in [before, after].iter().enumerate() {
                    // A global task disappears with its machine.
                    if self.is_global(claim) {
                        capacities[at].sub(need)
                    } else {
                        draft.packings[at].add_task(size(need))
                    }
                }
            }
            for (packing, capacity) in draft.packings.iter_mut().zip(&capacities) {
                packing.add_machine(size(capacity));
            }
        }
        Some(draft)
    }

    fn advise(&self, app: &AppId, spec: &AppSpec, name: &str, wall_ms: u64) -> ServiceAdvice {
        let service = &spec.services[name];
        let claims = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values().flatten());
        let tasks = claims.filter(|entry| !entry.claim.state.has_ended()).count() as u32;
        let mut row =
            build!(ServiceAdvice { app: app.name.clone(), service: name.into(), tasks, ..ServiceAdvice::default() });
        if let Some(owner) = service.sidecar_of() {
            row.remarks.push(format!("{owner} reserves for this sidecar"));
        } else {
            let need = service.need().as_ordinary();
            row.reserved = Resources::of(need.get(CPU_MILLIS), need.get(MEMORY_BYTES));
        }
        row.automatic = service.auto_resources().is_some();
        row.remarks.extend(row.automatic.then(|| "sized automatically".into()));

        let Some(advised) = self.brain.state().recommendation(app, name, wall_ms) else {
            // A task that is killed during its start may never be measured.
            if self.brain.state().killed_with(app, name, wall_ms).is_some() {
                row.remarks.push(KILLED.into());
            }
            return row;
        };
        (row.observed_ms, row.provisional) = (advised.observed_ms, advised.is_provisional());
        row.used.set(MEMORY_BYTES, advised.used.memory_bytes);
        if advised.has_cpu() {
            row.used.set(CPU_MILLIS, advised.used.cpu_millis);
        }

        // No sample shows the peak that caused a kill, so the task needs more than it had then.
        let after_kill = advised.killed_with.map_or(0, with_headroom);
        let memory_bytes = advised.memory_bytes.max(after_kill);
        for (resource, word, amount) in
            [(CPU_MILLIS, "CPU", advised.cpu_millis), (MEMORY_BYTES, "memory", memory_bytes)]
        {
            let limit = service.limits.get(resource);
            if resource == CPU_MILLIS
                && service.autoscale.is_some_and(|policy| policy.cpu_percent > 0 && policy.max > 1)
            {
                row.remarks.push("the CPU reservation sets the autoscaling target".into());
            } else if resource == CPU_MILLIS && !advised.has_cpu() {
                row.remarks.push("measuring the CPU use takes five minutes".into());
            } else if row.automatic {
                row.recommended.set(resource, service.bounded(resource, amount));
            } else if (1..amount).contains(&limit) {
                if resource == CPU_MILLIS || advised.killed_with.is_none() {
                    row.remarks.push(format!("the use is near the {word} limit"));
                }
                row.recommended.set(resource, limit);
            } else {
                row.recommended.set(resource, amount);
            }
        }

        if advised.killed_with.is_some() {
            row.remarks.push(KILLED.into());
        }
        row
    }

    fn is_global(&self, claim: &Claim) -> bool {
        let document = self.brain.documents().get(&claim.task.app);
        let service = document.and_then(|document| document.spec.services.get(&claim.task.service));
        service.is_some_and(|service| service.mode == Mode::Global)
    }
}

/// By service, the dimensions of a task's need that the recommendations would change. An owner reserves for its
/// sidecars, so it changes only where all of them have a recommendation.
fn recommended_needs<'a>(spec: &'a AppSpec, rows: &[ServiceAdvice]) -> BTreeMap<&'a str, Resources> {
    let mut needs: BTreeMap<&str, Resources> = BTreeMap::new();
    for (name, row) in spec.services.keys().zip(rows) {
        let need = needs.entry(spec.leader(name)).or_insert_with(|| Resources::of(0, 0));
        need.0.retain(|resource, sum| {
            row.recommended.0.get(resource).map(|amount| *sum = sum.saturating_add(*amount)).is_some()
        });
    }
    needs
}

fn size(resources: &Resources) -> Size {
    Size::new(resources.get(CPU_MILLIS), resources.get(MEMORY_BYTES))
}
