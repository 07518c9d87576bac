//! Tells successes and cancellations among the outcomes of tasks.
//!
//! A cancellation is an outcome without an exit code, which the user's request writes. It keeps the task from running
//! again, like any other outcome. Its reason marks it, because [`Outcome`] is a closed type.

use super::Outcome;

/// The start of the reason of a cancellation. It is stored in documents, so it must not change.
const CANCELLED_BY: &str = "cancelled by ";
/// The reason of a task that a later run has replaced. It is stored too.
pub(crate) const REPLACED: &str = "replaced by a later run of its schedule";
/// The maximum length of the user's name in a cancellation, in characters. One change holds hundreds of outcomes.
const USER_CHARS_MAX: usize = 80;

impl Outcome {
    /// The reason that makes an outcome a cancellation by `user`.
    #[doc(hidden)]
    pub fn cancellation_reason(user: &str) -> String {
        CANCELLED_BY.chars().chain(user.chars().take(USER_CHARS_MAX)).collect()
    }

    /// Whether a user has cancelled the task, or a later run of its schedule has replaced it.
    #[doc(hidden)]
    pub fn is_cancelled(&self) -> bool {
        let is_mark = |reason: &str| reason.starts_with(CANCELLED_BY) || reason == REPLACED;
        self.reason.as_deref().is_some_and(is_mark)
    }

    /// Whether the task has ended by itself with code 0. A task that is stopped may exit with 0 too.
    #[doc(hidden)]
    pub fn has_succeeded(&self) -> bool {
        self.exit_code == Some(0) && !self.lost && !self.is_cancelled()
    }
}
