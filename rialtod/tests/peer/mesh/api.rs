//! Tests byte streams between peers.

use std::pin::pin;
use std::time::Duration;

use rialto_node::mesh::{MeshEvent, PeerStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::fixture::{API_STREAMS_MAX, Node, TIMEOUT, admit};

async fn incoming(node: &mut Node) -> PeerStream {
    node.until("a byte stream", |event| match event {
        MeshEvent::ApiStream { stream, .. } => Ok(stream),
        other => Err(other),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_streams_echo_their_data() {
    let one = Node::start(1).await;
    let mut two = Node::start(2).await;
    let (_, addresses) = two.entry();
    one.mesh.set_members(vec![(two.peer(), Vec::new())]);
    two.mesh.set_members(vec![one.entry()]);
    let to = two.peer();
    let echo = tokio::spawn(async move {
        loop {
            let stream = incoming(&mut two).await;
            tokio::spawn(async move {
                let (mut reader, mut writer) = tokio::io::split(stream);
                tokio::io::copy(&mut reader, &mut writer).await.unwrap();
                writer.shutdown().await.unwrap();
            });
        }
    });
    let calls: Vec<_> = (0..50u8)
        .map(|number| {
            let (mesh, addresses) = (one.mesh.clone(), addresses.clone());
            tokio::spawn(async move {
                let stream = mesh.open(to, &addresses).await.unwrap();
                let (mut reader, mut writer) = tokio::io::split(stream);
                let sent = vec![number; 300_000];
                let (sending, mut back) = (sent.clone(), Vec::new());
                let send = async {
                    writer.write_all(&sending).await.unwrap();
                    writer.shutdown().await.unwrap();
                };
                let (_, read) = tokio::join!(send, reader.read_to_end(&mut back));
                read.unwrap();
                assert!(back == sent);
            })
        })
        .collect();
    for call in calls {
        call.await.unwrap();
    }
    echo.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn opening_waits_at_the_stream_limit() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await];
    admit(&nodes);
    let to = nodes[1].peer();
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..API_STREAMS_MAX {
        ours.push(nodes[0].mesh.open(to, &[]).await.unwrap());
        theirs.push(incoming(&mut nodes[1]).await);
    }
    let mesh = nodes[0].mesh.clone();
    let mut opening = pin!(mesh.open(to, &[]));
    assert!(timeout(Duration::from_millis(200), &mut opening).await.is_err(), "the stream limit is reached");
    drop((theirs.pop(), ours.pop()));
    let mut again = opening.await.unwrap();
    let mut stream = incoming(&mut nodes[1]).await;
    again.write_all(b"hello").await.unwrap();
    again.flush().await.unwrap();
    let mut received = [0; 5];
    stream.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"hello");
    assert_eq!(nodes[1].mesh.counters().streams_refused, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_streams_fail_when_their_peer_reconnects() {
    let mut nodes = vec![Node::start(1).await, Node::start(2).await];
    admit(&nodes);
    let stream = nodes[0].mesh.open(nodes[1].peer(), &[]).await.unwrap();
    let _unread = incoming(&mut nodes[1]).await;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let reading = tokio::spawn(async move { reader.read(&mut [0]).await });
    let writing = tokio::spawn(async move { writer.write_all(&vec![0; 64 << 20]).await });
    // A connection counts as stale only if it is older than this.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!reading.is_finished() && !writing.is_finished());

    // The same identity dials from a new process, and its old connection was never closed.
    let rebooted = Node::start(2).await;
    rebooted.mesh.set_members(vec![nodes[0].entry()]);
    let _new = rebooted.mesh.open(nodes[0].peer(), &[]).await.unwrap();
    assert!(timeout(TIMEOUT, writing).await.expect("the write ends").unwrap().is_err());
    assert!(!matches!(timeout(TIMEOUT, reading).await.expect("the read ends").unwrap(), Ok(1..)));
}
