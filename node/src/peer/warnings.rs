//! The list of persistent warnings that `rialto status` and `rialto doctor` show.

use std::sync::{Arc, Mutex, PoisonError};

/// Warnings for `rialto status`, one sentence each.
pub type Warnings = Arc<Mutex<Vec<String>>>;

/// Logs a warning and keeps it for later status requests.
pub fn warn(warnings: &Warnings, sentence: String) {
    tracing::warn!("{sentence}");
    warnings.lock().unwrap_or_else(PoisonError::into_inner).push(sentence);
}
