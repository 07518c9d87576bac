//! Access control for mesh streams. Any peer may open `hello`; all other protocols are for members only.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, RwLock};

use libp2p::StreamProtocol;
use rialto_data::base::ids::PeerId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of streams per connection. Yamux closes a connection that exceeds it, so the per-protocol limits of
/// both directions sum to less.
pub(super) const STREAMS_MAX: usize = 3_584;

/// The streams per peer that are kept for the connections that a non-voter forwards to the lock group. The daemon checks
/// at compile time that this is the lock service's own limit.
pub const FORWARDED_LOCK_STREAMS_MAX: usize = 576;

/// A permit that counts one open stream until it is dropped.
pub(super) type StreamPermit = OwnedSemaphorePermit;

/// A stream protocol. Its name includes a version, so incompatible peers fail during stream negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    Hello,
    Link,
    Api,
    Locks,
    Forward,
}

impl StreamKind {
    pub(super) const ALL: [StreamKind; 5] =
        [StreamKind::Hello, StreamKind::Link, StreamKind::Api, StreamKind::Locks, StreamKind::Forward];

    pub(super) const fn name(self) -> &'static str {
        match self {
            StreamKind::Hello => "/rialto/hello/1",
            StreamKind::Link => "/rialto/link/1",
            StreamKind::Api => "/rialto/api/1",
            StreamKind::Locks => "/rialto/locks/1",
            StreamKind::Forward => "/rialto/forward/1",
        }
    }

    pub(super) fn protocol(self) -> StreamProtocol {
        StreamProtocol::new(self.name())
    }

    pub(super) fn of(protocol: &StreamProtocol) -> Option<StreamKind> {
        StreamKind::ALL.into_iter().find(|kind| kind.name() == protocol.as_ref())
    }

    /// Returns the maximum number of open streams: in total for `hello`, and per peer otherwise. A peer needs one link
    /// stream, or two while it switches connections.
    const fn limit(self) -> usize {
        match self {
            StreamKind::Hello | StreamKind::Forward => 8,
            StreamKind::Link => 4,
            // The streams of all namespaces, plus room for the peer's own requests.
            StreamKind::Api => 3 * 320 + 64,
            // The connections that a non-voter forwards, plus room for Raft and for the leases of tasks.
            StreamKind::Locks => FORWARDED_LOCK_STREAMS_MAX + 64,
        }
    }

    pub(super) fn semaphore(self) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(self.limit()))
    }
}

/// The allow list and the state of every connected peer.
pub(super) struct AccessControl {
    members: Arc<RwLock<HashSet<PeerId>>>,
    peer_states: Mutex<HashMap<PeerId, Arc<PeerAccess>>>,
    hellos: Arc<Semaphore>,
}

impl Default for AccessControl {
    fn default() -> Self {
        Self { members: Arc::default(), peer_states: Mutex::default(), hellos: StreamKind::Hello.semaphore() }
    }
}

/// One peer's permissions and open streams.
pub(super) struct PeerAccess {
    peer: PeerId,
    /// The shared allow list. A connection in progress may hold an entry that has since been dropped from the map, and
    /// it must still see its own admission.
    members: Arc<RwLock<HashSet<PeerId>>>,
    /// Whether the peer has opened a `hello` stream.
    greeted: AtomicBool,
    connections: AtomicU32,
    /// The per-protocol limits for inbound and outbound streams.
    inbound: [Arc<Semaphore>; StreamKind::ALL.len()],
    outbound: [Arc<Semaphore>; StreamKind::ALL.len()],
}

impl AccessControl {
    pub(super) fn peer_access(&self, peer: &PeerId) -> Arc<PeerAccess> {
        let mut peer_states = self.peer_states.lock().expect("the lock is not poisoned");
        let fresh = || {
            let mut inbound = StreamKind::ALL.map(StreamKind::semaphore);
            inbound[StreamKind::Hello as usize] = self.hellos.clone();
            Arc::new(PeerAccess {
                peer: *peer,
                members: self.members.clone(),
                greeted: AtomicBool::new(false),
                connections: AtomicU32::new(0),
                inbound,
                outbound: StreamKind::ALL.map(StreamKind::semaphore),
            })
        };
        peer_states.entry(*peer).or_insert_with(fresh).clone()
    }

    pub(super) fn is_member(&self, peer: &PeerId) -> bool {
        self.members.read().expect("the lock is not poisoned").contains(peer)
    }

    pub(super) fn is_connected(&self, peer: &PeerId) -> bool {
        let peer_states = self.peer_states.lock().expect("the lock is not poisoned");
        peer_states.get(peer).is_some_and(|peer_access| peer_access.connections.load(Relaxed) > 0)
    }

    pub(super) fn reaches_member(&self) -> bool {
        let members: Vec<PeerId> = self.members.read().expect("the lock is not poisoned").iter().copied().collect();
        members.iter().any(|member| self.is_connected(member))
    }

    /// Returns the number of connections and of connected peers.
    pub(super) fn connections(&self) -> (usize, usize) {
        let peer_states = self.peer_states.lock().expect("the lock is not poisoned");
        let each = peer_states.values().map(|peer_access| peer_access.connections.load(Relaxed) as usize);
        each.filter(|count| *count > 0).fold((0, 0), |(connections, peers), count| (connections + count, peers + 1))
    }

