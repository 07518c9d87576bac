//! Bounds the streaming and waiting requests of each namespace.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::pool;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::Problem;

/// Maximum number of concurrent streaming or waiting requests of one namespace on one peer.
const FOLLOWERS_MAX: usize = 256;

/// The slots of the namespaces that have such requests.
#[derive(Default)]
pub struct Followers(Mutex<BTreeMap<String, Arc<Semaphore>>>);

impl Followers {
    /// Reserves a slot until the permit is dropped.
    pub fn reserve(&self, namespace: &str) -> Result<OwnedSemaphorePermit, Problem> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let used = |slots: &Semaphore| FOLLOWERS_MAX - slots.available_permits();
        all.retain(|_, slots| used(slots) > 0);
        let available =
            pool::room(namespace, FOLLOWERS_MAX, all.iter().map(|(name, slots)| (name.as_str(), used(slots))));
        let slots = all.entry(namespace.into()).or_insert_with(|| Arc::new(Semaphore::new(FOLLOWERS_MAX)));
        slots.clone().try_acquire_owned().ok().filter(|_| available > 0).ok_or_else(|| {
            let limit = used(slots);
            let message = format!(
                "this peer is at its limit of {limit} streaming or waiting requests for namespace {namespace}; try \
                 again later"
            );
            Problem::new(ErrorCode::Busy, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_take_the_slots_of_another() {
        let followers = Followers::default();
        let fill = |namespace| std::iter::from_fn(|| followers.reserve(namespace).ok()).collect::<Vec<_>>();
        let held = ["a", "default", "b"].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [256, 256, 128]);
        drop(held);
        assert_eq!(fill("b").len(), 256);
    }
}
