//! This machine's side of a hold: it bids with held capacity only for the tasks that may use it.

use super::Agent;
use crate::base::ids::{AppId, TaskId};
use crate::base::injected_bug::HoldBug;
use crate::brain::env::Env;
use crate::brain::rules::holds::{Holds, need_on};
use crate::market::bidder::LocalHold;
use crate::model::Resources;
use crate::model::rank::Rank;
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

    /// The resources that the hold keeps from a service's tasks of this rank.
    pub(super) fn withheld_from(&self, env: &Env, app: &AppId, service: &str, rank: Rank) -> Option<Resources> {
        self.bidder.hold.as_ref()?;
        // The app's document may not have arrived yet.
        if let Some(spec) = env.state.desired_service(app, service) {
            Holds::of(env).against(env, &env.cx.me(), (app, service, spec), Some(rank))?;
        }
        self.bidder.held()
    }

    /// Hides the held capacity from the next bid. Returns `false` instead if only the hold keeps the task from fitting.
    pub(super) fn withhold(&mut self, env: &Env, solicit: &Solicit) -> bool {
        let held = self.withheld_from(env, &solicit.app, &solicit.service, solicit.rank);
        let Some(held) = held.filter(|_| !self.is_prepared(solicit)) else { return true };
        let (capacity, mut used) = (&self.bidder.capacity, self.bidder.used().into_owned());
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
        if self.bidder.hold.is_some() && !self.bidder.claims.contains_key(&prepare.replaces) && !self.prepares(task) {
            let held = self.withheld_from(env, &task.app, &task.service, prepare.solicit.rank);
            self.bidder.held_back = held.unwrap_or_default();
        }
    }
}

/// This machine's part of the first hold that names it.
fn own_part(env: &Env) -> Option<LocalHold> {
    let me = env.cx.me();
    let held = Holds::of(env).on(&me)?;
    let need = need_on(env.state.index().machines.get(&me)?, held.spec(env)?, &held.record.need)?;
    let copies = held.record.machines.get(&me)?.copies;
    Some(LocalHold { app: held.app.clone(), service: held.record.service.clone(), need, copies })
}
