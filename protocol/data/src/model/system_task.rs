//! System tasks: the single runs in which a peer runs `git`, restic or a pool's provider.
//!
//! # Invariants
//!
//! - A system task needs nothing. It therefore fits on a fully reserved machine, and no quota or hard limit counts it.
//! - Only a peer can define one. A user can stop or remove it, but cannot change, repeat or enter it.
//! - Each has a memory limit, and a peer runs a bounded number of each [`SystemKind`] for a namespace.
//! - Its marks are those that every peer of protocol 4 knows. Some of those peers count the reservations that a backup
//!   task states. A claim records its own need, so all peers still agree on what is allocated.

use super::{AppSpec, ServiceSpec, TaskOptions};

/// The memory limit of a system task if neither it nor its namespace sets one. restic holds a repository's index.
pub(super) const MEMORY_BYTES_DEFAULT: u64 = 2 << 30;

/// What a system task is for. Each kind has a bound of its own, so none waits for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum SystemKind {
    Git,
    /// restic, when it stores a backup.
    BackupWriter,
    /// restic, when it lists or reads backups.
    BackupReader,
    Provider,
    /// A [build](super::build_task). A peer runs it like a system task, but it reserves resources and keeps its log.
    Build,
}

impl SystemKind {
    /// The number of tasks that one peer runs at once for one namespace. A task counts until it has ended.
    pub fn tasks_max(self) -> usize {
        match self {
            // One is in use, while the one before it may still be stopping.
            Self::Git => 2,
            Self::BackupWriter => 2,
            Self::BackupReader => 4,
            // A pool makes up to 17 calls at once, so one whose provider hangs leaves room for others.
            Self::Provider => 32,
            Self::Build => 4,
        }
    }

    /// The start of the names of the tasks' apps.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Git => "git",
            Self::BackupWriter | Self::BackupReader => "backup",
            Self::Provider => "pool",
            Self::Build => "build",
        }
    }

    /// The author of the tasks in events. No user's name contains a space.
    pub fn author(self) -> &'static str {
        match self {
            Self::Git => "source poller",
            Self::BackupWriter | Self::BackupReader => "backup service",
            Self::Provider => "pool controller",
            Self::Build => "image builder",
        }
    }
}

impl ServiceSpec {
    /// Whether the service is a system task. One that a user has scaled through an older peer is not.
    pub fn is_system_task(&self) -> bool {
        self.replicas <= 1 && self.container.options().has_system_mark()
    }
}

impl TaskOptions {
    /// Whether the options have a mark that only a peer may set.
    pub fn has_system_mark(&self) -> bool {
        self.backup.is_some() || self.provider.is_some()
    }
}

impl AppSpec {
    /// Whether a service has the mark of a system task.
    pub fn has_system_mark(&self) -> bool {
        self.services.values().any(|service| service.container.options().has_system_mark())
    }
}
