//! The settings of the container executor and the host resources that it offers to tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;

use super::deadlines::Deadlines;
use crate::executor::network::Network;
use crate::executor::task::devices::DeviceClass;
use crate::executor::task::userns::Remap;

/// What an executor of containers must know of its machine.
#[derive(Clone)]
pub struct Config {
    /// The data folder; `executor/` in it is ours.
    pub data: PathBuf,
    /// Prefix of all cgroups, no other peer's on this kernel: `rialto/` and 12 digits of the peer's id.
    pub prefix: String,
    /// Never to be seen by tasks, wherever they lie; the data folder always is among them.
    pub hide: Vec<PathBuf>,
    /// Of tasks with addresses of their own; `None`: all use the machine's.
    pub network: Option<Network>,
    /// What of the machine tasks may have.
    pub provisions: Provisions,
    /// Which users of the machine those of tasks are; `None`: the same.
    pub remap: Option<Remap>,
    /// Until when tasks may run that have a lease.
    pub deadlines: Deadlines,
    /// Where this peer serves etcd's clients; tasks with addresses of their own find it at their machine's.
    pub etcd: Option<SocketAddr>,
    /// The program that is a shim when its first argument is `shim`: `/proc/self/exe`.
    pub shim: PathBuf,
}

/// What of this machine tasks may have beside what is every task's.
#[derive(Clone, Default)]
pub struct Provisions {
    /// As [`rialto_protocol::model::Machine::allows`].
    pub allows: Vec<String>,
    /// By class.
    pub devices: BTreeMap<String, DeviceClass>,
    /// Opens secrets; `None`: there are none here.
    pub secrets: Option<Arc<dyn Unseal>>,
}

/// Opens what is kept sealed.
pub trait Unseal: Send + Sync {
    /// What a secret says, or why that cannot be told.
    fn unseal(&self, name: &str) -> BoxFuture<'_, Result<Vec<u8>, String>>;
}
