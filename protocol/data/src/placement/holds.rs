//! The arithmetic of holds: when a machine comes free, what it sets aside, and whether fair share allows a hold.

use super::shares::{Level, Shares, times};
use crate::base::order::OrderBy;
use crate::model::Resources;
use crate::model::resources::{GPU_SHARE, GPU_WHOLE, GPUS, GPUS_MAX};

/// Holds take one machine in this many.
const HELD_ONE_IN: usize = 10;

/// A task that will end by itself.
#[derive(Clone, Copy, Debug)]
pub struct Ending<'a> {
    pub need: &'a Resources,
    /// An estimate of its remaining time, in ms.
    pub likely_ms: u64,
    /// The time until its deadline has stopped it, in ms. 0 without a deadline, because it may then end at any moment.
    pub due_ms: u64,
}

/// A machine that receives no further tasks.
#[derive(Clone, Debug)]
pub struct Outlook<'a> {
    pub capacity: &'a Resources,
    pub used: &'a Resources,
    pub ending: Vec<Ending<'a>>,
}

impl Outlook<'_> {
    /// The number of copies that fit once all such tasks have ended, up to `most`.
    pub fn room(&self, need: &Resources, most: u32) -> u32 {
        let mut used = self.used.relevant_to(need);
        self.ending.iter().for_each(|task| used.sub(task.need));
        self.capacity.copies(&used, need, most)
    }

    /// The time in ms until `copies` fit, if each task ends after `left_ms`.
    pub fn free_in(&self, need: &Resources, copies: u32, left_ms: fn(&Ending<'_>) -> u64) -> u64 {
        let mut ending: Vec<&Ending<'_>> = self.ending.iter().collect();
        ending.order_by_key(|task| left_ms(task));
        let mut used = self.used.relevant_to(need);
        let mut waited_ms = 0;
        for task in ending {
            if self.capacity.copies(&used, need, copies) == copies {
                break;
            }
            used.sub(task.need);
            waited_ms = left_ms(task);
        }
        waited_ms
    }

    /// Whether `copies` fit now.
    pub fn is_ready(&self, need: &Resources, copies: u32) -> bool {
        self.capacity.copies(self.used, need, copies) == copies
    }
}

/// The number of machines that holds may take in a cluster of this size. Two let a small cluster serve a second hold
/// beside a long one.
pub fn machines_max(machines: usize) -> usize {
    machines.div_ceil(HELD_ONE_IN).max(2).min(machines.div_ceil(2))
}

/// The resources that a machine sets aside for `copies` tasks. It picks the emptiest GPUs, which then only get emptier.
pub fn set_aside(capacity: &Resources, used: &Resources, need: &Resources, copies: u32) -> Resources {
    let mut held = times(&need.without_gpus(), copies);
    let whole = (0..need.get(GPUS).min(GPUS_MAX as u64)).map(|_| GPU_WHOLE);
    let of_one: Vec<u64> = whole.chain(Some(need.get(GPU_SHARE)).filter(|share| *share > 0)).collect();
    for amount in (0..copies).flat_map(|_| of_one.iter().copied()) {
        let open = capacity.gpus(used).filter(|(name, _)| held.get(name).saturating_add(amount) <= GPU_WHOLE);
        let Some((name, _)) = open.max_by_key(|(name, free)| free.saturating_sub(held.get(name))) else { break };
        held.set(name, held.get(name) + amount);
    }
    held
}

/// Whether a namespace may have `goal` by weighted dominant resource fairness: it still fits after every other
/// namespace has got its guarantee and has risen to the same level, as far as its `demand` goes. Only the resources in
/// `wanted` are compared.
pub fn is_fair(
    shares: &Shares,
    namespace: &str,
    (goal, wanted): (&Resources, &Resources),
    demands: &[(&str, Resources)],
) -> bool {
    // Levels are cut to 40 bits, so that their product with an amount cannot overflow.
    const CUT: u32 = 20;
    let level = shares.level(shares.account(namespace), goal);
    let mut all = goal.clone();
    for (other, demand) in demands {
        let account = shares.account(other);
        let theirs = shares.level(account, demand);
        let part = |amount: u64| match theirs > level {
            true => (Level::from(amount).saturating_mul(level >> CUT) / (theirs >> CUT).max(1)) as u64,
            false => amount,
        };
        let due = Resources(demand.0.iter().map(|(name, amount)| (name.clone(), part(*amount))).collect());
        all.add(&due.most(&demand.least(&account.quota.guaranteed)));
    }
    wanted.0.keys().all(|name| all.get(name) <= shares.capacity.get(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::namespace::Quota;
    use crate::model::resources::GPU_PREFIX;
    use crate::placement::shares::tests::{cluster, cpu, guarantee};

    #[test]
    fn a_machine_comes_free_when_enough_of_its_jobs_have_ended() {
        let (capacity, used, one) = (cpu(4), cpu(4), cpu(1));
        let ending = [30, 0, 10].map(|due_ms| Ending { need: &one, likely_ms: 5, due_ms }).into();
        let outlook = Outlook { capacity: &capacity, used: &used, ending };
        assert_eq!([outlook.room(&cpu(3), 9), outlook.room(&cpu(4), 9)], [1, 0], "one task never ends");
        assert_eq!([1, 2, 3].map(|copies| outlook.free_in(&one, copies, |task| task.due_ms)), [0, 10, 30]);
        assert!(!outlook.is_ready(&one, 1));
    }

    #[test]
    fn holds_take_a_tenth_of_the_machines() {
        assert_eq!([1, 2, 3, 20, 21, 1_000].map(machines_max), [1, 1, 2, 2, 3, 100]);
    }

    #[test]
    fn the_emptiest_gpus_are_set_aside() {
        let gpus = |amounts: &[(u8, u64)]| {
            Resources(amounts.iter().map(|(number, amount)| (format!("{GPU_PREFIX}{number}"), *amount)).collect())
        };
        let (capacity, used) = (gpus(&[(0, 1_000), (1, 1_000), (2, 1_000)]), gpus(&[(0, 300), (1, 900)]));
        let need = |name: &str, amount| Resources([(name.to_string(), amount)].into());
        assert_eq!(set_aside(&capacity, &used, &need(GPUS, 2), 1), gpus(&[(0, 1_000), (2, 1_000)]));
        assert_eq!(set_aside(&capacity, &used, &need(GPU_SHARE, 600), 2), gpus(&[(0, 600), (2, 600)]));
    }

    #[test]
    fn a_namespace_may_hold_its_share_and_what_others_do_not_want() {
        for (quota, demand, most) in [
            (Quota::default(), 500, 50),
            (Quota::default(), 20, 80),
            (Quota { weight: 3, ..Quota::default() }, 500, 25),
            (guarantee(70), 500, 30),
        ] {
            let shares = cluster(cpu(100), &[("b", quota)], &[]);
            let allows = |goal| is_fair(&shares, "a", (&cpu(goal), &cpu(1)), &[("b", cpu(demand))]);
            assert!(allows(most) && !allows(most + 1), "{most}");
        }
    }
}
