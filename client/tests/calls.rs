//! Tests of the client against working and failing fake peers.

mod fake;

use std::path::Path;
use std::time::Duration;

use fake::Peer;
use rialto_client::{Client, Dashboard, Endpoint, Error, Naming, RunBody, Wait, new_change};
use rialto_protocol::api::{ErrorCode, LogLine};
use rialto_protocol::model::AppSpec;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn client(sockets: &[&Path]) -> Client {
    Client::new(sockets.iter().map(|path| Endpoint::Socket(path.to_path_buf())).collect(), None)
}

fn body() -> RunBody {
    RunBody { change: new_change().hex(), app: "run-1".into(), spec: AppSpec::default() }
}

#[tokio::test]
async fn responses_are_parsed() {
    let dir = tempfile::tempdir().unwrap();
    let peer = Peer::start(dir.path(), |request, response| match request.path.as_str() {
        "/v1/apps/shop/wait?until=running&timeout_ms=1500" => response.json(json!({ "tasks": [] })),
        "/v1/apps/a%2Fb" => response.refuse(404, "not_found", "app a/b not found"),
        _ => response.refuse(400, "invalid", "what?"),
    });
    let client = client(&[&peer.socket]);
    let response = client.wait("shop", Wait::Running, Duration::from_millis(1500)).await.unwrap();
    assert_eq!((response.members_seen, response.data.tasks.len()), (3, 0));
    let Err(Error::Refused(refusal)) = client.app("a/b").await else { panic!() };
    assert_eq!((refusal.code, refusal.hint.as_deref()), (ErrorCode::NotFound, Some("do otherwise")));
}

#[tokio::test]
async fn requests_fail_over_to_the_next_peer() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let nobody = one.path().join("nobody.sock");
    let breaks = Peer::start(one.path(), |_, response| drop(response));
    let works = Peer::start(two.path(), |_, response| response.json(json!({ "apps": [] })));
    let response = client(&[&nobody, &breaks.socket, &works.socket]).apps().await;
    assert!(response.is_ok(), "{response:?}");
    assert_eq!(breaks.requests().len(), 1);
    let busy_dir = tempfile::tempdir().unwrap();
    let busy = Peer::start(busy_dir.path(), |_, response| response.refuse(429, "busy", "this peer is going down"));
    assert!(client(&[&busy.socket, &works.socket]).apps().await.is_ok());
    client(&[&busy.socket, &works.socket]).invite(Duration::from_secs(1), 1).await.ok();
    assert_eq!(works.requests().len(), 3, "a busy peer has not applied a request that cannot be repeated");
    assert_eq!(client(&[&busy.socket]).apps().await.unwrap_err().code(), Some(ErrorCode::Busy));
}

#[tokio::test]
async fn a_namespace_is_sent_only_to_peers_that_support_it() {
    let peer = |dir: &Path, protocol: u32| {
        Peer::start(dir, move |_, response| response.json(json!({ "protocol": protocol, "apps": [], "tasks": [] })))
    };
    let paths = |peer: &Peer| peer.requests().into_iter().map(|request| request.path).collect::<Vec<_>>();
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (old, new) = (peer(one.path(), 2), peer(two.path(), 3));

    let team = client(&[&new.socket]).with_namespace("team");
    team.apps().await.unwrap();
    team.tasks(Some("shop"), false).await.unwrap();
    assert_eq!(paths(&new), ["/v1/version", "/v1/apps?namespace=team", "/v1/tasks?app=shop&namespace=team"]);

    let error = client(&[&old.socket]).with_namespace("team").apps().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NotSupported));
    client(&[&old.socket, &new.socket]).with_namespace("team").apps().await.unwrap();
    client(&[&old.socket]).with_namespace("default").apps().await.unwrap();
    assert_eq!(paths(&old), ["/v1/version", "/v1/version", "/v1/version", "/v1/apps"]);
}

#[tokio::test]
async fn a_request_that_is_not_idempotent_is_never_sent_twice() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let breaks = Peer::start(one.path(), |_, response| drop(response));
    let works = Peer::start(two.path(), |_, response| response.refuse(404, "not_found", "no such task"));
    let error = client(&[&breaks.socket, &works.socket]).restart("a.b.1").await.unwrap_err();
    assert!(matches!(error, Error::BrokeOff { .. }) && works.requests().is_empty(), "{error:?}");
    // A peer that accepted no connection has not seen the request.
    let error = client(&[&one.path().join("absent.sock"), &works.socket]).restart("a.b.1").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NotFound));
}

