//! Divides this peer's write budget among the namespaces, so that other peers never have to reject its records.
//!
//! Each write adds to its namespace's debt, and all debts are paid off in equal parts. A namespace may write while its
//! debt leaves it room in a [pool](crate::model::pool). A namespace that writes little therefore has no debt, whatever
//! the others do.

use std::collections::BTreeMap;

use crate::ledger::budget::{BURST_BYTES, RATE_BYTES};
use crate::model::pool;

/// The debt that one namespace may have, in bytes. All together may have three times as much. The rest of the burst is
/// for the peer's own records.
const DEBT_BYTES_MAX: usize = (BURST_BYTES / 4) as usize;
/// The debt that is paid off per second, in bytes. The rest of the rate is for the peer's own records.
const PAID_BYTES_PER_S: u64 = RATE_BYTES / 4 * 3;

/// The recent writes of each namespace.
#[derive(Debug, Default)]
pub(super) struct WriteShares {
    debts: BTreeMap<String, usize>,
    /// The monotonic time of the last payment, in ms.
    paid_ms: u64,
}

impl WriteShares {
    pub fn charge(&mut self, now_ms: u64, namespace: &str, bytes: usize) {
        self.pay(now_ms);
        *self.debts.entry(namespace.into()).or_default() += bytes;
    }

    pub fn allows(&mut self, now_ms: u64, namespace: &str) -> bool {
        self.pay(now_ms);
        pool::room(namespace, DEBT_BYTES_MAX, self.debts.iter().map(|(name, debt)| (name.as_str(), *debt))) > 0
    }

    fn pay(&mut self, now_ms: u64) {
        let elapsed_ms = now_ms.saturating_sub(std::mem::replace(&mut self.paid_ms, now_ms));
        let mut left = usize::try_from(elapsed_ms.saturating_mul(PAID_BYTES_PER_S) / 1000).unwrap_or(usize::MAX);
        // The smallest debts come first, so that the others get what remains of their parts.
        let mut debts: Vec<&mut usize> = self.debts.values_mut().collect();
        debts.sort_unstable();
        let count = debts.len();
        for (done, debt) in debts.into_iter().enumerate() {
            let part = (left / (count - done)).min(*debt);
            *debt -= part;
            left -= part;
        }
        self.debts.retain(|_, debt| *debt > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PeerId;
    use crate::ledger::Budgets;
    use crate::ledger::record::VALUE_BYTES_MAX;

    #[test]
    fn greedy_namespaces_stay_within_the_budget_and_leave_room_for_a_quiet_one() {
        let (mut shares, mut receiver) = (WriteShares::default(), Budgets::default());
        let mut sustained = BTreeMap::new();
        for now_ms in (0..300_000).step_by(100) {
            for namespace in ["default", "a", "b"] {
                while shares.allows(now_ms, namespace) {
                    shares.charge(now_ms, namespace, VALUE_BYTES_MAX);
                    assert!(receiver.spend(now_ms, &PeerId([1; 32]), VALUE_BYTES_MAX, 1, 0));
                    *sustained.entry(namespace).or_insert(0) += usize::from(now_ms >= 200_000);
                }
            }
            assert!(shares.allows(now_ms, "quiet"));
            shares.charge(now_ms, "quiet", 100);
        }
        assert!(sustained.values().all(|writes| (95..=105).contains(writes)), "{sustained:?}");
        assert!(shares.allows(400_000, "a") && shares.debts.is_empty());
    }
}
