//! Removes the parents of the tasks' cgroups some time after the last task has ended.
//!
//! A shim leaves them in place if the daemon watches it. On cgroup v1, each lone task would otherwise create and remove
//! them in every hierarchy.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::cgroup::Hierarchies;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// How long the parents stay after a task's end.
const KEPT: Duration = Duration::from_secs(2);

pub(super) struct ParentCgroups {
    hierarchies: Arc<Hierarchies>,
    /// The path of an imaginary task's cgroup below each parent.
    children: Vec<String>,
    timer: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl ParentCgroups {
    /// `parents` are the cgroups that hold those of the tasks.
    pub fn new(hierarchies: Arc<Hierarchies>, parents: &[String]) -> Self {
        let children = parents.iter().map(|parent| format!("{parent}/task")).collect();
        Self { hierarchies, children, timer: Mutex::default() }
    }

    /// Hold the result while a shim is watched. Dropping it restarts the timer, even if the watch is cancelled.
    pub fn watch(&self) -> Watch<'_> {
        Watch(self)
    }

    fn restart_timer(&self) {
        let Ok(runtime) = Handle::try_current() else { return };
        let (hierarchies, children) = (self.hierarchies.clone(), self.children.clone());
        let timer = runtime.spawn(async move {
            tokio::time::sleep(KEPT).await;
            spawn_blocking(move || children.iter().for_each(|child| hierarchies.remove_parents(child)));
        });
        *self.timer.lock().unwrap_or_else(PoisonError::into_inner) = Some(AbortOnDropHandle::new(timer));
    }

    /// Removes the parents at once, unless a task uses them.
    pub fn remove(&self) {
        self.children.iter().for_each(|child| self.hierarchies.remove_parents(child));
    }
}

pub(super) struct Watch<'a>(&'a ParentCgroups);

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.0.restart_timer();
    }
}

/// The connections to the shims are closed by now. A shim that still has its cgroup removes the parents itself.
impl Drop for ParentCgroups {
    fn drop(&mut self) {
        self.remove();
    }
}
