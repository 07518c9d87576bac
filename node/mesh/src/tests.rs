//! Tests of what the mesh does between sites, on loopback addresses.

use std::net::IpAddr;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_base::invitation::Secret;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::socket::Lane;
use super::*;

const CLUSTER: ClusterId = ClusterId([9; 16]);
const OPEN: InvitationId = InvitationId([4; 16]);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 77);

struct Node {
    mesh: Mesh,
    events: mpsc::Receiver<MeshEvent>,
    peer: PeerId,
    address: SocketAddr,
    _data: tempfile::TempDir,
}

async fn node(number: u8) -> Node {
    let (identity, data) = (Identity::from_secret([number; 32]), tempfile::tempdir().unwrap());
    let config =
        Config { identity, listen: ([127, 0, 0, 1], 0).into(), cluster: Some(CLUSTER), data: data.path().into() };
    let (mesh, events) = Mesh::start(config).await.unwrap();
    mesh.set_members((1..=3).map(|n| (Identity::from_secret([n; 32]).peer(), Vec::new())).collect());
    Node { peer: mesh.peer(), address: mesh.listening()[0], mesh, events, _data: data }
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(60), future).await.expect("timed out")
}

impl Node {
    async fn link_up(&mut self) {
        while !matches!(soon(self.events.recv()).await, Some(MeshEvent::Link { up: true, .. })) {}
    }

    async fn link(&mut self, other: &mut Node, at: Vec<String>) {
        other.mesh.set_links(vec![(self.peer, Vec::new())]);
        self.mesh.set_links(vec![(other.peer, at)]);
        tokio::join!(self.link_up(), other.link_up());
    }

    /// Makes `other` reachable at its gateway.
    fn tunnel_to(&self, other: &Node) {
        other.mesh.set_remote([(self.peer, None)].into(), Some(GATEWAY));
        self.mesh.set_remote([(other.peer, Some((GATEWAY, other.address.port()).into()))].into(), Some(GATEWAY));
    }
}

#[tokio::test]
async fn a_proof_needs_the_member_at_the_address_and_leaves_no_connection() {
    let (one, two, three) = (node(1).await, node(2).await, node(3).await);
    let closed = TcpListener::bind("127.0.0.78:0").await.unwrap().local_addr().unwrap();
    for elsewhere in [one.address, three.address, closed] {
        assert_eq!(one.mesh.prove(two.peer, elsewhere).await, Proof::Absent, "{elsewhere}");
    }
    assert_eq!(one.mesh.prove(two.peer, two.address).await, Proof::Answered);
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    soon(two.mesh.direct_callers().wait_for(|callers| callers.get(&one.peer) == Some(&loopback))).await.unwrap();
    assert!(three.mesh.direct_callers().borrow().is_empty());
    assert_eq!(one.mesh.counters().handshakes_failed + three.mesh.counters().handshakes_failed, 0);
    assert_eq!(one.mesh.prove_older(two.peer, two.address).await, Proof::Answered);
    while two.mesh.counters().handshakes_failed == 0 {
        assert_eq!(two.mesh.connections(), (0, 0));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn the_gateway_serves_although_other_addresses_are_silent_or_another_members() {
    let (mut one, mut two, three) = (node(1).await, node(2).await, node(3).await);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    one.tunnel_to(&two);
    one.link(&mut two, [silent.local_addr().unwrap(), three.address].map(|at| at.to_string()).into()).await;
    assert!(two.mesh.direct_callers().borrow().is_empty(), "a call through the tunnel proves no open port");
    assert!(one.mesh.shared.address_cache.lock().unwrap().addresses(&two.peer).is_empty());
    assert_eq!((three.mesh.counters().handshakes_failed, three.mesh.connections()), (0, (0, 0)));

    // This is what a stall in the tunnel causes.
    one.mesh.set_links(vec![(two.peer, vec![two.address.to_string()])]);
    one.mesh.shared.stalls.send(two.peer).await.unwrap();
    soon(two.mesh.direct_callers().wait_for(|callers| callers.contains_key(&one.peer))).await.unwrap();
}

#[tokio::test]
async fn api_streams_between_sites_take_a_connection_of_their_own_if_they_can() {
    let (mut one, mut two) = (node(1).await, node(2).await);
    let at = vec![two.address.to_string()];
    one.link(&mut two, at).await;
    two.mesh.set_remote([(one.peer, None)].into(), None);
    soon(two.mesh.open(one.peer, &[])).await.expect("without an address, it takes the main connection");

    one.mesh.set_remote([(two.peer, None)].into(), None);
    let has_bulk = || two.mesh.shared.wires.of(&one.peer).iter().any(|wire| wire.origin.lane == Lane::Bulk);
    while !has_bulk() {
        let (mut stream, sent) = (soon(one.mesh.open(two.peer, &[])).await.unwrap(), vec![7; 300_000]);
        let send = async { stream.write_all(&sent).await.and(stream.shutdown().await).unwrap() };
        let receive = async {
            let mut received = Vec::new();
            // The stream that lost the race is empty.
            while received.is_empty() {
                if let Some(MeshEvent::ApiStream { mut stream, .. }) = two.events.recv().await {
                    let _ = stream.read_to_end(&mut received).await;
                }
            }
            received
        };
        assert!(soon(async { tokio::join!(send, receive) }).await.1 == sent);
    }
}

#[tokio::test]
async fn the_tunnel_gets_its_connections_unread_despite_silent_clients() {
    let one = node(1).await;
    let (mut connections, mut silent) = (one.mesh.tunnel_connections(0xf7), Vec::new());
    for _ in 0..300 {
        silent.push(TcpStream::connect(one.address).await.unwrap());
    }
    TcpStream::connect(one.address).await.unwrap().write_all(b"\xf7packets").await.unwrap();
    let (mut accepted, mut bytes) = (TcpStream::from_std(soon(connections.recv()).await.unwrap()).unwrap(), Vec::new());
    accepted.read_to_end(&mut bytes).await.unwrap();
    assert_eq!(bytes, b"\xf7packets");
}

struct Ledger;

impl Forwarding for Ledger {
    fn may_forward(&self, invitation: InvitationId, _: PeerId) -> BoxFuture<'_, bool> {
        async move { invitation == OPEN }.boxed()
    }

    fn relay_chain(&self, _: PeerId) -> BoxFuture<'_, Result<Vec<Arc<Stored>>, String>> {
        async { Ok(Vec::new()) }.boxed()
    }
}

