//! Explains why a machine lacks the rights for a task under a hard limit.

use super::format::{amount, of};
use crate::wire::market::Shortfall;

/// The code and the text of the reason.
pub(super) fn describe(shortfall: &Shortfall) -> (&'static str, String) {
    let Shortfall { dimension, need, spare, limit, held, .. } = shortfall;
    let (need, spare, limit) = (of(dimension, *need), amount(dimension, *spare), amount(dimension, *limit));
    let lack = format!("needs {need} under the hard limit of {limit}, and has spare rights to {spare}");
    match held {
        Some(held) => ("hard-limit", format!("{lack}; machines hold rights to {}", amount(dimension, *held))),
        None => ("no-quorum", format!("{lack}; more rights need a quorum of the lock group")),
    }
}
