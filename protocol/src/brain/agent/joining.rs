//! Keeps waiting work off a machine that has just joined, until the apps' documents have arrived.
//!
//! Stewards see a new machine before it has received the ledger. It cannot keep room for a global service that it does
//! not know yet. Work that appears after the join is not delayed.

use super::Agent;
use crate::brain::env::Env;
use crate::wire::market::Solicit;

/// The documents count as complete when anti-entropy has brought none for this long, in ms and in round trips.
const QUIET_MS: u64 = 1_000;
const QUIET_ROUND_TRIPS: u64 = 8;
/// The longest wait, in ms.
const WAIT_MS_MAX: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct Joining {
    /// The wall-clock time of this machine's first record in this process, in ms.
    described_at: Option<u64>,
    /// The monotonic time at which the wait ends unless more documents arrive, in ms. `None` if there is no wait.
    pub(super) until_ms: Option<u64>,
    /// The monotonic time at which it ends in any case, in ms.
    latest_ms: u64,
}

impl Joining {
    /// Follows a change of this machine's record. Only the first record of a machine that has joined starts the wait.
    pub(super) fn machine_changed(&mut self, env: &Env, life: u64) {
        if self.described_at.is_some() {
            return;
        }

        let now = env.cx.now();
        self.described_at = Some(now.wall);
        if life == 1 && env.has_other_members() {
            self.latest_ms = now.ms + WAIT_MS_MAX;
            self.wait(env);
        }
    }

    /// Extends the wait, because a large ledger arrives in several exchanges.
    pub(super) fn document_synced(&mut self, env: &Env) {
        if self.until_ms.is_some() {
            self.wait(env);
        }
    }

    fn wait(&mut self, env: &Env) {
        let quiet_ms = env.wait_for_all_ms(QUIET_MS, QUIET_ROUND_TRIPS);
        self.until_ms = Some(self.latest_ms.min(env.cx.now().ms + quiet_ms));
    }
}

impl Agent {
    /// Whether the solicited tasks would fit, but must wait until this machine knows the global services.
    pub(super) fn awaits_documents(&self, solicit: &Solicit) -> bool {
        self.joining.until_ms.is_some()
            && self.joining.described_at.is_some_and(|described_at| solicit.rank.since < described_at)
            && self.bidder.has_room(&solicit.need)
    }

    /// Ends the wait when it is due, and has the capacity offered to the work that was declined.
    pub(super) fn joining_tick(&mut self, env: &Env) {
        if self.joining.until_ms.take_if(|until_ms| *until_ms <= env.cx.now().ms).is_some() {
            self.capacity_freed = true;
        }
    }
}
