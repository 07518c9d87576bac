//! Tests persistent links and message delivery.

use std::time::{Duration, Instant};

use rialto_node::identity::Identity;
use rialto_node::mesh::{Config, Mesh, MeshError, Packet};
use rialto_protocol::wire::Message;
use rialto_test_support::poll_async;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use super::fixture::{CLUSTER, Node, admit, all_linked, beat, counted, introduce};

async fn exchange_messages_in_order(count: u8) {
    const EACH: u64 = 300;
    let mut nodes = Vec::new();
    for number in 1..=count {
        nodes.push(Node::start(number).await);
    }
    introduce(&mut nodes).await;
    for node in &nodes {
        for number in 0..EACH {
            let packet = Packet::of(&beat(number));
            for other in nodes.iter().filter(|other| other.peer() != node.peer()) {
                assert!(node.mesh.send(other.peer(), packet.clone()));
            }
        }
        assert!(!node.mesh.send(node.peer(), beat(0)), "a peer cannot send to itself");
    }
    let peers: Vec<_> = nodes.iter().map(Node::peer).collect();
    for node in &mut nodes {
        let me = node.peer();
        for peer in peers.iter().filter(|peer| **peer != me) {
            for number in 0..EACH {
                assert_eq!(node.message(*peer).await, beat(number));
            }
        }
    }
    for node in &nodes {
        node.mesh.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_peer_starts_and_stops() {
    exchange_messages_in_order(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_peers_exchange_messages_in_order() {
    exchange_messages_in_order(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_peers_exchange_messages_in_order() {
    exchange_messages_in_order(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_peers_exchange_messages_in_order() {
    exchange_messages_in_order(5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_restarts_is_linked_again_at_once() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await, Node::start(3).await];
    introduce(&mut nodes).await;
    for _ in 0..3 {
        let restarting = nodes.remove(0);
        let gone = restarting.peer();
        let again = restarting.restart().await;
        for node in &mut nodes {
            node.link(gone, false).await;
        }
        let since = Instant::now();
        nodes.push(again);
        admit(&nodes);
        nodes[2].mesh.set_links(nodes.iter().map(Node::entry).collect());
        let others = [nodes[0].peer(), nodes[1].peer()];
        for node in &mut nodes[..2] {
            node.link(gone, true).await;
        }
        for other in others {
            nodes[2].link(other, true).await;
        }
        let took = since.elapsed();
        println!("linked again after {took:?}");
        assert!(took < Duration::from_secs(2), "{took:?}");
        nodes[0].mesh.send(gone, beat(7));
        let from = nodes[0].peer();
        assert_eq!(nodes[2].message(from).await, beat(7));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_peer_finds_the_others_by_its_address_cache() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await];
    introduce(&mut nodes).await;
    // The peer with the lower key dialled, so it has cached the other's address. After the restart it has only that
    // cache.
    let moved = nodes.remove(if nodes[0].peer() < nodes[1].peer() { 0 } else { 1 });
    let dialled = nodes[0].entry();
    let moved = moved.restart_at(([127, 0, 0, 1], 0).into()).await;
    nodes[0].link(moved.peer(), false).await;
    let nameless = vec![(dialled.0, Vec::new())];
    moved.mesh.set_members(nameless.clone());
    moved.mesh.set_links(nameless);
    nodes.push(moved);
    all_linked(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_is_found_although_a_different_peer_responds_first() {
    let (one, two, other) = (Node::start(1).await, Node::start(2).await, Node::start(3).await);
    two.mesh.set_members(vec![one.entry()]);
    let listener = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (wrong, right) = (listener().await, listener().await);
    let addresses = [&wrong, &right].map(|listener| listener.local_addr().unwrap().to_string());
    // The proxy to the right peer starts only after the wrong connection has closed.
    let ways = [(wrong, other.address), (right, two.address)];
    let passing_on = tokio::spawn(async move {
        for (listener, to) in ways {
            let (mut dialled, _) = listener.accept().await.unwrap();
            let _ = copy_bidirectional(&mut dialled, &mut TcpStream::connect(to).await.unwrap()).await;
        }
    });
    one.mesh.open(two.peer(), &addresses).await.unwrap();
    passing_on.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn late_peer_is_redialled_until_it_is_up() {
    let mut early = Node::start(1).await;
    let late = Node::start(2).await;
    let entries = vec![early.entry(), late.entry()];
    late.mesh.shutdown().await;
    early.mesh.set_members(entries.clone());
    early.mesh.set_links(entries.clone());
    counted(&early.mesh, "nothing yet", |counters| counters.sent == 0).await;
    let mut late = late.restart().await;
    late.mesh.set_members(entries.clone());
    // Only one end wants the link, and the other still completes it.
    early.link(late.peer(), true).await;
    early.mesh.send(late.peer(), beat(1));
    assert_eq!(late.message(early.peer()).await, beat(1));
    early.mesh.set_links(Vec::new());
    early.link(late.peer(), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_including_large_ones_need_no_link() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await];
    admit(&nodes);
    let (one, two) = (nodes[0].peer(), nodes[1].peer());
    let large = Message::Pull { after: vec![(one, 1); 20_000], on: false };
    assert!(nodes[0].mesh.send(two, large.clone()));
    assert!(nodes[0].mesh.send(two, beat(2)));
    assert!(nodes[1].mesh.send(one, beat(3)));
    assert_eq!(nodes[1].message(one).await, large);
    assert_eq!(nodes[1].message(one).await, beat(2));
    assert_eq!(nodes[0].message(two).await, beat(3));
    let huge = Message::Pull { after: vec![(one, u64::MAX); 40_000], on: false };
    assert!(!nodes[0].mesh.send(two, huge), "the message exceeds the size limit");
    assert_eq!(nodes[0].mesh.counters().dropped, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn undeliverable_messages_are_dropped_and_counted() {
    let one = Node::start(1).await;
    let gone = Node::start(2).await;
    one.mesh.set_members(vec![gone.entry()]);
    gone.mesh.shutdown().await;
    assert!(!one.mesh.send(Identity::from_secret([7; 32]).peer(), beat(1)), "not a member");
    assert!(one.mesh.send(gone.peer(), beat(2)));
    counted(&one.mesh, "two dropped messages", |counters| counters.dropped == 2).await;
    // A listener that accepts connections and stays silent, so messages queue until the handshake times out.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    one.mesh.set_members(vec![(gone.peer(), vec![silent.local_addr().unwrap().to_string()])]);
    let sent = (0..5_000).filter(|number| one.mesh.send(gone.peer(), beat(*number))).count();
    assert!((1_000..1_100).contains(&sent), "the queue is bounded: {sent}");
    counted(&one.mesh, "all of them dropped", |counters| counters.dropped == 5_002).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_is_disconnected() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await];
    introduce(&mut nodes).await;
    let (one, two) = (nodes[0].peer(), nodes[1].peer());
    nodes[0].mesh.set_members(vec![nodes[0].entry()]);
    nodes[0].mesh.set_links(Vec::new());
    nodes[0].link(two, false).await;
    nodes[1].link(one, false).await;
    assert!(!nodes[0].mesh.send(two, beat(1)));
    // The old connection may still be closing.
    let refused = async {
        loop {
            let refused = nodes[1].mesh.open(one, &[]).await.unwrap_err().to_string();
            if !refused.contains("the connection was lost") {
                break refused;
            }
        }
    };
    let refused = tokio::time::timeout(Duration::from_secs(20), refused).await.expect("a permanent rejection");
    assert!(refused.contains("/rialto/api/1"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_messages_are_flushed_at_shutdown() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await];
    introduce(&mut nodes).await;
    let (one, two) = (nodes[0].peer(), nodes[1].peer());
    // More than one write, but little enough to flush within the shutdown timeout on any machine.
    let goodbye = Message::Pull { after: vec![(one, 1); 500], on: false };
    (0..20).for_each(|_| assert!(nodes[0].mesh.send(two, goodbye.clone())));
    nodes[0].mesh.shutdown().await;
    for _ in 0..20 {
        assert_eq!(nodes[1].message(one).await, goodbye);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn port_in_use_is_an_error() {
    let first = Node::start(1).await;
    let data = tempfile::tempdir().unwrap();
    let config = Config {
        identity: Identity::from_secret([2; 32]),
        listen: first.address,
        cluster: Some(CLUSTER),
        data: data.path().into(),
    };
    assert!(matches!(Mesh::start(config).await, Err(MeshError::Listen(at, _)) if at == first.address));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_listens_on_all_addresses() {
    let all = Node::start_listening(1, ([0, 0, 0, 0], 0).into()).await;
    let other = Node::start(2).await;
    let port = all.address.port();
    assert!(port != 0 && all.mesh.listening().contains(&([127, 0, 0, 1], port).into()), "{:?}", all.mesh.listening());
    let mut nodes = vec![all, other];
    introduce(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connection_closes_and_reopens_for_the_next_message() {
    let mut nodes = [Node::start(1).await, Node::start(2).await];
    admit(&nodes);
    let [one, other] = &mut nodes;
    assert!(one.mesh.send(other.peer(), beat(1)));
    assert_eq!(other.message(one.peer()).await, beat(1));
    assert_eq!(one.mesh.connections().1, 1);
    let is_closed = || [one.mesh.connections(), other.mesh.connections()] == [(0, 0); 2];
    poll_async(Duration::from_secs(15), tokio::time::sleep, async || {
        is_closed().then_some(()).ok_or("it is still open")
    })
    .await;
    assert!(other.mesh.send(one.peer(), beat(2)));
    assert_eq!(one.message(other.peer()).await, beat(2));
}