#[tokio::test]
async fn a_relay_forwards_only_open_invitations_and_never_sees_the_request() {
    let (mut inviter, mut relay, joiner) = (node(1).await, node(2).await, node(8).await);
    let at = vec![relay.address.to_string()];
    inviter.link(&mut relay, at).await;
    inviter.mesh.serve_forwarding(Ledger);
    relay.mesh.serve_forwarding(Ledger);
    let secret = Secret([5; 32]);
    let token = Invitation { cluster: CLUSTER, inviter: inviter.peer, invitation: OPEN, secret, addresses: Vec::new() };
    let refused =
        async |token: Invitation| joiner.mesh.hello_through(&token, relay.address).await.unwrap_err().to_string();
    assert!(refused(Invitation { invitation: InvitationId([0; 16]), ..token.clone() }).await.contains("expired"));
    assert!(refused(Invitation { inviter: joiner.peer, ..token.clone() }).await.contains("no connection"));

    let admit = async {
        loop {
            if let Some(MeshEvent::Hello { from, secret_hash, reply, .. }) = inviter.events.recv().await {
                assert_eq!((from, secret_hash), (joiner.peer, token.secret.hash()));
                return reply.send(Ok(Vec::new())).unwrap();
            }
        }
    };
    soon(async { tokio::join!(joiner.mesh.hello_through(&token, relay.address), admit) }).await.0.unwrap();
    assert_eq!((inviter.mesh.counters().hello_admitted, relay.mesh.counters().hello_admitted), (1, 0));
    assert!(inviter.mesh.shared.wires.of(&joiner.peer).is_empty(), "the joining machine gets no other stream");
}

#[tokio::test]
async fn a_stream_opens_although_the_other_peer_has_given_up_the_connection() {
    let (one, two) = (node(1).await, node(2).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (addresses, target) = ([listener.local_addr().unwrap().to_string()], two.address);
    let ((cut, is_cut), (severed, is_severed)) = (tokio::sync::oneshot::channel(), tokio::sync::oneshot::channel());
    let proxy = tokio::spawn(async move {
        let ((mut near, _), mut far) = (listener.accept().await.unwrap(), TcpStream::connect(target).await.unwrap());
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut near, &mut far) => panic!("the connection ended early"),
            _ = is_cut => drop(far),
        }
        // As after a partition, the near side learns of the loss only when it opens the next stream.
        let _ = timeout(Duration::from_millis(300), tokio::io::copy(&mut near, &mut tokio::io::sink())).await;
        severed.send(()).unwrap();
        let _ = near.read(&mut [0]).await;
        drop(near);
        let ((mut near, _), mut far) = (listener.accept().await.unwrap(), TcpStream::connect(target).await.unwrap());
        let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
    });
    let _first = soon(one.mesh.open(two.peer, &addresses)).await.unwrap();
    cut.send(()).unwrap();
    is_severed.await.unwrap();
    soon(one.mesh.open(two.peer, &addresses)).await.expect("the second connection carries the stream");
    proxy.abort();
}
