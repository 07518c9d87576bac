//! Remembers which registries and mirrors have just failed on this machine.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long a host counts as down after a failure.
const DOWN_FOR: Duration = Duration::from_secs(60);
/// The most hosts to remember. Users can name any registry.
const HOSTS_MAX: usize = 1_024;

/// The time until which each host counts as down.
#[derive(Default)]
pub(super) struct Outages(Mutex<BTreeMap<String, Instant>>);

impl Outages {
    pub fn is_down(&self, host: &str) -> bool {
        let hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.get(host).is_some_and(|until| Instant::now() < *until)
    }

    pub fn begin(&self, host: &str) {
        let now = Instant::now();
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.retain(|_, until| now < *until);
        if hosts.len() < HOSTS_MAX {
            hosts.insert(host.to_owned(), now + DOWN_FOR);
        }
    }

    pub fn end(&self, host: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(host);
    }
}
