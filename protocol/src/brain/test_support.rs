//! Fixtures for unit tests, and the write access that tests need to set up a brain.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{AppId, ClusterId, PeerId};
use crate::base::table::Table;
use crate::base::time::Now;
use crate::brain::context::Context;
use crate::brain::{Brain, Config, FORGET_AFTER_MS, Restored};
use crate::effect::{Effect, Output};
use crate::ledger::index::LedgerIndex;
use crate::ledger::{Document, Ledger};
use crate::membership::Membership;
use crate::model::{Executor, Machine, Resources};
use crate::wire::Stamp;

/// The founder of a cluster with no other members.
pub(super) fn founder() -> Brain {
    let (me, nonce) = (PeerId([1; 32]), [1; 16]);
    let config = Config {
        me,
        cluster: ClusterId::of_founder(&me, &nonce),
        founding: Some(nonce),
        chain: Vec::new(),
        seed: 1,
        minority_hold_ms: None,
        forget_after_ms: FORGET_AFTER_MS,
    };
    Brain::new(config, Restored::default(), Now { ms: 1, wall: 1_750_000_000_000 }).0
}

pub(super) fn app(name: &str) -> AppId {
    AppId { namespace: "default".into(), name: name.into(), generation: 1 }
}

/// A machine whose incarnation began at the wall-clock time `life_since`, in ms.
pub(super) fn machine(life_since: u64) -> Machine {
    let mut capacity = Resources::of(1_000, 1 << 30);
    capacity.set("gpu_milli:0", 1_000);
    Machine {
        name: "m1".into(),
        addresses: Vec::new(),
        labels: BTreeMap::new(),
        capacity,
        allows: Vec::new(),
        protocol: 1,
        version: String::new(),
        life: 1,
        life_since,
        draining: false,
        switched_off: false,
        label_overrides: Default::default(),
        restarting_until: None,
        executor: Executor::Null,
        network: None,
    }
}

impl Brain {
    pub(crate) fn now(&self) -> Now {
        self.env.cx.now()
    }

    pub(crate) fn set_now(&mut self, now: Now) {
        self.env.cx.set_now(now);
    }

    pub(crate) fn ledger_mut(&mut self) -> &mut Ledger {
        self.env.state.ledger_mut()
    }

    pub(crate) fn index_mut(&mut self) -> &mut LedgerIndex {
        self.env.state.index_mut()
    }

    pub(crate) fn documents_mut(&mut self) -> &mut Table<AppId, Arc<Document>> {
        self.env.state.documents_mut()
    }

    pub(crate) fn members_mut(&mut self) -> &mut Membership {
        self.env.peers.members_mut()
    }

    pub(crate) fn record_clock(&mut self, now: Now, from: PeerId, clock: &Stamp) {
        self.env.peers.record_clock(now, from, clock);
    }
}

impl Context {
    /// Takes the actions emitted so far, in the form that [`Brain::handle`] returns.
    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        Output::effects(self.take_actions())
    }
}
