//! The environment of the components: what all of them read, and the queue through which changes reach them.
//!
//! A component calls only the components in lower layers. To reach another one, it writes a record or sends a [`Signal`]. The
//! environment follows such a change at once. The brain delivers it to the components when the current call returns.
//!
//! - `records`: applies and writes records.
//! - `changes`: the queued changes.
//! - `peers`, `clocks`: which machines are alive, and how their clocks compare.
//! - `round_trips`: how long to wait for each machine.
//! - `tolerance`: how long harmful reactions wait for a silent machine.
//! - `kept_rooms`: the room that a task keeps while it restarts.
//! - `assignment`: which peer stewards each app.
//! - `duties`: which peers may perform a duty.
//! - `confinement`: which single runs and claims stay out of the ledger.
//! - `own_claims`: stores this machine's confined claims.
//! - `shares`: each namespace's allocation and share of the cluster.
//! - `user_turns`: the order of the users in a namespace's queue.
//! - `event_log`: writes each app's events to a ring of records and expires old ones.
//! - `versions`: refuses features that older members would misread.

mod assignment;
mod changes;
mod clocks;
mod confinement;
mod duties;
mod event_log;
mod kept_rooms;
mod own_claims;
mod peers;
mod records;
mod round_trips;
mod shares;
mod tolerance;
mod user_turns;
mod versions;

use std::collections::{BTreeMap, VecDeque};

use self::assignment::Assignment;
use self::event_log::EventLog;
use self::shares::Accounts;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::brain::dirty::Dirty;
use crate::brain::state::State;
use crate::ledger::record::RecordKey;
use crate::membership::Membership;
use crate::model::Machine;
use crate::model::certificate::Inspection;
pub(super) use assignment::{CLOCK_TOLERANCE_MS, MATURITY_MS_MAX, maturity_ms};
pub(super) use changes::{Change, Signal};
pub(super) use clocks::CLOCKS_AGREE_MS;
pub(super) use confinement::{PUBLISH_MS, is_plain_job};
pub(crate) use duties::Duty;
pub(super) use kept_rooms::may_keep_room;
pub(super) use peers::Peers;
pub(super) use round_trips::Closeness;

/// What every component works with.
#[derive(Debug)]
pub(crate) struct Env {
    pub(super) cx: Context,
    pub(super) state: State,
    pub(super) dirty: Dirty,
    pub(super) peers: Peers,
    pub(super) assignment: Assignment,
    pub(super) standing: Standing,
    pub(super) confinement: confinement::Confinement,
    pub(super) own_claims: own_claims::OwnClaims,
    pub(super) kept_rooms: kept_rooms::KeptRooms,
    pub(super) tolerance_ends: tolerance::ToleranceEnds,
    /// The only voter of the lock group, as the driver has reported it.
    pub(crate) sole_voter: Option<PeerId>,
    /// What the daemon has found in the secrets with certificates, by their stored names.
    pub(crate) inspections: BTreeMap<String, Inspection>,
    accounts: Option<Accounts>,
    user_turns: user_turns::UserTurns,
    event_log: EventLog,
    /// The changes that the components have not seen yet. It is empty between two steps.
    changes: VecDeque<Change>,
}

/// What the component `identity` has found out about this daemon. The brain updates it in every tick.
#[derive(Debug, Default)]
pub(super) struct Standing {
    /// The daemon is unsure of its identity, and must not write, place or start anything.
    pub is_held: bool,
    /// The part of the hardware that changed, until the change is confirmed.
    pub changed_hardware: Option<String>,
    /// Identifies this boot of the machine together with the data directory.
    pub place: Option<u64>,
}

impl Env {
    pub(super) fn new(cx: Context, members: Membership) -> Self {
        Self {
            state: State::new(),
            dirty: Dirty::new(),
            peers: Peers::new(members),
            assignment: Assignment::new(cx.now()),
            standing: Standing::default(),
            confinement: Default::default(),
            own_claims: Default::default(),
            kept_rooms: Default::default(),
            tolerance_ends: Default::default(),
            sole_voter: None,
            inspections: BTreeMap::new(),
            accounts: None,
            user_turns: Default::default(),
            event_log: EventLog::default(),
            changes: VecDeque::new(),
            cx,
        }
    }

    /// Queues a signal for the component that the brain routes it to.
    pub(super) fn signal(&mut self, signal: Signal) {
        self.changes.push_back(Change::Signal(signal));
    }

    /// Takes the oldest change that the components have not seen.
    pub(super) fn next_change(&mut self) -> Option<Change> {
        self.changes.pop_front()
    }

    /// The identifier of this machine's hardware that changed, while the change is not confirmed.
    pub(crate) fn changed_hardware(&self) -> Option<&str> {
        self.standing.changed_hardware.as_deref()
    }

    /// A copy of this machine's record, for the caller to modify and write back.
    pub(super) fn own_machine(&self) -> Option<Machine> {
        self.state.index().machines.get(&self.cx.me()).map(|machine| Machine::clone(machine))
    }

    /// Whether any other member could hold records of this peer.
    pub(super) fn has_other_members(&self) -> bool {
        let departed = &self.state.index().departed;
        self.state
            .ledger()
            .owners()
            .any(|owner| owner.admitted && owner.id != self.cx.me() && !departed.contains_key(&owner.id))
    }

    /// The timestamp and value of a record. This peer applies its own records before they are durable, so they count.
    pub(crate) fn applied_record(&self, owner: &PeerId, key: &RecordKey) -> Option<(u64, &[u8])> {
        match self.state.record(owner, key) {
            Some(record) => Some((record.stamp, record.value.as_deref()?)),
            None => self.cx.writer().unwritten(key).filter(|_| *owner == self.cx.me()),
        }
    }
}
