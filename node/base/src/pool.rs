//! A semaphore that gives each namespace a fair part, by the rule of [`rialto_data::model::pool::room`].
//!
//! # Invariants
//!
//! - Capacity that namespaces share is a `Pool`. A peer refuses a namespace's changes before other peers would reject
//!   its records.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_data::model::pool::room;
use tokio::sync::Notify;

/// Capacity of which one namespace may hold `limit`, and all together three times as much. Clones share it.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limit: usize,
    /// The namespaces that hold or wait for a part.
    users: Mutex<BTreeMap<String, User>>,
    released: Notify,
}

#[derive(Debug, Default)]
struct User {
    held: usize,
    /// Orders the namespace's waiters. Only the first one watches the pool.
    queue: Arc<tokio::sync::Mutex<()>>,
}

/// A part of a pool, which returns to it when this is dropped.
#[derive(Debug)]
pub struct Permit {
    pool: Pool,
    namespace: String,
    amount: usize,
}

impl Pool {
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Shared { limit, users: Mutex::default(), released: Notify::new() }))
    }

    /// Takes one unit if the namespace has room for it.
    pub fn try_take(&self, namespace: &str) -> Option<Permit> {
        self.try_take_many(namespace, 1)
    }

    /// Waits for one unit. Each namespace has a queue of its own.
    pub async fn take(&self, namespace: &str) -> Permit {
        self.take_many(namespace, 1).await
    }

    /// Like [`Pool::take`], for `amount` units, or for the pool's limit if that is less.
    pub async fn take_many(&self, namespace: &str, amount: usize) -> Permit {
        let queue = self.users().entry(namespace.into()).or_default().queue.clone();
        let _first = queue.lock().await;
        loop {
            let mut released = pin!(self.0.released.notified());
            released.as_mut().enable();
            if let Some(permit) = self.try_take_many(namespace, amount.min(self.0.limit)) {
                return permit;
            }
            released.await;
        }
    }

    fn try_take_many(&self, namespace: &str, amount: usize) -> Option<Permit> {
        let mut users = self.users();
        if room(namespace, self.0.limit, users.iter().map(|(name, user)| (name.as_str(), user.held))) < amount {
            return None;
        }
        users.entry(namespace.into()).or_default().held += amount;
        Some(Permit { pool: self.clone(), namespace: namespace.into(), amount })
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<String, User>> {
        self.0.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Permit {
    pub fn namespace(&self) -> &str {
        &self.namespace
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut users = self.pool.users();
        if let Some(user) = users.get_mut(&self.namespace) {
            user.held -= self.amount;
        }
        users.retain(|_, user| user.held > 0 || Arc::strong_count(&user.queue) > 1);
        drop(users);
        self.pool.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn one_namespace_cannot_take_the_part_of_another() {
        let pool = Pool::new(256);
        let fill = |namespace| std::iter::from_fn(|| pool.try_take(namespace)).collect::<Vec<_>>();
        let held = ["a", "default", "b"].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [256, 256, 128]);
        drop(held);
        assert_eq!(fill("b").len(), 256);
        assert!(pool.users().is_empty());
    }

    #[test]
    fn a_namespace_waits_only_behind_its_own_requests() {
        let (pool, mut context) = (Pool::new(4), Context::from_waker(Waker::noop()));
        let held = pool.try_take_many("a", 3);
        let (mut first, mut second) = (Box::pin(pool.take_many("a", 9)), Box::pin(pool.take("a")));
        assert!(first.as_mut().poll(&mut context).is_pending());
        assert!(second.as_mut().poll(&mut context).is_pending());
        assert!(pin!(pool.take("b")).poll(&mut context).is_ready());
        drop(held);
        assert!(second.as_mut().poll(&mut context).is_pending());
        assert!(first.as_mut().poll(&mut context).is_ready());
        assert!(second.as_mut().poll(&mut context).is_ready());
    }
}
