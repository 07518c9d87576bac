//! Preemption: chooses the tasks that a machine would stop to fit work of a higher priority.

use serde::{Deserialize, Serialize};

use crate::base::ids::ClaimId;
use crate::base::order::OrderBy;
use crate::model::{Claim, Resources};

/// The minimum priority difference that allows preemption. Smaller differences only order the queue.
pub const PREEMPTS_BY: i32 = 10;

/// The cost of the preemptions that a bid requires. Costs compare field by field, and lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cost {
    /// The highest priority among the victims.
    pub priority: i32,
    /// The number of victims.
    pub tasks: u32,
    /// The total run time of the victims, in ms.
    pub ran_ms: u64,
}

/// Whether work of this priority may preempt the claim.
pub fn is_preemptible(claim: &Claim, priority: i32) -> bool {
    i64::from(claim.priority) + i64::from(PREEMPTS_BY) <= i64::from(priority)
}

/// Whether work of this namespace and priority may preempt the claim. Priorities count only within a namespace.
#[doc(hidden)]
pub fn outranks(namespace: &str, priority: i32, claim: &Claim) -> bool {
    is_preemptible(claim, priority) && claim.task.app.namespace == namespace
}

/// Chooses a minimal set of claims to stop so that one copy of `need` fits.
///
/// It prefers the lowest priority, then the youngest claim, which loses the least work. Returns `None` if the task does
/// not fit even after stopping every candidate.
pub fn victims<'a>(
    capacity: &Resources,
    taken: &Resources,
    need: &Resources,
    preemptible: impl Iterator<Item = &'a Claim>,
) -> Option<Vec<&'a Claim>> {
    let mut preemptible: Vec<&Claim> = preemptible.collect();
    preemptible.order_by_key(|claim| (claim.priority, std::cmp::Reverse(claim.accepted_at), claim.id));
    let mut left = taken.clone();
    let mut chosen = Vec::new();
    let fits = |left: &Resources| capacity.copies(left, need, 1) > 0;
    for claim in preemptible {
        if fits(&left) {
            break;
        }
        left.sub(&claim.need);
        chosen.push(claim);
    }
    if !fits(&left) {
        return None;
    }
    // Drop the victims that turn out to be unnecessary, starting with the most expensive.
    for at in (0..chosen.len()).rev() {
        let mut without = left.clone();
        without.add(&chosen[at].need);
        if fits(&without) {
            left = without;
            chosen.remove(at);
        }
    }
    Some(chosen)
}

/// The cost of stopping these claims. `None` if there are none.
pub fn cost<'a>(victims: impl Iterator<Item = &'a Claim>, now_wall: u64) -> Option<Cost> {
    let mut cost: Option<Cost> = None;
    for claim in victims {
        let sum = cost.get_or_insert(Cost { priority: i32::MIN, ..Cost::default() });
        sum.priority = sum.priority.max(claim.priority);
        sum.tasks += 1;
        let ran_ms = claim.started_at.map_or(0, |at| now_wall.saturating_sub(at));
        sum.ran_ms = sum.ran_ms.saturating_add(ran_ms);
    }
    cost
}

/// The IDs of these claims.
pub fn names(claims: &[&Claim]) -> Vec<ClaimId> {
    claims.iter().map(|claim| claim.id).collect()
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::is_preemptible as is_prey;

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(n: u8, priority: i32, cpu: u64) -> Claim {
        let need = Resources::of(cpu, 1);
        Claim {
            id: ClaimId([n; 16]),
            priority,
            need,
            accepted_at: u64::from(n),
            started_at: Some(10),
            ..Claim::default()
        }
    }

    fn chosen(claims: &[Claim], need: u64) -> Option<Vec<u8>> {
        let mut taken = Resources::default();
        claims.iter().for_each(|claim| taken.add(&claim.need));
        let capacity = Resources::of(1000, 1000);
        let chosen = victims(&capacity, &taken, &Resources::of(need, 1), claims.iter());
        chosen.map(|all| all.iter().map(|claim| claim.id.0[0]).collect())
    }

    #[test]
    fn victims_are_a_minimal_set_of_the_lowest_and_youngest() {
        let all = [claim(1, 0, 300), claim(2, 0, 300), claim(3, -5, 100), claim(4, 3, 300)];
        assert_eq!(chosen(&all, 100), Some(vec![3]));
        assert_eq!(chosen(&all, 300), Some(vec![2]), "the small one alone is not enough, and then not needed");
        assert_eq!(chosen(&all, 700), Some(vec![3, 2, 1]));
        assert_eq!(chosen(&all, 1001), None);
        assert_eq!(chosen(&[], 10), Some(vec![]));
    }

    #[test]
    fn preemption_needs_a_priority_difference_of_ten() {
        assert!(is_preemptible(&claim(1, 0, 1), 10) && !is_preemptible(&claim(1, 0, 1), 9));
        assert!(!is_preemptible(&claim(1, i32::MAX, 1), i32::MAX));
    }

    #[test]
    fn victim_priority_outweighs_victim_count() {
        let cost = |claims: &[Claim]| cost(claims.iter(), 110).unwrap();
        assert!(cost(&[claim(1, 0, 1), claim(2, 0, 1)]) < cost(&[claim(3, 1, 1)]));
        assert_eq!(cost(&[claim(1, 0, 1), claim(2, -3, 1)]), Cost { priority: 0, tasks: 2, ran_ms: 200 });
    }
}
