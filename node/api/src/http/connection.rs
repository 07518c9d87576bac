//! Attributes each open connection to a caller, so that no namespace and no stranger can occupy a listener.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_node_base::pool::{Permit, Pool};
use tokio::sync::watch;

use super::caller::Caller;
use super::error::Problem;
use crate::pools::exhausted;

/// The time that a new connection has to authenticate while its listener is full.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The caller of a connection's latest request. The listener puts it in the extensions of each request.
#[derive(Clone, Default)]
pub struct Connection(Arc<Mutex<Holder>>);

#[derive(Default)]
enum Holder {
    #[default]
    Anonymous,
    /// A cluster administrator, or a task, which has a listener of its own.
    Uncounted,
    User(Permit),
}

impl Connection {
    /// Counts the connection against its caller's namespace. Fails if that namespace has too many.
    pub fn assign(&self, pool: &Pool, caller: &Caller) -> Result<(), Problem> {
        let (mut holder, namespace) = (self.holder(), caller.scope.namespace.as_str());
        if caller.is_cluster_admin || caller.ended.is_some() {
            *holder = Holder::Uncounted;
        } else if !matches!(&*holder, Holder::User(permit) if permit.namespace() == namespace) {
            *holder = Holder::Anonymous;
            *holder = Holder::User(pool.try_take(namespace).ok_or_else(|| exhausted(namespace, "connections"))?);
        }
        Ok(())
    }

    /// Records a request without a valid credential.
    pub fn release(&self) {
        *self.holder() = Holder::Anonymous;
    }

    /// Completes when the connection must close, because it is anonymous and its listener is full.
    pub async fn displaced(&self, mut is_full: watch::Receiver<bool>) {
        loop {
            tokio::time::sleep(ANONYMOUS_TIMEOUT).await;
            // The sender is gone once the listener shuts down.
            if is_full.wait_for(|is_full| *is_full).await.is_ok() && matches!(*self.holder(), Holder::Anonymous) {
                return;
            }
        }
    }

    fn holder(&self) -> MutexGuard<'_, Holder> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_once_until_it_closes_or_loses_its_credential() {
        let (pool, user) = (Pool::new(1), Caller::anonymous());
        let [first, second] = [(); 2].map(|()| Connection::default());
        assert_eq!([first.assign(&pool, &user), first.assign(&pool, &user)], [Ok(()), Ok(())]);
        assert_eq!(second.assign(&pool, &user).unwrap_err().status(), 429);
        let mut administrator = user.clone();
        administrator.is_cluster_admin = true;
        assert_eq!(second.assign(&pool, &administrator), Ok(()));
        first.release();
        assert_eq!(second.assign(&pool, &user), Ok(()));
        drop(second);
        assert_eq!(first.assign(&pool, &user), Ok(()));
    }
}
