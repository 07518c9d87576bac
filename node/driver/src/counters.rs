//! Counts rejected input by kind, with rate-limited logging.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_protocol::base::ids::PeerId;

/// Minimum interval between log lines of one kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The counters of rejected input. Clones share the same state. The set of kinds is small and fixed.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    counts: Arc<Mutex<BTreeMap<String, u64>>>,
    logged: Arc<Mutex<HashMap<&'static str, (Instant, u64)>>>,
}

impl Counters {
    /// Counts one rejection, and logs it unless this kind was logged recently.
    pub fn count(&self, what: &'static str, peer: Option<PeerId>) {
        let total = {
            let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
            match counts.get_mut(what) {
                Some(count) => {
                    *count += 1;
                    *count
                }
                None => {
                    counts.insert(what.to_owned(), 1);
                    1
                }
            }
        };
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        match logged.get(what) {
            Some((at, _)) if now.duration_since(*at) < LOG_INTERVAL => (),
            last => {
                let since = total - last.map_or(0, |(_, total)| *total);
                let from = peer.map_or_else(|| "unknown".to_owned(), |peer| peer.to_string());
                tracing::warn!(reason = what, peer = %from, since_last_log = since, total, "rejected input from peer");
                logged.insert(what, (now, total));
            }
        }
    }

    /// Overwrites counters with values that are counted elsewhere.
    pub fn set(&self, counts: BTreeMap<String, u64>) {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).extend(counts);
    }

    /// Returns the shared counters, for status and metrics.
    pub fn shared(&self) -> Arc<Mutex<BTreeMap<String, u64>>> {
        self.counts.clone()
    }
}
