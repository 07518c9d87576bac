//! The Linux namespaces that a task may share with its machine.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A namespace of the machine that a task uses instead of its own, as with `pid: host`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HostNamespace {
    /// The task sees the machine's processes.
    Pid,
    /// The task shares System V IPC and `/dev/shm` with the machine.
    Ipc,
    /// The task has the machine's host name.
    Uts,
    /// The task sees the machine's cgroup paths.
    Cgroup,
}

impl HostNamespace {
    #[doc(hidden)]
    pub const ALL: [Self; 4] = [Self::Pid, Self::Ipc, Self::Uts, Self::Cgroup];

    /// The Compose key.
    #[doc(hidden)]
    pub fn key(self) -> &'static str {
        match self {
            Self::Pid => "pid",
            Self::Ipc => "ipc",
            Self::Uts => "uts",
            Self::Cgroup => "cgroup",
        }
    }

    /// The permission that a machine must grant, such as `pid=host`.
    pub fn ask(self) -> String {
        format!("{}=host", self.key())
    }

    /// Whether `permission` grants one of these namespaces.
    pub fn is_permission(permission: &str) -> bool {
        Self::ALL.into_iter().any(|namespace| namespace.ask() == permission)
    }

    /// Whether a kernel parameter belongs to this namespace, so that setting it would change the machine.
    pub(super) fn has_sysctl(self, name: &str) -> bool {
        match self {
            Self::Uts => name == "kernel.domainname",
            Self::Ipc => name != "kernel.domainname" && !name.starts_with("net."),
            Self::Pid | Self::Cgroup => false,
        }
    }
}
