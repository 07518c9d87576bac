//! A bounded list of errors or warnings without repetitions.

use std::collections::BTreeSet;

use super::tree::Position;
use super::{PROBLEMS_MAX, Problem};
use crate::base::order::OrderBy;

/// The maximum total size of the listed problems, in bytes.
const BYTES_MAX: usize = 4 << 20;
/// The maximum length of a message or a hint, in characters.
const TEXT_CHARS_MAX: usize = 4_096;

/// Problems in the order in which they were found.
#[derive(Default)]
pub struct Problems {
    all: Vec<(Position, Problem)>,
    /// Several services may read the same environment file and find the same problem.
    seen: BTreeSet<String>,
    /// The total size of `seen`.
    bytes: usize,
    /// The first problem beyond the limit, and the number of such problems.
    omitted: Option<(Problem, usize)>,
}

impl Problems {
    pub fn add(&mut self, at: Position, mut problem: Problem) {
        for text in problem.hint.iter_mut().chain([&mut problem.message, &mut problem.file]) {
            if let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
                *text = format!("{}…", &text[..end]);
            }
        }
        if self.all.len() + 1 >= PROBLEMS_MAX || self.bytes >= BYTES_MAX {
            self.omitted.get_or_insert((problem, 0)).1 += 1;
            return;
        }
        let text = problem.to_string();
        let bytes = text.len();
        if self.seen.insert(text) {
            self.bytes += bytes;
            self.all.push((at, problem));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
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
        self.all.order_by_key(|(place, _)| *place);
        let rest = self.omitted.map(|(first, count)| Problem {
            key: String::new(),
            message: format!("{count} more problems are not shown"),
            hint: None,
            ..first
        });
        self.all.into_iter().map(|(_, problem)| problem).chain(rest).collect()
    }
}
