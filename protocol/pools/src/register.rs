//! A pool's register in the lock group. It has a slot for every machine that exists or may come to exist.
//!
//! A controller writes a slot before it asks for the machine, and only while there are fewer slots than the maximum.
//! It frees the slot only after a list that began when no call could create the machine any more, or after the slot's
//! only call was refused. No name is used twice.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ClusterId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Register {
    /// A restored cluster finds its predecessor's register, and ignores it.
    pub cluster: ClusterId,
    /// Rises with every swap.
    pub version: u64,
    /// The version of the newest definition that a controller has used. One that has an older definition waits.
    pub definition: u64,
    /// Whether the removal of the pool is complete. Only a newer definition opens the register again.
    pub is_closed: bool,
    /// By the machine's name.
    pub slots: BTreeMap<String, Slot>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    pub state: State,
    /// For how long after the slot was written a call may still create the machine, in ms.
    pub window_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    /// The machine was requested and has not joined.
    Starting,
    /// The machine may exist, but is not expected to join: its creation failed, or the provider listed it unasked.
    Doubtful,
    Active,
    Draining,
    /// Its drain is being undone.
    Resuming,
    /// It is removed from the cluster and then deleted. A slot never leaves this state, so a late call is harmless.
    Deleting,
}

impl Register {
    pub fn count(&self, state: State) -> u32 {
        self.slots.values().filter(|slot| slot.state == state).count() as u32
    }

    pub fn names_in(&self, state: State) -> Vec<String> {
        self.slots.iter().filter(|(_, slot)| slot.state == state).map(|(name, _)| name.clone()).collect()
    }

    pub fn state(&self, name: &str) -> Option<State> {
        self.slots.get(name).map(|slot| slot.state)
    }

    pub fn set(&mut self, name: &str, state: State) {
        self.slots.entry(name.into()).or_insert(Slot { state, window_ms: 0 }).state = state;
    }
}