    /// Returns those of `peers` that are not on the allow list.
    pub(super) fn unknown(&self, peers: &HashSet<PeerId>) -> Vec<PeerId> {
        peers.difference(&self.members.read().expect("the lock is not poisoned")).copied().collect()
    }

    /// Replaces the allow list and returns the peers that were removed from it.
    pub(super) fn admit_only(&self, members: HashSet<PeerId>) -> Vec<PeerId> {
        let expelled: Vec<PeerId> = {
            let mut admitted = self.members.write().expect("the lock is not poisoned");
            let expelled = admitted.difference(&members).copied().collect();
            *admitted = members;
            expelled
        };
        let mut peer_states = self.peer_states.lock().expect("the lock is not poisoned");
        for peer in &expelled {
            // Connected peers are dropped when they disconnect.
            if let Entry::Occupied(entry) = peer_states.entry(*peer)
                && entry.get().connections.load(Relaxed) == 0
            {
                entry.remove();
            }
        }
        expelled
    }

    pub(super) fn connected(&self, peer: &PeerId) {
        self.peer_access(peer).connections.fetch_add(1, Relaxed);
    }

    /// Records a closed connection. The peer's state is dropped with its last connection.
    pub(super) fn disconnected(&self, peer: &PeerId) {
        let mut peer_states = self.peer_states.lock().expect("the lock is not poisoned");
        if let Some(peer_access) = peer_states.get(peer)
            && peer_access.connections.fetch_sub(1, Relaxed) == 1
        {
            peer_states.remove(peer);
        }
    }
}

impl PeerAccess {
    pub(super) fn is_member(&self) -> bool {
        self.members.read().expect("the lock is not poisoned").contains(&self.peer)
    }

    pub(super) fn has_greeted(&self) -> bool {
        self.greeted.load(Relaxed)
    }

    /// Returns the protocols that this peer may open now. It is evaluated per stream, so an admission also applies to
    /// existing connections.
    pub(super) fn offers(&self) -> [Option<StreamProtocol>; StreamKind::ALL.len()] {
        let is_member = self.is_member();
        StreamKind::ALL.map(|kind| (kind == StreamKind::Hello || is_member).then(|| kind.protocol()))
    }

    /// Admits an inbound stream, if it is permitted and within the limit.
    pub(super) fn enter(&self, kind: StreamKind) -> Option<StreamPermit> {
        if kind == StreamKind::Hello {
            self.greeted.store(true, Relaxed);
        } else if !self.is_member() {
            return None;
        }
        self.inbound[kind as usize].clone().try_acquire_owned().ok()
    }

    /// Waits until another outbound stream fits within the remote peer's limit.
    pub(super) async fn leave(&self, kind: StreamKind) -> StreamPermit {
        self.outbound[kind as usize].clone().acquire_owned().await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hello_is_open_to_non_members() {
        let access = AccessControl::default();
        let (member, stranger) = (PeerId([1; 32]), PeerId([2; 32]));
        assert!(access.admit_only(HashSet::from([member])).is_empty());
        assert_eq!(access.peer_access(&member).offers().into_iter().flatten().count(), StreamKind::ALL.len());
        let peer_access = access.peer_access(&stranger);
        assert_eq!(peer_access.offers().into_iter().flatten().collect::<Vec<_>>(), [StreamKind::Hello.protocol()]);
        assert!(peer_access.enter(StreamKind::Api).is_none() && !peer_access.has_greeted());
        assert!(peer_access.enter(StreamKind::Hello).is_some() && peer_access.has_greeted());
        access.connected(&stranger);
        assert!(access.admit_only(HashSet::from([stranger])).contains(&member));
        assert!(peer_access.enter(StreamKind::Link).is_some(), "an admission applies immediately");
    }

    #[test]
    fn connection_in_progress_sees_its_own_admission() {
        let access = AccessControl::default();
        let (early, late) = (PeerId([1; 32]), PeerId([2; 32]));
        let peer_access = access.peer_access(&late);
        access.admit_only(HashSet::from([early]));
        // An old connection ends, and the new one is established.
        access.connected(&late);
        access.disconnected(&late);
        access.connected(&late);
        access.admit_only(HashSet::from([early, late]));
        assert!(peer_access.enter(StreamKind::Link).is_some());
        assert!(peer_access.offers().iter().all(Option::is_some));
    }

    #[test]
    fn streams_are_limited_per_protocol() {
        let access = AccessControl::default();
        access.admit_only(HashSet::from([PeerId([1; 32])]));
        let peer_access = access.peer_access(&PeerId([1; 32]));
        let mut inside: Vec<_> =
            (0..StreamKind::Api.limit()).map(|_| peer_access.enter(StreamKind::Api).unwrap()).collect();
        assert!(peer_access.enter(StreamKind::Api).is_none());
        inside.pop();
        assert!(peer_access.enter(StreamKind::Api).is_some());
        let hellos: Vec<_> =
            (0..20u8).filter_map(|n| access.peer_access(&PeerId([n; 32])).enter(StreamKind::Hello)).collect();
        assert_eq!(hellos.len(), 8, "the hello limit is shared by all peers");
        let both_ways = 2 * StreamKind::ALL.into_iter().map(StreamKind::limit).sum::<usize>();
        assert!(both_ways < STREAMS_MAX, "{both_ways} streams would end a connection");
    }
}
