//! Keeps the [`ResultLog`] of a document. It comes from the records of the changes, and not from their operations.

use std::sync::Arc;

use super::Document;
use crate::ledger::results::{Fields, ResultLog};

static EMPTY: ResultLog = ResultLog::EMPTY;

impl Document {
    /// The requests and the ends of this app's changes.
    #[doc(hidden)]
    pub fn results(&self) -> &ResultLog {
        self.results.as_deref().unwrap_or(&EMPTY)
    }

    /// Reads the record `value` of the change `id`, whose operations are `change`.
    #[doc(hidden)]
    pub fn read_results(&mut self, id: &str, change: &[u8], value: &[u8]) {
        // The outcome of a single run is its result.
        if self.app.is_drawn() {
            return;
        }

        let fields = Fields::of(value);
        if fields.request.is_some() || fields.results.is_some() {
            let log = Arc::make_mut(self.results.get_or_insert_default());
            log.read(id, *blake3::hash(change).as_bytes(), fields);
        }
    }

    /// Whether a requested change waits for a dependency, so that the services do not show it yet.
    #[doc(hidden)]
    pub fn is_waiting(&self, id: &str) -> bool {
        let hash = self.results().hash_of(id);
        self.waiting.iter().any(|(_, bytes)| Some(blake3::hash(bytes).as_bytes()) == hash)
    }
}
