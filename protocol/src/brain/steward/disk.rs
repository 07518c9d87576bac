//! Holds back the tasks that a disk quota forbids.
//!
//! Each machine checks its own bid, but only the steward knows how many volumes a service is about to create. A volume
//! is never preempted, so an excess could not be corrected later.

use super::Steward;
use super::dormancy::Recheck;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::brain::rules::{self, VolumeSizes};
use crate::model::ServiceSpec;
use crate::model::resources::DISK_BYTES;
use crate::steward::reconcile::{Plan, Wait};

impl Steward {
    /// Takes those slots out of a plan. They do not join the queue, because no machine's capacity would help them.
    pub(super) fn withhold_for_disk(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        plan: &mut Plan,
    ) -> Option<Recheck> {
        if plan.missing.is_empty() || env.shares().is_none() {
            return None;
        }
        let mut holds = match rules::overuse_hold(env, service) {
            Some(hold) => vec![Some(hold); plan.missing.len()],
            None => self.volume_holds(env, service, plan),
        };
        let first = holds.iter().flatten().next().cloned()?;
        if service.2.gang && plan.together {
            holds.fill(Some(first));
        }
        for (slot, hold) in std::mem::take(&mut plan.missing).into_iter().zip(holds) {
            match hold {
                Some(hold) => drop(plan.waits.insert(slot.slot, Wait::Depends(hold))),
                None => plan.missing.push(slot),
            }
        }

        let is_placing = !self.sizes_in_placement(env, &service.0.namespace).is_empty();
        Some(if is_placing { Recheck::Soon } else { Recheck::OnChange })
    }

    /// For each missing slot, the quota that its volumes would exceed. The list is empty if no quota applies.
    fn volume_holds(&self, env: &Env, service: (&AppId, &str, &ServiceSpec), plan: &Plan) -> Vec<Option<String>> {
        let (app, _, spec) = service;
        if !rules::has_sizes(spec) || !rules::has_volume_quota(env, &app.namespace) {
            return Vec::new();
        }
        let (sizes_of, task_bytes) = (rules::volume_sizes(env, service), spec.need().get(DISK_BYTES));
        let mut planned = self.sizes_in_placement(env, &app.namespace);
        let mut planned_bytes = rules::volume_growth(env, &planned);
        let mut holds = Vec::new();
        for slot in &plan.missing {
            let mut sizes = sizes_of(&slot.slot);
            sizes.retain(|name, _| !planned.contains_key(name));
            let growth = rules::volume_growth(env, &sizes);
            let total = planned_bytes.saturating_add(growth);
            let hold = rules::volume_hold(env, &app.namespace, total, task_bytes).filter(|_| growth > 0);
            if hold.is_none() {
                planned.extend(sizes);
                planned_bytes = total;
            }
            holds.push(hold);
        }
        holds
    }

    /// The sizes of the volumes of the slots that this peer is placing in a namespace.
    fn sizes_in_placement(&self, env: &Env, namespace: &str) -> VolumeSizes {
        let asked = self.auctions.values().map(|auction| (&auction.app, &auction.service, &auction.slots));
        let awarded = self.outstanding.values().map(|out| (&out.app, &out.service, &out.award.slots));
        let mut sizes = VolumeSizes::new();
        for (app, name, slots) in asked.chain(awarded).filter(|(app, ..)| app.namespace == namespace) {
            let spec = env.state.documents().get(app).and_then(|document| document.spec.services.get(name));
            let Some(spec) = spec.filter(|spec| rules::has_sizes(spec)) else { continue };
            let sizes_of = rules::volume_sizes(env, (app, name.as_str(), spec));
            sizes.extend(slots.iter().flat_map(|slot| sizes_of(&slot.slot)));
        }
        sizes
    }
}
