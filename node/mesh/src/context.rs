//! The state that all tasks of the mesh share.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::Duration;

use libp2p::Stream;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::access::{AccessControl, StreamKind};
use super::address_cache::AddressCache;
use super::behaviour::OpenRequest;
use super::counters::{Counters, LogLimits, Traffic};
use super::inquiry::InvitationLookup;
use super::liveness::Lifeline;
use super::notice::Sink;
use super::outbox::Outbox;
use super::{MeshNotice, OpenError};

/// Maximum number of addresses tried per peer.
const ADDRESSES_MAX: usize = 16;
/// How long a lock group stream waits to be allowed. After a restart, that takes one round trip to a neighbour.
const LOCKS_WAIT: Duration = Duration::from_secs(1);

/// A command to open a stream to a peer, dialling it first if necessary.
pub(super) struct Open {
    pub peer: PeerId,
    pub addresses: Vec<SocketAddr>,
    pub request: OpenRequest,
}

/// A command to connect to whichever peer listens at an address.
pub(super) struct Identify {
    pub address: SocketAddr,
    pub reply: oneshot::Sender<Result<PeerId, OpenError>>,
}

pub(super) struct Shared {
    pub me: PeerId,
    pub cluster: RwLock<Option<ClusterId>>,
    pub access: Arc<AccessControl>,
    pub directory: Mutex<Directory>,
    pub address_cache: Mutex<AddressCache>,
    /// Notified when the address cache needs to be written.
    pub cache_changed: Notify,
    /// Removed members whose connections must be closed.
    pub expelled: Mutex<Vec<PeerId>>,
    pub expulsion: Notify,
    /// Whether new lock group streams are allowed.
    pub locks_allowed: watch::Sender<bool>,
    pub outboxes: Mutex<HashMap<PeerId, Arc<Outbox>>>,
    /// Set once the brain runs.
    pub invitations: OnceLock<InvitationLookup>,
    pub counters: Counters,
    /// Traffic written to and read from link streams.
    pub outgoing: Traffic,
    pub incoming: Traffic,
    pub log_limits: LogLimits,
    pub events: Sink,
    pub opens: mpsc::Sender<Open>,
    pub identifies: mpsc::Sender<Identify>,
    pub runtime: Handle,
    /// Tracks every task except the swarm's.
    pub tasks: TaskTracker,
    /// Signals those tasks to flush and exit.
    pub stop: CancellationToken,
    /// Signals the swarm's task to close all connections and exit.
    pub halt: CancellationToken,
}

/// The advertised addresses of peers.
#[derive(Default)]
pub(super) struct Directory {
    pub members: HashMap<PeerId, Vec<String>>,
    pub links: HashMap<PeerId, Vec<String>>,
}

impl Shared {
    /// Returns a peer's candidate addresses: the given and advertised ones, then the cached ones.
    pub(super) fn addresses(&self, peer: &PeerId, given: &[String]) -> Vec<SocketAddr> {
        let directory = self.directory.lock().expect("the lock is not poisoned");
        let advertised = [&directory.links, &directory.members].into_iter().filter_map(|all| all.get(peer)).flatten();
        let mut addresses: Vec<SocketAddr> = Vec::new();
        let mut add = |address: SocketAddr| {
            let is_real = !address.ip().is_unspecified() && address.port() != 0;
            if is_real && addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
                addresses.push(address);
            }
        };
        given.iter().chain(advertised).filter_map(|text| text.parse().ok()).for_each(&mut add);
        let address_cache = self.address_cache.lock().expect("the lock is not poisoned");
        address_cache.addresses(peer).iter().copied().for_each(&mut add);
        addresses
    }

    /// Opens a stream, connecting first if necessary.
    pub(super) async fn open(
        &self,
        peer: PeerId,
        kind: StreamKind,
        given: &[String],
    ) -> Result<(Stream, Lifeline), OpenError> {
        let (reply, answer) = oneshot::channel();
        let addresses = self.addresses(&peer, given);
        let open = Open { peer, addresses, request: OpenRequest { kind, reply } };
        self.opens.send(open).await.map_err(|_| OpenError::Stopped)?;
        // Dialling and negotiation have their own timeouts. The reply is dropped if the connection closes meanwhile.
        answer.await.unwrap_or_else(|_| Err(OpenError::Unreachable("the connection was lost".into())))
    }

    /// Connects to an address, and returns the authenticated key of the peer there.
    pub(super) async fn identify(&self, address: SocketAddr) -> Result<PeerId, OpenError> {
        let (reply, answer) = oneshot::channel();
        self.identifies.send(Identify { address, reply }).await.map_err(|_| OpenError::Stopped)?;
        answer.await.unwrap_or(Err(OpenError::Stopped))
    }

    /// Whether lock group streams are allowed now or shortly.
    pub(super) async fn may_use_locks(&self) -> bool {
        let mut allowed = self.locks_allowed.subscribe();
        timeout(LOCKS_WAIT, allowed.wait_for(|allowed| *allowed)).await.is_ok()
    }

    /// Sends an event to the driver, waiting while its queue is full.
    pub(super) async fn emit(&self, notice: impl Into<MeshNotice>) {
        self.events.send(notice.into()).await;
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(task, &self.runtime);
    }
}
