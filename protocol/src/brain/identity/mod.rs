//! Keeps one daemon per identity when a machine is cloned.
//!
//! - `hardware`: notices a change of hardware, and confirms it.
//! - `contest`: checks in with the neighbours, and yields to a daemon of the same identity that has a higher rank.
//! - `witness`: relays the check-ins of other identities.
//! - `fork`: handles records of this identity that another daemon wrote.
//!
//! A daemon is *held* while it is unsure of its identity. It then writes no record, starts and places no task, and opens
//! no connection to the lock group. Nothing here applies to this peer until the driver has identified its host.

mod contest;
mod fork;
mod hardware;
mod witness;

use std::collections::BTreeSet;

use self::fork::Fork;
use self::witness::Witness;
use crate::action::Action;
use crate::base::ids::PeerId;
use crate::brain::agent::Agent;
use crate::brain::cluster::Cluster;
use crate::brain::context::Context;
use crate::brain::env::{Env, Standing};
use crate::brain::gossip::Gossip;
use crate::brain::repair::Repaired;
use crate::brain::retention::Retention;
use crate::model::hardware::{HardwareRecord, Host};
use crate::wire::check_in::CheckIn;
use crate::wire::{Message, PROTOCOL_SAFETY};

/// Minimum interval between repetitions of an unanswered check-in, in ms. Heartbeats provide the ticks.
const POLL_MS: u64 = 500;

/// This daemon's claim to its identity, and the claims of its neighbours to theirs.
#[derive(Debug, Default)]
pub(super) struct Identity {
    /// `None` until the driver has identified the host.
    own: Option<Instance>,
    witness: Witness,
}

/// This run of the daemon.
#[derive(Debug, Default)]
struct Instance {
    host: Host,
    record: HardwareRecord,
    check_in: CheckIn,
    /// The wall clock at the start, in ms.
    started_at: u64,
    /// The time to add to [`CheckIn::since`], in ms.
    penalty_ms: u64,
    /// The neighbours that have the current check-in.
    informed: BTreeSet<PeerId>,
    /// The daemons that no longer fit into the check-in's list.
    dropped: Vec<crate::wire::check_in::InstanceId>,
    /// The monotonic time of the first response from a witness, in ms.
    witnessed_ms: Option<u64>,
    /// The monotonic time until which the daemon waits for that response, in ms.
    awaits_witness_ms: Option<u64>,
    /// The monotonic time until which the daemon waits for a rival to prove that it is alive, in ms.
    awaits_rival_ms: Option<u64>,
    /// A live rival has a lower rank.
    has_won: bool,
    fork: Fork,
    /// The executor finished its startup scan while the daemon was held.
    tasks_deferred: bool,
    /// The value last sent as [`Action::LockTraffic`].
    lock_traffic: Option<bool>,
    poll_ms: u64,
}

impl Instance {
    fn is_held(&self) -> bool {
        self.awaits_witness_ms.is_some() || self.is_contested()
    }

    fn is_contested(&self) -> bool {
        self.awaits_rival_ms.is_some() || self.fork.is_disputed()
    }

    /// Holds the daemon at least until the monotonic time `ms`.
    fn await_rival(&mut self, ms: u64) {
        self.awaits_rival_ms = self.awaits_rival_ms.max(Some(ms));
    }

    /// Sends the check-in to all neighbours again, in this tick.
    fn announce(&mut self) {
        self.check_in.version += 1;
        self.informed.clear();
        self.poll_ms = 0;
    }
}

impl Identity {
    pub(super) fn deadline(&self) -> Option<u64> {
        let own = self.own.as_ref()?;
        [own.awaits_witness_ms, own.awaits_rival_ms, own.fork.deadline()].into_iter().flatten().min()
    }

    /// What the other components need to know about this daemon.
    pub(super) fn standing(&self) -> Standing {
        self.own.as_ref().map_or_else(Standing::default, |own| Standing {
            is_held: own.is_held(),
            changed_hardware: own.record.changed.clone(),
            place: own.check_in.place,
        })
    }

    /// Whether to ignore a message because it may be meant for another daemon of this identity. The sender retries.
    pub(super) fn ignores(&self, message: &Message) -> bool {
        let is_work = matches!(message, Message::Award(_) | Message::Keep { .. } | Message::Go { .. })
            || matches!(message, Message::Framework(start) if !start.app.is_framework());
        is_work && self.own.as_ref().is_some_and(Instance::is_contested)
    }

    /// Defers the recovery of this machine's tasks if the daemon is held. Returns whether it did.
    pub(super) fn defers_tasks(&mut self) -> bool {
        self.own.as_mut().is_some_and(|own| {
            own.tasks_deferred = own.is_held();
            own.tasks_deferred
        })
    }

    /// Checks in again after a link has changed, because the neighbour may have restarted.
    pub(super) fn link_changed(&mut self, peer: &PeerId, up: bool) {
        match &mut self.own {
            Some(own) if up => own.poll_ms = 0,
            Some(own) => drop(own.informed.remove(peer)),
            None => {}
        }
    }

    /// Whether the agent had to wait with resuming its tasks, and may do so now.
    pub(super) fn releases_tasks(&self, cx: &Context) -> bool {
        self.own.as_ref().is_some_and(|own| own.tasks_deferred && !own.is_held() && !cx.is_retired())
    }

    pub(super) fn tick(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        retention: &mut Retention,
        gossip: &mut Gossip,
        repaired: &Repaired,
        cluster: &Cluster,
    ) {
        let now = env.cx.now().ms;
        let Some(own) = &mut self.own else { return };
        own.awaits_witness_ms.take_if(|ms| *ms <= now);
        own.awaits_rival_ms.take_if(|ms| *ms <= now);
        self.fork_tick(env, agent, retention, gossip, repaired);
        let Some(own) = &mut self.own else { return };
        if own.poll_ms <= now {
            own.poll_ms = now + POLL_MS;
            self.confirm_by_peers(env, agent);
            self.check_in(env, gossip, cluster);
        }
        self.update_lock_traffic(env);
        let Some(own) = &mut self.own else { return };
        env.cx.pause_writes(own.is_held() || own.fork.has_work() || env.cx.is_retired());
    }

    /// Keeps a possible copy out of the lock group, where it would vote with the original's replica id.
    fn update_lock_traffic(&mut self, env: &mut Env) {
        let Some(own) = &self.own else { return };
        // Older members cannot vouch for this daemon, and they may be the only ones that it reaches.
        let is_vouched_for = || {
            own.witnessed_ms.is_some()
                || own.lock_traffic == Some(true)
                || !has_witnesses(env)
                || !env.state.older_than(PROTOCOL_SAFETY).is_empty()
        };
        let allowed = !own.check_in.unconfirmed && !own.is_held() && is_vouched_for();
        if let Some(own) = &mut self.own
            && own.lock_traffic.replace(allowed) != Some(allowed)
        {
            env.cx.emit(Action::LockTraffic { allowed });
        }
    }
}

/// Whether any other member relays check-ins.
fn has_witnesses(env: &Env) -> bool {
    let index = env.state.index();
    let mut others = index.machines.keys().filter(|peer| **peer != env.cx.me());
    others.any(|peer| !index.departed.contains_key(peer) && env.state.supports(peer, PROTOCOL_SAFETY))
}
