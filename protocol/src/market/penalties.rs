//! Awards slots that prefer or avoid particular machines: the one that prepared the task, or those on which it failed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::auction::decide;
use crate::base::ids::{BidId, PeerId};
use crate::placement::spread::SpreadCounts;
use crate::wire::market::{Bid, Slot};

/// By slot, the penalty of each machine. Lower is better, and an unlisted machine has 0.
pub(crate) type Penalties = BTreeMap<String, BTreeMap<PeerId, i32>>;

/// Like [`decide`], but a slot's penalties take precedence over spreading. They exclude no machine and cause no
/// preemption.
pub(crate) fn decide_with<'a>(
    slots: &[Slot],
    bids: &BTreeMap<PeerId, Bid>,
    mut crowd: SpreadCounts,
    labels: impl Fn(&PeerId) -> Option<&'a BTreeMap<String, String>>,
    penalties: &Penalties,
) -> BTreeMap<PeerId, (BidId, Vec<Slot>)> {
    if penalties.is_empty() {
        return decide(slots, bids, crowd, labels);
    }
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    let mut bids = bids.clone();
    let (mut first, mut others) = (Vec::new(), Vec::new());
    for slot in slots {
        let Some(penalties) = penalties.get(&slot.slot) else {
            others.push(slot.clone());
            continue;
        };
        let best = bids.iter_mut().filter(|(_, bid)| bid.count > 0).min_by_key(|(peer, bid)| {
            let (penalty, spread) = (penalties.get(*peer).copied(), crowd.at(peer, labels(peer).unwrap_or(&NONE)));
            (bid.cost, penalty.unwrap_or(0), spread, bid.start_estimate_ms, Reverse(bid.score))
        });
        if let Some((peer, bid)) = best {
            bid.count -= 1;
            crowd.add(peer, labels(peer).unwrap_or(&NONE));
            first.push((*peer, bid.bid, slot.clone()));
        }
    }
    let mut awards = decide(&others, &bids, crowd, labels);
    for (peer, bid, slot) in first {
        awards.entry(peer).or_insert_with(|| (bid, Vec::new())).1.push(slot);
    }
    awards
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Placement;

    #[test]
    fn a_penalty_outweighs_spreading_and_excludes_no_machine() {
        let (bad, busy) = (PeerId([1; 32]), PeerId([2; 32]));
        let slots = ["1", "2"].map(|slot| Slot { slot: slot.into(), attempt: 3, of: 0 });
        let penalties = Penalties::from([("1".to_string(), BTreeMap::from([(bad, 2)]))]);
        for (room, expected) in [(9, busy), (0, bad)] {
            let bid = |count| Bid { count, ..Bid::default() };
            let bids = BTreeMap::from([(bad, bid(9)), (busy, bid(room))]);
            let crowd = SpreadCounts::of(&Placement::default(), &BTreeMap::from([(busy, 5)]), |_| None);
            let awards = decide_with(&slots, &bids, crowd, |_| None, &penalties);
            assert!(awards[&expected].1.contains(&slots[0]) && awards[&bad].1.contains(&slots[1]), "{awards:?}");
        }
    }
}
