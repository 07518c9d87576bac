//! Lease expiry. The leader tracks deadlines on its own clock, outside the log.
//!
//! The leader starts a lease's TTL no earlier than the owner sent its request. The owner counts from that request, so
//! it always considers the lease expired first. A new leader resets every lease to its full TTL, because it cannot know
//! when the previous leader last renewed it.

use std::collections::BTreeMap;

use crate::KeySpace;
use crate::store::Store;

/// Identifies a lease. Each key space has its own IDs.
pub type LeaseKey = (KeySpace, i64);

/// The deadlines of all leases, in ms on the leader's clock.
#[derive(Debug, Default)]
pub struct Lessor {
    ends: BTreeMap<LeaseKey, End>,
}

#[derive(Clone, Copy, Debug)]
struct End {
    at_ms: u64,
    /// Whether a revocation has been proposed. The lease can then no longer be renewed.
    ending: bool,
}

impl Lessor {
    /// Gives every lease its full TTL. Called when this replica becomes the leader.
    pub fn begin(&mut self, store: &Store, now_ms: u64) {
        self.ends.clear();
        for (space, store) in store.spaces().chain([(&KeySpace::default(), store)]) {
            for (id, lease) in store.leases() {
                self.start(&(space.clone(), id), lease.ttl_seconds, now_ms);
            }
        }
    }

    /// Drops all deadlines. Called when this replica stops leading.
    pub fn end(&mut self) {
        self.ends.clear();
    }

    /// Starts the TTL of a granted or renewed lease. Returns `false` if the lease is being revoked.
    pub fn start(&mut self, id: &LeaseKey, ttl_seconds: i64, now_ms: u64) -> bool {
        if self.ends.get(id).is_some_and(|end| end.ending) {
            return false;
        }
        let at_ms = now_ms.saturating_add(ttl_seconds.max(0) as u64 * 1000);
        self.ends.insert(id.clone(), End { at_ms, ending: false });
        true
    }

    /// Drops the deadline of a revoked lease.
    pub fn forget(&mut self, id: &LeaseKey) {
        self.ends.remove(id);
    }

    /// Drops the deadlines of a removed key space.
    pub fn forget_space(&mut self, removed: &KeySpace) {
        self.ends.retain(|(space, _), _| space.is_default() || space != removed);
    }

    /// Returns a lease's remaining time, in ms.
    pub fn left_ms(&self, id: &LeaseKey, now_ms: u64) -> Option<u64> {
        self.ends.get(id).map(|end| end.at_ms.saturating_sub(now_ms))
    }

    /// Returns up to `at_most` expired leases. Each is returned only once.
    pub fn take_expired(&mut self, now_ms: u64, at_most: usize) -> Vec<LeaseKey> {
        let over = self.ends.iter_mut().filter(|(_, end)| !end.ending && end.at_ms <= now_ms).take(at_most);
        over.map(|(id, end)| {
            end.ending = true;
            id.clone()
        })
        .collect()
    }

    /// Halves the remaining time of every lease. Only for [`crate::injected_bug::InjectedBug::DoubleGrant`].
    pub fn halve(&mut self, now_ms: u64) {
        for end in self.ends.values_mut() {
            end.at_ms = now_ms + end.at_ms.saturating_sub(now_ms) / 2;
        }
    }

    /// Records that a lease's revocation did not reach the log.
    pub fn cancel_expiry(&mut self, id: &LeaseKey) {
        if let Some(end) = self.ends.get_mut(id) {
            end.ending = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Op;

    #[test]
    fn a_lease_expires_once_and_a_new_leader_resets_its_ttl() {
        let mut store = Store::default();
        let lease = (KeySpace::of("team", 0), 1);
        store.apply(&Op::Grant { id: 1, ttl_seconds: 5 }.within(&lease.0)).unwrap();
        let mut lessor = Lessor::default();
        lessor.begin(&store, 1_000);
        assert_eq!(lessor.left_ms(&lease, 2_000), Some(4_000));
        assert!(lessor.take_expired(5_999, 9).is_empty());
        assert!(lessor.start(&lease, 5, 3_000), "the lease is renewed");
        assert!(lessor.take_expired(6_000, 9).is_empty());
        assert_eq!(lessor.take_expired(8_000, 9), std::slice::from_ref(&lease));
        assert!(lessor.take_expired(8_001, 9).is_empty());
        assert!(!lessor.start(&lease, 5, 8_002), "a lease that is being revoked cannot be renewed");
        lessor.begin(&store, 9_000);
        assert_eq!(lessor.left_ms(&lease, 9_000), Some(5_000));
        lessor.forget(&lease);
        assert_eq!(lessor.left_ms(&lease, 9_000), None);
    }
}
