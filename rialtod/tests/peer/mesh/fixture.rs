//! Test nodes and helpers that wait for their mesh events.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use rialto_node::identity::Identity;
use rialto_node::mesh::{Config, Mesh, MeshEvent};
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::wire::Message;
use rialto_test_support::poll_async;
use tempfile::TempDir;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::{Instant, timeout_at};

pub const CLUSTER: ClusterId = ClusterId([9; 16]);
/// A timeout that is generous even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// The number of API streams that one peer may open to another.
pub const API_STREAMS_MAX: usize = 1_024;

pub struct Node {
    pub identity: Identity,
    /// Declared before `data`, because shutdown writes the address cache there.
    _end: End,
    pub data: TempDir,
    pub address: SocketAddr,
    pub mesh: Mesh,
    events: mpsc::Receiver<MeshEvent>,
    /// Events received while waiting for a different one.
    received: VecDeque<MeshEvent>,
}

/// Shuts a mesh down when dropped.
struct End(Mesh);

impl Drop for End {
    fn drop(&mut self) {
        if Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
            block_in_place(|| Handle::current().block_on(self.0.shutdown()));
        }
    }
}

impl Node {
    pub async fn start(number: u8) -> Node {
        Self::start_listening(number, ([127, 0, 0, 1], 0).into()).await
    }

    pub async fn start_listening(number: u8, listen: SocketAddr) -> Node {
        let data = tempfile::tempdir().unwrap();
        Self::start_at(Identity::from_secret([number; 32]), data, listen).await
    }

    async fn start_at(identity: Identity, data: TempDir, listen: SocketAddr) -> Node {
        let config =
            Config { identity: identity.clone(), listen, cluster: Some(CLUSTER), data: data.path().to_path_buf() };
        let (mesh, events) = Mesh::start(config).await.unwrap();
        let address = mesh.listening()[0];
        Node { identity, _end: End(mesh.clone()), data, address, mesh, events, received: VecDeque::new() }
    }

    /// Restarts the peer with the same data directory and address.
    pub async fn restart(self) -> Node {
        let address = self.address;
        self.restart_at(address).await
    }

    pub async fn restart_at(self, listen: SocketAddr) -> Node {
        self.mesh.shutdown().await;
        Self::start_at(self.identity, self.data, listen).await
    }

    pub fn peer(&self) -> PeerId {
        self.identity.peer()
    }

    pub fn entry(&self) -> (PeerId, Vec<String>) {
        (self.peer(), vec![self.address.to_string()])
    }

    /// Waits for an event that `wanted` accepts. Other events are kept, in order.
    pub async fn until<T>(&mut self, what: &str, mut wanted: impl FnMut(MeshEvent) -> Result<T, MeshEvent>) -> T {
        let mut others = VecDeque::new();
        while let Some(event) = self.received.pop_front() {
            match wanted(event) {
                Ok(found) => {
                    others.extend(self.received.drain(..));
                    self.received = others;
                    return found;
                }
                Err(event) => others.push_back(event),
            }
        }
        self.received = others;
        let end = Instant::now() + TIMEOUT;
        loop {
            let event = match timeout_at(end, self.events.recv()).await {
                Ok(event) => event.expect("the mesh runs"),
                Err(_) => {
                    panic!("timed out waiting for {what}; received {:?}; {:?}", self.received, self.mesh.counters())
                }
            };
            match wanted(event) {
                Ok(found) => return found,
                Err(event) => self.received.push_back(event),
            }
        }
    }

    pub async fn link(&mut self, with: PeerId, wanted: bool) {
        self.until(&format!("the link with {with} to be {wanted}"), |event| match event {
            MeshEvent::Link { peer, up } if peer == with && up == wanted => Ok(()),
            other => Err(other),
        })
        .await;
    }

    /// Waits for the next message from a peer.
    pub async fn message(&mut self, of: PeerId) -> Message {
        self.until(&format!("a message of {of}"), |event| match event {
            MeshEvent::Message { from, message } if from == of => Ok(message),
            other => Err(other),
        })
        .await
    }

    /// Waits for the next event of any kind.
    pub async fn event(&mut self) -> MeshEvent {
        self.until("any event", Ok).await
    }
}

/// Makes all nodes members and links them with each other.
pub async fn introduce(nodes: &mut [Node]) {
    admit(nodes);
    for node in nodes.iter() {
        node.mesh.set_links(nodes.iter().map(Node::entry).collect());
    }
    all_linked(nodes).await;
}

pub fn admit(nodes: &[Node]) {
    for node in nodes {
        node.mesh.set_members(nodes.iter().map(Node::entry).collect());
    }
}

pub async fn all_linked(nodes: &mut [Node]) {
    let peers: Vec<PeerId> = nodes.iter().map(Node::peer).collect();
    for node in nodes {
        for peer in &peers {
            if *peer != node.peer() {
                node.link(*peer, true).await;
            }
        }
    }
}

/// Polls the counters until the condition holds, because counters emit no events.
pub async fn counted(mesh: &Mesh, what: &str, is_so: impl Fn(&rialto_node::mesh::MeshCounters) -> bool) {
    poll_async(TIMEOUT, tokio::time::sleep, async || {
        let counters = mesh.counters();
        if is_so(&counters) { Ok(()) } else { Err(format!("{what}: {counters:?}")) }
    })
    .await;
}

/// Returns a minimal numbered message.
pub fn beat(life: u64) -> Message {
    Message::Heartbeat { life, clock: Default::default() }
}
