//! Disaster recovery: an operator creates a new group from one replica after most voters are permanently lost.

use std::cmp::Ordering;

use super::{HashCheck, Origin, Output, Replica};
use crate::consensus::{Consensus, Saved};
use crate::kv::RequestError;
use crate::lessor::Lessor;
use crate::pending::Pending;
use crate::store::Store;
use crate::wire::Body;

/// The upper half of an epoch counts how often a new group was forced.
const COUNT_SHIFT: u32 = 32;

impl Replica {
    /// Creates a new group from the local store, with this replica as the only voter.
    pub(super) fn force_new(&mut self, wall_ms: u64) {
        if self.consensus.is_blank() {
            return;
        }
        let count = (self.config.epoch >> COUNT_SHIFT).saturating_add(1).min(u64::from(u32::MAX));
        let chance = self.config.seed & u64::from(u32::MAX);
        let saved = Self::founding(self.config.node, &self.store.clone().reborn_at(wall_ms));
        self.restart_in_epoch(count << COUNT_SHIFT | chance, saved);
    }

    /// Handles a message from another epoch. Returns `true` if this replica now belongs to that epoch.
    ///
    /// A replica only moves to a later epoch, and only if it is in no group or the sender is a voter of its current
    /// group. It then discards its state. The operator who forced the new group was warned of that. The learner of a
    /// single voter counts too, because nobody else survives that voter.
    pub(super) fn follows(&mut self, epoch: u64, from: u64) -> bool {
        let follows = match epoch.cmp(&self.config.epoch) {
            Ordering::Greater => {
                let group = self.consensus.group();
                let is_survivor = group.voters.len() == 1 && group.learners.contains(&from);
                self.consensus.is_blank() || group.voters.contains(&from) || is_survivor
            }
            Ordering::Less => {
                self.send(from, Body::Anew);
                false
            }
            Ordering::Equal => true,
        };
        if follows {
            self.restart_in_epoch(epoch, Saved::default());
        }
        follows && !self.damaged
    }

    /// Discards the current group's state and restarts from `saved`.
    fn restart_in_epoch(&mut self, epoch: u64, saved: Saved) {
        self.fail_all_pending();
        let (consensus, state) = match Consensus::restore(self.config.node, self.config.seed ^ epoch, &saved) {
            Ok(restored) => restored,
            Err(_) => return self.damaged = true,
        };
        match state.map_or_else(|| Ok(Store::default()), |state| Store::decode(&state)) {
            Ok(store) => self.store = store,
            Err(_) => return self.damaged = true,
        }
        self.consensus = consensus;
        self.config.epoch = epoch;
        self.lessor = Lessor::default();
        self.hashes = HashCheck::default();
        (self.leads, self.leader) = (None, 0);
        self.held.clear();
        (self.awaited, self.persisted, self.applied_bytes) = (0, 0, 0);
        (self.voters_changed, self.gone) = (false, false);
        self.out.push(Output::Replace { epoch, saved });
    }

    /// Fails all pending requests, because their outcome can no longer be learned.
    pub(super) fn fail_all_pending(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        let Pending { batch, proposed, fresh, reads, forwarded, unapplied, leaderless } = pending;
        let done = proposed.into_values().flat_map(|proposed| proposed.origins);
        let there = forwarded.into_values().map(|forwarded| Origin::Here(forwarded.ticket));
        let unapplied = unapplied.into_iter().map(|(ticket, ..)| Origin::Here(ticket));
        let unknown: Vec<_> = done.chain(there).chain(unapplied).collect();
        let waits = reads.into_values().flat_map(|reads| reads.waits).chain(fresh);
        let asked = leaderless.into_iter().map(|(ticket, ..)| Origin::Here(ticket));
        let not_done = batch.into_iter().map(|(origin, _)| origin);
        let not_done: Vec<_> = not_done.chain(waits.map(|(wait, _)| wait.origin())).chain(asked).collect();
        for origin in unknown {
            self.answer(origin, Err(RequestError::Unknown));
        }
        for origin in not_done {
            self.answer(origin, Err(RequestError::NoLeader));
        }
    }
}
