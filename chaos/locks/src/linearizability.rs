//! A linearizability checker: the search of Wing and Gong, with Lowe's memoization.
//!
//! An operation may take effect at any time between its start and its end. The search picks any operation that started
//! before the earliest end of the remaining ones, and backtracks on failure. It never visits the same set of completed
//! operations with the same value twice.

use std::collections::HashSet;

use crate::history::Op;

/// The search gives up after this many states.
const STATES_MAX: usize = 3_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    Violated,
    /// The search exceeded its limit.
    Undecided,
}

/// Checks the history of one register, whose initial value is 0.
pub fn check(ops: &[Op]) -> Verdict {
    // An operation with an unknown outcome whose value was never observed may not have happened. The search is much
    // shorter without those, so they are included only if the first search fails.
    let is_seen = |value: u64| ops.iter().any(|op| op.act.sees() == Some(value));
    let likely = ops.iter().filter(|op| op.ended.is_some() || op.act.leaves().is_some_and(is_seen));
    match search(&likely.copied().collect::<Vec<_>>()) {
        Verdict::Linearizable => Verdict::Linearizable,
        _ => search(ops),
    }
}

fn search(ops: &[Op]) -> Verdict {
    let mut ops: Vec<Op> = ops.to_vec();
    ops.sort_by_key(|op| op.begun);
    let certain = ops.iter().filter(|op| op.ended.is_some()).count();
    let mut tried: HashSet<(Vec<u64>, u64)> = HashSet::new();
    let mut done = Done { bits: vec![0; ops.len().div_ceil(64)], certain: 0 };
    // The operations taken so far, each with the value before it. `choices` holds the alternatives at each depth.
    let mut path: Vec<(usize, u64)> = Vec::new();
    let mut value = 0;
    let mut choices = vec![candidates(&ops, &done)];
    while done.certain < certain {
        let Some(rest) = choices.last_mut() else { return Verdict::Violated };
        let Some(next) = rest.pop() else {
            choices.pop();
            if let Some((taken, before)) = path.pop() {
                done.clear(&ops, taken);
                value = before;
            }
            continue;
        };
        let Some(after) = ops[next].act.on(value, ops[next].ended.is_some()) else { continue };
        done.set(&ops, next);
        if tried.insert((done.bits.clone(), after)) {
            path.push((next, value));
            value = after;
            choices.push(candidates(&ops, &done));
        } else {
            done.clear(&ops, next);
        }
        if tried.len() > STATES_MAX {
            return Verdict::Undecided;
        }
    }
    Verdict::Linearizable
}

/// The set of linearized operations.
struct Done {
    bits: Vec<u64>,
    /// How many of them have an end.
    certain: usize,
}

impl Done {
    fn has(&self, at: usize) -> bool {
        self.bits[at / 64] >> (at % 64) & 1 == 1
    }

    fn set(&mut self, ops: &[Op], at: usize) {
        self.bits[at / 64] |= 1 << (at % 64);
        self.certain += usize::from(ops[at].ended.is_some());
    }

    fn clear(&mut self, ops: &[Op], at: usize) {
        self.bits[at / 64] &= !(1 << (at % 64));
        self.certain -= usize::from(ops[at].ended.is_some());
    }
}

/// Lists the operations that may come next, best guess last. The earliest end is best, and no end is worst.
fn candidates(ops: &[Op], done: &Done) -> Vec<usize> {
    let left = || (0..ops.len()).filter(|at| !done.has(*at));
    let first_end = left().filter_map(|at| ops[at].ended).min().unwrap_or(u64::MAX);
    let mut able: Vec<usize> = left().take_while(|at| ops[*at].begun <= first_end).collect();
    able.sort_by_key(|at| std::cmp::Reverse(ops[*at].ended.unwrap_or(u64::MAX)));
    able
}
