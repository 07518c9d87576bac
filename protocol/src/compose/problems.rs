//! A bounded list of errors or warnings without repetitions.

use std::collections::BTreeSet;

use super::tree::Position;
use super::{PROBLEMS_MAX, Problem};

/// Problems in the order in which they were found.
#[derive(Default)]
pub struct Problems {
    all: Vec<(Position, Problem)>,
    /// Several services may read the same environment file and find the same problem.
    seen: BTreeSet<String>,
    /// The first problem beyond the limit, and the number of such problems.
    omitted: Option<(Problem, usize)>,
}

impl Problems {
    pub fn add(&mut self, at: Position, problem: Problem) {
        if self.all.len() + 1 >= PROBLEMS_MAX {
            self.omitted.get_or_insert((problem, 0)).1 += 1;
        } else if self.seen.insert(problem.to_string()) {
            self.all.push((at, problem));
        }
    }

    /// Moves all problems of `other` into this list.
    pub fn append(&mut self, other: &mut Self) {
        std::mem::take(&mut other.all).into_iter().for_each(|(at, problem)| self.add(at, problem));
        if let Some((first, count)) = other.omitted.take() {
            self.omitted.get_or_insert((first, 0)).1 += count;
        }
    }

    /// Returns the problems in file order. The last one counts those beyond the limit.
    pub fn in_order(mut self) -> Vec<Problem> {
        self.all.sort_by_key(|(place, _)| *place);
        let rest = self.omitted.map(|(first, count)| Problem {
            key: String::new(),
            message: format!("{count} more problems are not shown"),
            hint: None,
            ..first
        });
        self.all.into_iter().map(|(_, problem)| problem).chain(rest).collect()
    }
}
