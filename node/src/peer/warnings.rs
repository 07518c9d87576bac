//! The list of persistent warnings that `rialto status` and `rialto doctor` show.

use std::sync::{Arc, Mutex, PoisonError};

/// Warnings for `rialto status`, one sentence each.
pub type Warnings = Arc<Mutex<Vec<String>>>;

/// Logs a warning and keeps it for later status requests.
pub fn warn(warnings: &Warnings, sentence: String) {
    tracing::warn!("{sentence}");
    warnings.lock().unwrap_or_else(PoisonError::into_inner).push(sentence);
}

/// Replaces the warning `shown` with `next`, for a condition that can end.
pub fn replace(warnings: &Warnings, shown: &mut Option<String>, next: Option<String>) {
    if *shown == next {
        return;
    }
    warnings.lock().unwrap_or_else(PoisonError::into_inner).retain(|sentence| Some(sentence) != shown.as_ref());
    next.iter().for_each(|sentence| warn(warnings, sentence.clone()));
    *shown = next;
}
