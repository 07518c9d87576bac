//! Chooses the spare tasks that a machine evicts, so that little work is lost.

use crate::base::ids::ClaimId;
use crate::base::order::OrderBy;

/// A spare task that could be evicted.
#[derive(Clone, Copy, Debug)]
pub struct Evictable {
    pub claim: ClaimId,
    pub priority: i32,
    /// The amount of the scarce resource that its eviction frees.
    pub frees: u64,
    /// The work that its eviction loses, in any unit.
    pub work: u64,
}

/// Chooses tasks that together free `wanted`, or all if they cannot: the lowest priority first, then the least work for
/// the amount that it frees.
pub fn choose(mut tasks: Vec<Evictable>, wanted: u64) -> Vec<ClaimId> {
    let price = |task: &Evictable| (u128::from(task.work) << 64) / u128::from(task.frees.max(1));
    tasks.order_by_key(|task| (task.priority, price(task), task.claim));
    let mut freed: u128 = 0;
    tasks.retain(|task| {
        let is_needed = freed < u128::from(wanted);
        freed += if is_needed { u128::from(task.frees) } else { 0 };
        is_needed
    });
    // A large task may make the cheaper ones before it unnecessary.
    tasks.reverse();
    tasks.retain(|task| {
        let is_needed = freed - u128::from(task.frees) < u128::from(wanted);
        freed -= if is_needed { 0 } else { u128::from(task.frees) };
        is_needed
    });
    tasks.iter().map(|task| task.claim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cheapest_work_goes_first_and_no_more_than_is_needed() {
        let task = |n, priority, frees, work| Evictable { claim: ClaimId([n; 16]), priority, frees, work };
        let tasks = vec![task(1, 0, 10, 1), task(2, 0, 100, 50), task(3, 0, 10, 900), task(4, 1, 500, 0)];
        for (wanted, expected) in [
            (0, vec![]),
            (10, vec![1]),
            (50, vec![2]),
            (110, vec![2, 1]),
            (120, vec![3, 2, 1]),
            (121, vec![4]),
            (999, vec![4, 3, 2, 1]),
        ] {
            let chosen: Vec<u8> = choose(tasks.clone(), wanted).iter().map(|claim| claim.0[0]).collect();
            assert_eq!(chosen, expected, "for {wanted}");
        }
    }
}
