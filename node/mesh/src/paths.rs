//! What the mesh offers for clusters that span sites: proofs of addresses, direct callers, and the tunnel's paths.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rialto_data::base::ids::PeerId;
use rialto_data::model::Subnet;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::Instant;

use super::context::Shared;
use super::dial::{self, Failure};
use super::handshake::{Preamble, Purpose};
use super::socket::{Lane, Wire};
use super::{Mesh, listener};

/// A proof waits this long for TCP's handshake, which a busy host does not delay. It allows for one retransmission.
const PROOF_CONNECT_MAX: Duration = Duration::from_millis(1_500);
/// An older connection proves nothing, because the machine may have moved since.
const PROOF_AGE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of connections that wait for the tunnel, and of notices of paths that wait for a dial.
const QUEUE_MAX: usize = 64;

/// The result of [`Mesh::prove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The member completed an authenticated handshake at the address.
    Answered,
    /// Nothing accepted a connection within 1.5 s, or something other than the member responded.
    Absent,
    /// Something accepted the connection and stayed silent, as a frozen or overloaded member does. Try again.
    Unsure,
}

/// The mesh's state for other sites. It stays empty on a LAN, except for the callers.
pub(super) struct Paths {
    remote: Mutex<HashMap<PeerId, Option<SocketAddr>>>,
    gateway: watch::Sender<Option<Ipv4Addr>>,
    callers: watch::Sender<BTreeMap<PeerId, IpAddr>>,
    unadvertised: watch::Sender<BTreeMap<PeerId, SocketAddr>>,
    came_up: broadcast::Sender<PeerId>,
    tunnel: Mutex<Option<(u8, mpsc::Sender<TcpStream>)>>,
}

impl Paths {
    pub(super) fn new() -> Self {
        let (gateway, callers) = (watch::Sender::default(), watch::Sender::default());
        let came_up = broadcast::Sender::new(QUEUE_MAX);
        Self {
            remote: Mutex::default(),
            gateway,
            callers,
            unadvertised: watch::Sender::default(),
            came_up,
            tunnel: Mutex::default(),
        }
    }

    pub(super) fn is_remote(&self, peer: &PeerId) -> bool {
        self.remote.lock().expect("the lock is not poisoned").contains_key(peer)
    }

    pub(super) fn gateway(&self, peer: &PeerId) -> Option<SocketAddr> {
        *self.remote.lock().expect("the lock is not poisoned").get(peer)?
    }

    /// Whether the task network routes a gateway yet. Until then, a dial would follow the default route. No packet is sent.
    pub(super) fn has_route(&self, gateway: SocketAddr) -> bool {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
        match (
            socket.and_then(|socket| socket.connect(gateway).and_then(|()| socket.local_addr())),
            *self.gateway.borrow(),
        ) {
            (Ok(SocketAddr::V4(source)), Some(own)) => Subnet::of(*source.ip()) == Subnet::of(own),
            _ => false,
        }
    }

    pub(super) fn came_up(&self) -> broadcast::Receiver<PeerId> {
        self.came_up.subscribe()
    }

    pub(super) fn tunnel_for(&self, first_byte: u8) -> Option<mpsc::Sender<TcpStream>> {
        let tunnel = self.tunnel.lock().expect("the lock is not poisoned");
        tunnel.as_ref().filter(|(first, _)| *first == first_byte).map(|(_, connections)| connections.clone())
    }

    /// Notes a direct connection to a member, with its address unless the member advertises that.
    pub(super) fn dialled(&self, member: PeerId, at: Option<SocketAddr>) {
        self.unadvertised.send_if_modified(|all| match at {
            Some(address) => all.insert(member, address) != at,
            None => all.remove(&member).is_some(),
        });
    }

    pub(super) fn called(&self, member: PeerId, from: IpAddr) {
        self.callers.send_if_modified(|callers| callers.insert(member, from) != Some(from));
    }
}

/// Updates the callers after a change of the members. A joining machine calls before it is a member.
pub(super) fn members_changed(shared: &Shared, added: &[PeerId], expelled: &[PeerId]) {
    for peer in added {
        let is_call = |wire: &&Arc<Wire>| !wire.origin.is_dialled && !wire.origin.is_tunnelled;
        shared.wires.of(peer).iter().filter(is_call).for_each(|wire| shared.paths.called(*peer, wire.remote.ip()));
    }
    for peer in expelled {
        shared.paths.callers.send_if_modified(|callers| callers.remove(peer).is_some());
        shared.paths.dialled(*peer, None);
    }
}

