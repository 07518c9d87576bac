//! Offers this machine's room first to the pending services that can run nowhere else.

use super::Agent;
use super::offers::{CANDIDATES_MAX, OFFERS_MAX, SCANNED_MAX};
use crate::base::ids::AppId;
use crate::base::injected_bug::OutageBug;
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::ledger::index::Queued;
use crate::model::{Machine, Mode, ServiceSpec, constraint};
use crate::wire::market::Solicit;

/// How long the result of a scan of the queue is used, in ms.
const SCAN_MS: u64 = 250;

/// The pending services that only this machine can run, in queue order.
#[derive(Debug, Default)]
pub(super) struct TiedServices {
    entries: Vec<Queued>,
    /// The monotonic time of the next scan, in ms.
    stale_ms: u64,
}

impl Agent {
    /// Makes offers to the tied services, ahead of a solicitation if one is given.
    pub(super) fn offer_to_tied(&mut self, env: &mut Env, before: Option<&Solicit>) {
        if env.peers.members().known_count() == 1 || env.cx.outage_bug == Some(OutageBug::IgnoreTies) {
            return;
        }
        if self.tied.stale_ms <= env.cx.now().ms {
            let queue = env.state.index().queue.iter().take(SCANNED_MAX);
            let tied = queue.filter(|(_, app, service, steward)| {
                is_tied_here(env, app, service)
                    && env.steward_of(app) == Some(*steward)
                    && !takes_turns(env, app, service)
            });
            let entries = tied.take(CANDIDATES_MAX).cloned().collect();
            self.tied = TiedServices { entries, stale_ms: env.cx.now().ms + SCAN_MS };
        }
        if self.tied.entries.is_empty() || before.is_some_and(|one| is_tied_here(env, &one.app, &one.service)) {
            return;
        }
        let mut offers = 0;
        for entry in self.tied.entries.clone() {
            let (_, app, service, _) = &entry;
            let is_paused = self.offered.contains_key(&(app.clone(), service.clone()));
            let spec = env.state.desired_service(app, service).filter(|spec| self.bidder.has_room(&spec.need()));
            let is_first = spec.is_some_and(|spec| !self.has_higher_rival(env, spec.priority, before));
            if offers < OFFERS_MAX && !is_paused && is_first {
                offers += usize::from(self.make_offer(env, entry, u32::MAX));
            }
        }
    }

    /// Whether work of a higher priority wants the free room.
    fn has_higher_rival(&self, env: &Env, priority: i32, before: Option<&Solicit>) -> bool {
        let Some(own) = env.state.index().machines.get(&env.cx.me()) else { return false };
        let is_rival = |(_, app, service, _): &Queued| {
            env.state.desired_service(app, service).is_some_and(|spec| {
                spec.priority > priority
                    && self.bidder.has_room(&spec.need())
                    && rules::unfit(env, app, &env.cx.me(), own, spec, 0).is_none()
            })
        };
        before.is_some_and(|solicit| solicit.priority > priority)
            || env.state.index().queue.iter().take(CANDIDATES_MAX).any(is_rival)
    }
}

/// Whether a job waits together with other users' work. If it went first, an array could keep a machine to itself.
fn takes_turns(env: &Env, app: &AppId, service: &str) -> bool {
    env.queue_in_turn(&app.namespace).is_some()
        && env.state.desired_service(app, service).is_some_and(|spec| spec.is_batch() && spec.mode != Mode::Global)
}

/// Whether a service has tasks that only this machine can run. A gang needs other machines too.
fn is_tied_here(env: &Env, app: &AppId, service: &str) -> bool {
    let Some(spec) = env.state.desired_service(app, service).filter(|spec| !spec.gang && !spec.is_spare()) else {
        return false;
    };
    spec.mode == Mode::Global || has_volume_here(env, app, service, spec) || matches_only_here(env, spec)
}

/// Whether this machine holds a volume that a task of the service needs.
pub(super) fn has_volume_here(env: &Env, app: &AppId, service: &str, spec: &ServiceSpec) -> bool {
    let is_here = |(name, _): (String, bool)| volumes::holder(env, &name).is_some_and(|(peer, _)| peer == env.cx.me());
    let has_replica_here = || {
        let is_home = |slot: &String| rules::replica_home(env, (app, service, spec), slot) == Some(env.cx.me());
        spec.container.mounts.has_per_replica() && rules::wanted_slots(env, app, service, spec).iter().any(is_home)
    };
    spec.container.mounts.names(app).any(is_here) || has_replica_here()
}

fn matches_only_here(env: &Env, spec: &ServiceSpec) -> bool {
    let (me, machines) = (env.cx.me(), &env.state.index().machines);
    let matches = |machine: &Machine| constraint::unmet(&spec.constraints, &machine.name, &machine.labels).is_none();
    !spec.constraints.is_empty()
        && machines.get(&me).is_some_and(|own| matches(own))
        && !machines.iter().any(|(peer, machine)| *peer != me && matches(machine))
}
