//! Keeps one network namespace ready while tasks are being started. Creating one takes a tenth of a task's start.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_node_base::background;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::namespace::{Namespace, NewNamespace};

/// The spare is created this long after the latest start, so that it does not compete with that task.
const CREATE_AFTER: Duration = Duration::from_millis(60);
/// How long an unused spare is kept.
const KEPT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct SpareNamespace {
    ready: Arc<Mutex<Option<NewNamespace>>>,
    /// Creates the next spare, and drops it later.
    job: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl SpareNamespace {
    /// Returns the spare or else a new namespace. No task has used it.
    pub fn take(&self, machine: &Arc<Namespace>) -> io::Result<NewNamespace> {
        let (taken, ready, own) = (lock(&self.ready).take(), self.ready.clone(), machine.clone());
        let job = background::spawn(async move {
            sleep(CREATE_AFTER).await;
            // After an error, the next task tries again and reports it.
            *lock(&ready) = NewNamespace::begin(&own).ok();
            sleep(KEPT).await;
            lock(&ready).take();
        });
        *lock(&self.job) = Some(AbortOnDropHandle::new(job));
        taken.filter(NewNamespace::is_usable).map_or_else(|| NewNamespace::begin(machine), Ok)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
