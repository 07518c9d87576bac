//! Tells users when their tasks wait for the minimum run time of other tasks.

use super::Steward;
use super::dormancy::unpreemptible;
use super::quota::{Moment, service_spec};
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules;
use crate::model::ServiceSpec;
use crate::placement::preemption::outranks;

/// It names no namespace, because the tasks may be another tenant's.
const REASON: &str = "waiting until the tasks that it would preempt have had their minimum run time";

impl Steward {
    /// The reason for `count` pending tasks, if only a minimum run time keeps them from preempting.
    pub(super) fn min_runtime_reason(&self, env: &Env, app: &AppId, name: &str, count: u32) -> Option<String> {
        let index = env.state.index();
        if index.namespaces.iter().all(|namespace| namespace.policy.min_runtime_ms == 0) {
            return None;
        }

        let spec = service_spec(env, app, name)?;
        let service = (app, name, spec);
        let is_whole_gang = spec.gang && count >= spec.run_size();
        let least = if is_whole_gang { spec.run_size() } else { 1 };
        let hosts = self.eligible_hosts(env, service);

        let has_victims = |moment: Moment| {
            let plan = self.preemptions_at(env, service, (least, is_whole_gang), &hosts, None, moment);
            plan.values().any(|(_, victims)| !victims.is_empty())
        };
        let waits = if has_victims(Moment::AfterMinRuntimes) {
            !has_victims(Moment::Soon)
        } else {
            self.quota_hold(env, service, None, least).is_none() && priority_waits(env, app, spec, &hosts, least)
        };
        waits.then(|| REASON.to_string())
    }

    /// The machines that a service may use, each with the number of tasks that it may get.
    fn eligible_hosts(&self, env: &Env, (app, name, spec): (&AppId, &str, &ServiceSpec)) -> Vec<(PeerId, u32)> {
        let task_counts = self.tasks_by_machine(env, app, name);
        let mut hosts = Vec::new();
        for peer in env.peers.members().live() {
            let Some(machine) = env.state.index().machines.get(&peer) else { continue };
            let task_count = task_counts.get(&peer).copied().unwrap_or(0);
            let most = match spec.placement.max_per_machine {
                0 => u32::MAX,
                per_machine => per_machine.saturating_sub(task_count),
            };
            if rules::passed_over(env, app, &peer, machine, spec, task_count).is_none() {
                hosts.push((peer, most));
            }
        }
        hosts
    }
}

/// Whether a service's priority makes room for `least` tasks, but only after the minimum run time.
fn priority_waits(env: &Env, app: &AppId, spec: &ServiceSpec, hosts: &[(PeerId, u32)], least: u32) -> bool {
    let index = env.state.index();
    if rules::min_runtime_ms(env, &app.namespace) == 0 || !index.has_outranked(&app.namespace, spec.priority) {
        return false;
    }

    let need = spec.need();
    let mut room_now = 0;
    let mut room_later = 0;
    for (peer, most) in hosts {
        let Some(machine) = index.machines.get(peer) else { continue };
        let most = least.min(*most);
        let mut kept = unpreemptible(env, peer, index.used(peer).clone(), &app.namespace, spec.priority);
        room_now += u64::from(machine.capacity.copies(&kept, &need, most));

        for claim in index.claims_of(peer) {
            if outranks(&app.namespace, spec.priority, claim) && rules::is_within_min_runtime(env, claim) {
                kept.sub(&claim.need);
            }
        }
        room_later += u64::from(machine.capacity.copies(&kept, &need, most));
    }
    room_now < u64::from(least) && room_later >= u64::from(least)
}