#[tokio::test]
async fn unreachable_peers_have_their_own_error() {
    let dir = tempfile::tempdir().unwrap();
    let nobody = dir.path().join("nobody.sock");
    let Err(Error::NoPeer(tried)) = client(&[&nobody, &nobody]).status().await else { panic!() };
    assert_eq!(tried.len(), 2);
    assert_eq!(tried[0].why, "no such file or directory");
    let refused = Client::new(vec!["http://127.0.0.1:1".parse().unwrap()], Some("secret".into()));
    assert!(matches!(refused.status().await, Err(Error::NoPeer(_))));
}

#[tokio::test]
async fn a_stream_is_read_to_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let peer = Peer::start(dir.path(), |_, response| {
        let mut lines = response.lines();
        lines.line(&json!({ "output": { "task": "a.b.1", "stream": "stdout", "at": 7, "data": "aGk=" } }));
        lines.line(&json!({ "failed": { "code": "unreachable", "message": "m2 is down" } }));
        lines.end();
    });
    let mut lines = client(&[&peer.socket]).run(&body()).await.unwrap();
    assert!(matches!(lines.next().await, Ok(Some(LogLine::Output { .. }))));
    assert!(matches!(lines.next().await, Ok(Some(LogLine::Failed(_)))));
    assert_eq!(lines.next().await, Ok(None));
    assert_eq!(peer.requests()[0].path, "/v1/runs?follow=true");
}

#[tokio::test]
async fn an_interrupted_stream_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let peer = Peer::start(dir.path(), |_, response| {
        let mut lines = response.lines();
        lines.line(&json!({ "output": { "task": "a.b.1", "stream": "stdout", "at": 7, "data": "" } }));
    });
    let mut lines = client(&[&peer.socket]).run(&body()).await.unwrap();
    assert!(lines.next().await.is_ok());
    assert!(matches!(lines.next().await, Err(Error::BrokeOff { .. })));
}

#[tokio::test]
async fn malformed_responses_are_errors() {
    for response in [
        "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}",
        "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{",
        "HTTP/1.1 500 X\r\ncontent-length: 4\r\n\r\noops",
        "SSH-2.0-OpenSSH_9.2\r\n",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let peer = Peer::start(dir.path(), move |_, mut out| out.raw(response));
        let error = client(&[&peer.socket]).apps().await.unwrap_err();
        assert!(matches!(error, Error::Unreadable { .. } | Error::BrokeOff { .. }), "{response}: {error:?}");
    }
}

#[tokio::test]
async fn an_archive_is_streamed() {
    let dir = tempfile::tempdir().unwrap();
    let peer = Peer::start(dir.path(), |request, response| {
        let bytes = request.body.len();
        response.json(json!({ "name": "web:1", "digest": "sha256:00", "bytes": bytes, "machines": ["m1"] }));
    });
    let pieces = futures::stream::iter((0..100).map(|_| Ok(bytes::Bytes::from(vec![7; 1000]))));
    let image = client(&[&peer.socket]).import(Naming::As("web:1"), pieces).await.unwrap().data;
    assert_eq!(image.bytes, 100_000);
    assert_eq!(peer.requests()[0].path, "/v1/images?name=web%3A1");
    let broken = futures::stream::iter([Err(std::io::Error::other("the disk is gone"))]);
    let error = client(&[&peer.socket]).import(Naming::As("web"), broken).await.unwrap_err();
    assert_eq!(error, Error::Source("the disk is gone".into()));
}

#[tokio::test]
async fn a_browser_that_the_dashboard_refuses_can_send_the_rest_of_its_body() {
    let dashboard = Dashboard::bind(client(&[]), 0).await.unwrap();
    let address = dashboard.link().split('/').nth(2).unwrap().to_owned();
    tokio::spawn(async move { dashboard.serve().await });
    // The body is larger than the buffers of a connection.
    let body = vec![b' '; 32 << 20];
    let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
    let head = format!("POST /v1/runs HTTP/1.1\r\nhost: {address}\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&body).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
}

#[tokio::test]
async fn a_call_that_the_peer_defers_is_repeated() {
    let (dir, is_first) = (tempfile::tempdir().unwrap(), std::sync::atomic::AtomicBool::new(true));
    let peer = Peer::start(dir.path(), move |_, mut response| {
        if !is_first.swap(false, std::sync::atomic::Ordering::Relaxed) {
            return response.json(json!({ "apps": [] }));
        }
        let body = json!({ "code": "busy", "message": "too fast" }).to_string();
        response.raw(&format!("HTTP/1.1 429 X\r\nretry-after: 1\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
    });
    assert!(client(&[&peer.socket]).apps().await.is_ok());
    assert_eq!(peer.requests().len(), 2);
}