/// Listens at the gateway address too, for a mesh that listens at one other address.
pub(super) async fn serve_gateway(shared: Arc<Shared>) {
    let mut gateways = shared.paths.gateway.subscribe();
    loop {
        let address = gateways.borrow_and_update().map(|ip| SocketAddr::from((ip, shared.listen.port())));
        let serve = async {
            if let Some(address) = address {
                match listener::bind(address, true, shared.mtu) {
                    Ok(bound) => listener::serve(shared.clone(), bound).await,
                    Err(error) => tracing::warn!(%address, %error, "cannot listen for peers that use the tunnel"),
                }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = serve => {}
            _ = gateways.changed() => {}
        }
    }
}

impl Mesh {
    /// Finds out whether a member of protocol 4 answers at exactly this address. It returns at once if a live connection,
    /// such as the one of the join, has just been dialled there. Otherwise it uses a connection of its own, which
    /// disturbs no other, and which the member lists in [`Mesh::direct_callers`].
    #[doc(hidden)]
    pub async fn prove(&self, peer: PeerId, address: SocketAddr) -> Proof {
        self.prove_with(peer, address, Some(Preamble { purpose: Purpose::Proof, is_tunnelled: false, to: peer })).await
    }

    /// Like [`Mesh::prove`], for a member of any version. Whoever listens at the address logs a failed handshake.
    #[doc(hidden)]
    pub async fn prove_older(&self, peer: PeerId, address: SocketAddr) -> Proof {
        // The connection ends before it negotiates yamux, so the member does not take it for a replacement.
        self.prove_with(peer, address, None).await
    }

    async fn prove_with(&self, peer: PeerId, address: SocketAddr, preamble: Option<Preamble>) -> Proof {
        let shows =
            |wire: &Arc<Wire>| wire.origin.is_dialled && wire.remote == address && wire.since.elapsed() < PROOF_AGE_MAX;
        if self.shared.wires.of(&peer).iter().any(shows) {
            return Proof::Answered;
        }
        match dial::attempt(&self.shared, address, preamble, Instant::now() + PROOF_CONNECT_MAX).await {
            Ok(connection) if connection.peer == peer => Proof::Answered,
            Err(Failure::Handshake(error)) if error.kind() == io::ErrorKind::TimedOut => Proof::Unsure,
            _ => Proof::Absent,
        }
    }

    /// Watches the members that have dialled this peer's port since its start, each with the source address of its
    /// latest connection. Connections through the tunnel or through a relay do not count. A machine that dialled in
    /// order to join appears once it is a member.
    #[doc(hidden)]
    pub fn direct_callers(&self) -> watch::Receiver<BTreeMap<PeerId, IpAddr>> {
        self.shared.paths.callers.subscribe()
    }

    /// Watches the members that this peer has last dialled at an address that they do not advertise, such as the new
    /// address behind a dynamic DNS name.
    #[doc(hidden)]
    pub fn unadvertised_addresses(&self) -> watch::Receiver<BTreeMap<PeerId, SocketAddr>> {
        self.shared.paths.unadvertised.subscribe()
    }

    /// Removes the addresses at which the mesh already looks for a member.
    #[doc(hidden)]
    pub fn remove_known(&self, addresses: &mut Vec<SocketAddr>) {
        let members: Vec<PeerId> =
            self.shared.directory.lock().expect("the lock is not poisoned").members.keys().copied().collect();
        let known: HashSet<SocketAddr> = members.iter().flat_map(|peer| self.shared.addresses(peer, &[])).collect();
        addresses.retain(|address| !known.contains(address));
    }

    /// Returns the accepted connections that begin with `first_byte`, that of the tunnel's preamble. They are
    /// non-blocking, unauthenticated and unread. A connection is closed if the receiver is full or dropped. Each call
    /// replaces the previous receiver.
    #[doc(hidden)]
    pub fn tunnel_connections(&self, first_byte: u8) -> mpsc::Receiver<TcpStream> {
        let (connections, receiver) = mpsc::channel(QUEUE_MAX);
        *self.shared.paths.tunnel.lock().expect("the lock is not poisoned") = Some((first_byte, connections));
        receiver
    }

    /// Replaces the members whose traffic with this machine is encrypted, each with its mesh port at its gateway address
    /// if it has a task network. `gateway` is this machine's. These addresses lead through the tunnel, and are never cached.
    #[doc(hidden)]
    pub fn set_remote(&self, members: HashMap<PeerId, Option<SocketAddr>>, gateway: Option<Ipv4Addr>) {
        let paths = &self.shared.paths;
        let gateway = gateway.filter(|_| !members.is_empty());
        paths.gateway.send_if_modified(|known| std::mem::replace(known, gateway) != gateway);
        let is_new = |(peer, address): &(&PeerId, &Option<SocketAddr>)| paths.gateway(peer) != **address;
        let new: Vec<PeerId> = members.iter().filter(is_new).map(|(peer, _)| *peer).collect();
        *paths.remote.lock().expect("the lock is not poisoned") = members;
        self.path_came_up(&new);
    }

    /// Redials these members at once, if a link or a message is waiting for them. Call it when the tunnel's path to
    /// them has come up or moved.
    #[doc(hidden)]
    pub fn path_came_up(&self, peers: &[PeerId]) {
        for peer in peers {
            // A stalled direct connection probably began at an address that a router has lost.
            let is_lost =
                |wire: &Arc<Wire>| wire.is_stalled() && !wire.origin.is_tunnelled && wire.origin.lane == Lane::Main;
            if self.shared.wires.of(peer).iter().any(is_lost) {
                let _ = self.shared.stalls.try_send(*peer);
            }
            let _ = self.shared.paths.came_up.send(*peer);
            if let Some(outbox) = self.outbox(peer) {
                outbox.hurry();
            }
        }
    }
}
