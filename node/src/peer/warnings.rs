//! Warnings.

use std::sync::{Arc, Mutex, PoisonError};

/// What does not work, for `rialto status`: sentence by sentence.
pub type Warnings = Arc<Mutex<Vec<String>>>;

/// Says what does not work, now and to whoever asks later.
pub fn warn(warnings: &Warnings, sentence: String) {
    tracing::warn!("{sentence}");
    warnings.lock().unwrap_or_else(PoisonError::into_inner).push(sentence);
}
