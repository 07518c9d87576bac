//! This machine's side of holds and kept rooms: it bids with that capacity only for the tasks that may use it.

use super::Agent;
use crate::base::ids::{AppId, TaskId};
use crate::base::injected_bug::HoldBug;
use crate::brain::env::Env;
use crate::brain::rules::holds::{Holds, need_on};
use crate::market::bidder::LocalHold;
use crate::model::rank::Rank;
use crate::model::resources::PORT_PREFIX;
use crate::model::{Resources, ServiceRef};
use crate::wire::market::Solicit;
use crate::wire::prepare::Prepare;

impl Agent {
    /// The app for which this machine holds capacity.
    pub(crate) fn held_for(&self) -> Option<&AppId> {
        self.bidder.hold.as_ref().map(|hold| &hold.app)
    }

    /// Adopts the first hold that names this machine, once the machine has the rights that a hard limit requires.
    pub(super) fn follow_holds(&mut self, env: &Env) {
        if env.state.index().holds.is_empty() && self.bidder.hold.is_none() && !self.rights.awaits_hold() {
            return;
        }
        let before = self.bidder.hold.take();
        let wanted = own_part(env).filter(|_| env.cx.hold_bug != Some(HoldBug::Ignore));
        let has_rights = self.has_rights_to_hold(env, wanted.as_ref());
        self.bidder.hold = wanted.filter(|_| has_rights);
        if let Some(before) = before.filter(|before| self.bidder.hold.as_ref() != Some(before)) {
            self.capacity_freed = true;
            self.rights_freed(env, &before.app.namespace);
        }
    }

    /// The resources that the hold and the kept rooms keep from a service's tasks of this rank.
    pub(super) fn withheld_from(&self, env: &Env, app: &AppId, service: &str, rank: Rank) -> Option<Resources> {
        let mut kept = self.kept_from(env, app, service);
        if let Some(held) = self.held_from(env, app, service, rank).filter(|_| !keeps_room_here(env, app, service)) {
            kept.add(&held);
        }
        (!kept.0.is_empty()).then_some(kept)
    }

    fn held_from(&self, env: &Env, app: &AppId, service: &str, rank: Rank) -> Option<Resources> {
        self.bidder.hold.as_ref()?;
        // The app's document may not have arrived yet.
        if let Some(spec) = env.state.desired_service(app, service) {
            Holds::of(env).against(env, &env.cx.me(), (app, service, spec), Some(rank))?;
        }
        self.bidder.held()
    }

    /// The rooms that other services keep. A room that work of a higher priority has taken no longer counts.
    pub(super) fn kept_from(&self, env: &Env, app: &AppId, service: &str) -> Resources {
        let mut kept = without_ports(&self.kept_for_arrivals(env, app, service));
        kept.add(&self.kept_for_global_services(env, app, service));
        let mut taken = None;
        for room in env.rooms_kept_here() {
            let taken = taken.get_or_insert_with(|| self.bidder.used_for(&Resources::default()));
            if self.bidder.capacity.copies(taken, &without_ports(&room.claim.need), 1) == 0 {
                continue;
            }
            taken.add(&room.claim.need);
            if !room.admits(env, app, service) {
                kept.add(&without_ports(&room.claim.need));
            }
        }
        kept
    }

    /// Hides the held capacity from the next bid. Returns `false` instead if only the hold keeps the task from fitting.
    pub(super) fn withhold(&mut self, env: &Env, solicit: &Solicit) -> bool {
        if self.awaits_documents(solicit) || env.rooms_kept_here().any(|room| excludes(solicit, &room.claim.task)) {
            return false;
        }
        let held = self.withheld_from(env, &solicit.app, &solicit.service, solicit.rank);
        let Some(held) = held.filter(|_| !self.is_prepared(solicit)) else { return true };
        let capacity = &self.bidder.capacity;
        let mut used = self.bidder.used_for(&solicit.need);
        let fits = capacity.copies(&used, &solicit.need, 1) > 0;
        used.add(&held);
        if fits && capacity.copies(&used, &solicit.need, 1) == 0 {
            return false;
        }
        self.bidder.held_back = held;
        true
    }

    /// Hides the held capacity from a new preparation, unless it replaces a task of this machine.
    pub(super) fn withhold_from_replacement(&mut self, env: &Env, task: &TaskId, prepare: &Prepare) {
        if !self.bidder.claims.contains_key(&prepare.replaces) && !self.prepares(task) {
            let held = self.withheld_from(env, &task.app, &task.service, prepare.solicit.rank);
            self.bidder.held_back = held.unwrap_or_default();
        }
    }
}

/// Whether a service restarts a task in a room on this machine.
pub(super) fn keeps_room_here(env: &Env, app: &AppId, service: &str) -> bool {
    env.rooms_kept_here().any(|room| room.is_for(app, service))
}

/// Whether the solicited tasks would keep another service's task from their machine.
fn excludes(solicit: &Solicit, task: &TaskId) -> bool {
    let is_own = solicit.app == task.app && solicit.service == task.service;
    let is_named = |other: &ServiceRef| other.app == task.app.name && other.service == task.service;
    !is_own && solicit.app.namespace == task.app.namespace && solicit.apart_from.iter().any(is_named)
}

/// Ports are no part of a machine's capacity.
pub(super) fn without_ports(need: &Resources) -> Resources {
    let mut need = need.clone();
    need.0.retain(|name, _| !name.starts_with(PORT_PREFIX));
    need
}

/// This machine's part of the first hold that names it.
fn own_part(env: &Env) -> Option<LocalHold> {
    let me = env.cx.me();
    let held = Holds::of(env).on(&me)?;
    let need = need_on(env.state.index().machines.get(&me)?, held.spec(env)?, &held.record.need)?;
    let copies = held.record.machines.get(&me)?.copies;
    Some(LocalHold { app: held.app.clone(), service: held.record.service.clone(), need, copies })
}
