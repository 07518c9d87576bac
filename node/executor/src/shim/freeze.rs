//! Freezes the task for a snapshot, and thaws it in time whatever the daemon does.
//!
//! # Invariants
//!
//! - Only the shim freezes a task. It thaws the task after 5 s, or when the daemon disconnects.

use std::io;
use std::time::Instant;

use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::freezer::Freezer;
use rialto_node_task::control::FREEZE_MAX;

/// The task's pause, if it has one.
#[derive(Default)]
pub struct Pause {
    /// The cgroup and the first process of the running container.
    pub container: Option<(String, i32)>,
    frozen: Option<(Freezer, Instant)>,
}

impl Pause {
    /// Begins to freeze the task. Returns the deadline, which also identifies this pause.
    pub fn begin(&mut self) -> io::Result<Instant> {
        self.end();
        let (cgroup, init) = self.container.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let (freezer, deadline) = (Freezer::of(&Hierarchies::find()?, cgroup, *init)?, Instant::now() + FREEZE_MAX);
        freezer.set(true)?;
        self.frozen = Some((freezer, deadline));
        Ok(deadline)
    }

    /// When the current pause must end.
    pub fn deadline(&self) -> Option<Instant> {
        self.frozen.as_ref().map(|(_, deadline)| *deadline)
    }

    /// Thaws the task if it is frozen.
    pub fn end(&mut self) {
        if let Some(Err(error)) = self.frozen.take().map(|(freezer, _)| freezer.set(false)) {
            eprintln!("cannot thaw the task: {error}");
        }
    }
}
