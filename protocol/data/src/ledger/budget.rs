//! Write budgets, which limit how much data a peer accepts from each owner.
//!
//! Every peer enforces the same budget for every owner. The excess writes of a faulty owner therefore stop at its
//! neighbours, while other owners' updates keep flowing.
//!
//! The write rate is limited by a token bucket of bytes. The bucket is large enough for a legitimate burst: a peer that
//! claims two thousand tasks in a second writes about six megabytes. A second limit applies to the total size of an
//! owner's live records.

use std::collections::BTreeMap;

use super::record::{FRAME_BYTES_MAX, Hash, Record};
use crate::base::ids::PeerId;

/// The size of the token bucket, in bytes.
pub const BURST_BYTES: u64 = 32 << 20;
/// The refill rate of the token bucket, in bytes per second.
pub const RATE_BYTES: u64 = 1 << 20;
/// The maximum total size of one owner's live records, in bytes.
pub const HELD_BYTES_MAX: u64 = 256 << 20;
/// The total size at which an owner stops accepting changes from users, in bytes. The remainder is reserved for its own
/// records.
pub const CHANGED_BYTES_MAX: u64 = HELD_BYTES_MAX / 8 * 7;
/// The overhead charged for each record, in bytes.
const RECORD_BYTES: u64 = 128;
/// Full buckets are pruned when there are more accounts than this and more than twice as many as the last pruning left.
const ACCOUNTS_FEW: usize = 32;

/// The remaining budget of every owner.
#[derive(Debug, Default)]
pub struct Budgets {
    accounts: BTreeMap<PeerId, Account>,
    /// The number of accounts after the last pruning.
    kept: usize,
}

#[derive(Clone, Copy, Debug)]
struct Account {
    left: u64,
    at_ms: u64,
    /// The number of messages rejected since the bucket was last full.
    refused: u64,
}

impl Account {
    fn now(self, now_ms: u64) -> Account {
        let grown = now_ms.saturating_sub(self.at_ms).saturating_mul(RATE_BYTES) / 1000;
        Account { left: BURST_BYTES.min(self.left + grown), at_ms: now_ms, ..self }
    }

    fn is_full(self) -> bool {
        self.left >= BURST_BYTES
    }
}

impl Budgets {
    /// Charges an owner for `records` records of `bytes` bytes in total. Returns `false` if they exceed its budget and
    /// must be rejected.
    ///
    /// `in_all` is the size that the owner's live records would have with them, or 0 if that size would not grow.
    pub fn spend(&mut self, now_ms: u64, owner: &PeerId, bytes: usize, records: usize, in_all: u64) -> bool {
        let cost = bytes as u64 + records as u64 * RECORD_BYTES;
        let account = self.accounts.entry(*owner).or_insert(Account { left: BURST_BYTES, at_ms: now_ms, refused: 0 });
        *account = account.now(now_ms);
        let is_small = in_all <= HELD_BYTES_MAX;
        let granted = cost <= account.left && is_small;
        // An owner over the size limit is still charged. That marks it as rejected and stops peers from pulling from it
        // again immediately.
        if granted || !is_small {
            account.left = account.left.saturating_sub(cost);
        }
        if !granted {
            account.refused += 1;
        }
        if self.accounts.len() > ACCOUNTS_FEW.max(2 * self.kept) {
            self.accounts.retain(|_, account| !account.now(now_ms).is_full());
            self.kept = self.accounts.len();
        }
        granted
    }

    /// Whether an owner was recently rejected and its bucket is still almost empty. Peers do not pull records that they
    /// would reject.
    pub fn is_spent(&self, now_ms: u64, owner: &PeerId) -> bool {
        let account = self.accounts.get(owner).map(|account| account.now(now_ms));
        account.is_some_and(|account| account.refused > 0 && account.left < BURST_BYTES / 16)
    }

