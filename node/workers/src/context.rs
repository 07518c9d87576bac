//! What every worker gets from the peer and from the API.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_backups::snapshots::Snapshots;
use rialto_node_driver::handle::Handle;
use rialto_node_executor::Usage;
use rialto_node_proxy::client::Proxy;
use rialto_node_runner::Failure;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::View;
use tokio_util::sync::CancellationToken;

use crate::audit::Audit;
use crate::http::error::Problem;
use crate::http::forward::Peers;
use crate::ports::{Events, Inviter, SecretStore, Voters};
use crate::{forwarding, traffic, usage};

/// The workers' dependencies, and the state that they share with the API's handlers.
#[doc(hidden)]
pub struct Context {
    pub handle: Handle,
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    /// The data directory.
    pub data: PathBuf,
    /// Cancelled when the peer shuts down.
    pub closing: CancellationToken,
    pub events: Arc<dyn Events>,
    pub secrets: Arc<dyn SecretStore>,
    pub inviter: Arc<dyn Inviter>,
    /// Sends requests in this peer's own name.
    pub peers: Arc<dyn Peers>,
    /// This peer's lock group replica, or `None` if it failed to start.
    pub locks: Option<rialto_locks_service::Group>,
    pub voters: Arc<dyn Voters>,
    /// Whether tasks have their own addresses.
    pub has_network: bool,
    pub audit: Arc<Audit>,
    pub forwarding: forwarding::Running,
    pub history: usage::History,
    pub recent_traffic: traffic::Samples,
    pub proxy: Option<Proxy>,
    /// `None` if this machine runs no containers.
    pub snapshots: Option<Snapshots>,
    /// The API owns the context, so this reference is weak.
    pub host: Weak<dyn Host>,
}

/// What only the API can do for a worker.
#[doc(hidden)]
pub trait Host: Send + Sync + 'static {
    /// The start and the end of the operator's TLS certificate, in ms since the Unix epoch.
    fn certificate_validity(&self) -> Option<(u64, u64)>;

    /// The counters of this machine's running tasks.
    fn task_usage(&self) -> BoxFuture<'_, Vec<Usage>>;
}

impl Context {
    /// Fails once the router is dropped.
    pub(crate) fn host(&self) -> Result<Arc<dyn Host>, Failure> {
        self.host.upgrade().ok_or(Failure::Closed)
    }

    /// Reads the brain's current view with [`Handle::read`].
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.handle.read(move |brain, now| read(brain.view(now))).await.ok_or(Failure::Closed)
    }

    /// Reads the brain's current view with [`Handle::watch`].
    pub(crate) async fn watch<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.handle.watch(move |brain, now| read(brain.view(now))).await.ok_or(Failure::Closed)
    }
}

/// Waits until a peer that has just started has had time to fetch the admissions and revocations that it missed.
pub async fn catch_up(handle: &Handle) -> Result<(), Problem> {
    let wait_ms = handle.read(|brain, now| brain.view(now).catch_up_ms()).await;
    tokio::time::sleep(Duration::from_millis(wait_ms.ok_or_else(Problem::going_down)?)).await;
    Ok(())
}
