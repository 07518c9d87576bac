//! The settings of the container executor and the host resources that it offers to tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use rialto_node_network::Network;
use rialto_node_task::cdi::CdiGpus;
use rialto_node_task::devices::DeviceClass;
use rialto_node_task::userns::Remap;

use super::deadlines::Deadlines;

/// The settings of the container executor.
#[derive(Clone)]
pub struct Config {
    /// The data directory. The executor owns `executor/` in it.
    pub data: PathBuf,
    /// The prefix of all task cgroups: a path that ends with `rialto/` and 12 digits of the peer ID. It must be
    /// unique on this kernel.
    pub prefix: String,
    /// Paths that tasks must never see. The data directory is always added.
    pub hide: Vec<PathBuf>,
    /// The network for tasks with their own addresses. With `None`, all tasks use the host network.
    pub network: Option<Network>,
    /// The host resources that tasks may use.
    pub provisions: HostResources,
    /// The user namespace mapping for tasks. With `None`, tasks use the host's UIDs and GIDs.
    pub remap: Option<Remap>,
    /// The lease deadlines of tasks.
    pub deadlines: Deadlines,
    /// The address of this peer's etcd API. Tasks with their own addresses reach that port at their gateway.
    pub etcd: Option<SocketAddr>,
    /// The executable to start for `shim` and `enter`, normally `/proc/self/exe`.
    pub shim: PathBuf,
}

/// Host resources that tasks may use in addition to the defaults.
#[derive(Clone, Default)]
pub struct HostResources {
    /// The host access that this machine allows; see [`rialto_data::model::Machine::allows`].
    pub allows: Vec<String>,
    /// The devices of this machine, by class name.
    pub devices: BTreeMap<String, DeviceClass>,
    /// The GPUs whose device files and driver come from CDI specifications.
    pub gpus: CdiGpus,
    /// Decrypts secrets. With `None`, secrets are unavailable on this machine.
    pub secrets: Option<Arc<dyn Unseal>>,
}

/// Decrypts secrets for tasks.
pub trait Unseal: Send + Sync {
    /// Returns the plaintext of the secret with the stored name `name`, or the reason why it is unavailable.
    fn unseal(&self, name: &str) -> BoxFuture<'_, Result<Vec<u8>, String>>;
}