    /// The owners that were recently rejected, with the number of rejections.
    pub fn refused(&self, now_ms: u64) -> impl Iterator<Item = (PeerId, u64)> {
        let lately = move |account: &Account| account.refused > 0 && !account.now(now_ms).is_full();
        self.accounts
            .iter()
            .filter(move |(_, account)| lately(account))
            .map(|(owner, account)| (*owner, account.refused))
    }
}

/// The part of this peer's own budget that it has used, as the other peers count it.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct OwnBudget {
    used: u64,
    at_ms: u64,
}

impl OwnBudget {
    /// The bytes that are missing from the full bucket.
    pub fn used(self, now_ms: u64) -> u64 {
        self.used.saturating_sub(now_ms.saturating_sub(self.at_ms).saturating_mul(RATE_BYTES) / 1000)
    }

    /// Counts a record that is about to be sent. A large one also pays for its hash in the frame.
    pub fn spend(&mut self, now_ms: u64, record: &Record) {
        let hash = if record.size() > FRAME_BYTES_MAX { size_of::<Hash>() as u64 + RECORD_BYTES } else { 0 };
        let used = self.used(now_ms) + record.size() as u64 + RECORD_BYTES + hash;
        *self = Self { used: used.min(BURST_BYTES), at_ms: now_ms };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::record::{Kind, RecordKey, SCHEMA};
    use proptest::prelude::*;

    const OWNER: PeerId = PeerId([1; 32]);

    proptest! {
        /// For any pattern of writes, the accepted bytes stay within the burst and the rate.
        #[test]
        fn accepted_bytes_stay_within_the_budget(writes in prop::collection::vec((0u64..2_000, 0usize..4 << 20), 1..200)) {
            let (mut budgets, mut now_ms, mut taken) = (Budgets::default(), 0, 0);
            for (pause, bytes) in writes {
                now_ms += pause;
                if budgets.spend(now_ms, &OWNER, bytes, 1, 0) {
                    taken += bytes as u64;
                }
                prop_assert!(taken <= BURST_BYTES + now_ms * RATE_BYTES / 1000);
            }
        }

        #[test]
        fn an_owner_counts_what_its_peers_count(writes in prop::collection::vec((0u64..10, 0usize..16_000), 1..200)) {
            let (mut own, mut budgets, mut now_ms) = (OwnBudget::default(), Budgets::default(), 0);
            for (pause, bytes) in writes {
                now_ms += pause;
                let key = RecordKey { kind: Kind::CLAIM, id: "1".into() };
                let record = Record { owner: OWNER, key, seq: 1, stamp: 0, schema: SCHEMA, value: Some(vec![0; bytes]) };
                own.spend(now_ms, &record);
                prop_assert!(budgets.spend(now_ms, &OWNER, record.size(), 1, 0));
                prop_assert_eq!(own.used(now_ms), BURST_BYTES - budgets.accounts[&OWNER].left);
            }
        }
    }

    #[test]
    fn a_legitimate_burst_passes_and_a_flood_does_not() {
        let mut budgets = Budgets::default();
        // Two thousand claims, each accepted, starting, running and ended within a second.
        for write in 0..8_000 {
            assert!(budgets.spend(write / 8, &OWNER, 700, 1, 0));
        }
        let mut refused = 0;
        for write in 0..10_000 {
            refused += u64::from(!budgets.spend(1_000 + write, &OWNER, 16 << 10, 1, 0));
        }
        assert!(refused > 5_000 && budgets.is_spent(11_000, &OWNER));
        assert_eq!(budgets.refused(11_000).collect::<Vec<_>>(), [(OWNER, refused)]);
        assert!(budgets.spend(11_000, &PeerId([2; 32]), 700, 1, 0), "other owners are not affected");
        assert!(!budgets.is_spent(20_000, &OWNER), "the owner recovers after a quiet period");
        assert!(!budgets.spend(100_000, &OWNER, 700, 1, HELD_BYTES_MAX + 1), "the size limit still applies");
    }
}
