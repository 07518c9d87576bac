//! Tasks that start, stop, crash and die, and the end of the proxy itself.

use socket2::{SockFilter, SockRef};

use super::*;

/// Makes a socket ignore all packets, as a dead machine does.
fn kill(socket: &impl std::os::fd::AsFd) {
    let drop_all = SockFilter::new((nix::libc::BPF_RET | nix::libc::BPF_K) as u16, 0, 0, 0);
    SockRef::from(socket).attach_filter(&[drop_all]).unwrap();
}

/// A route that uses `spare` only when `first` fails.
fn preferring(first: SocketAddr, spare: SocketAddr) -> Route {
    let backends =
        vec![Backend { timeout_ms: 100, ..Backend::new(first) }, Backend { weight: 0, ..Backend::new(spare) }];
    Route { backends, ..route("a.test", &[]) }
}

/// Leaves one idle connection to the task in the pool.
async fn warm(front: &Front, task: &Manual) -> (Peer, Peer) {
    let mut client = front.send(get("a.test")).await;
    let (mut peer, _) = task.request().await;
    peer.write(OK).await;
    assert_eq!(client.read().await.body, "ok");
    (client, peer)
}

#[tokio::test(flavor = "local")]
async fn a_request_that_no_task_received_goes_to_another_with_its_body() {
    let (_closed, refusing) = bind();
    let dead = Manual::new();
    kill(&dead.0);
    for first in [refusing, dead.1] {
        let front = Front::new([preferring(first, echo("spare"))]);
        let body = "x".repeat(200_000);
        assert!(front.ask(post(&body)).await.body.ends_with(&body));
    }
}

#[tokio::test(flavor = "local")]
async fn only_an_idempotent_request_is_repeated_after_a_task_received_it() {
    for answer in ["", "garbage\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n"] {
        let crashing = listen(move |mut peer| async move {
            peer.read().await;
            peer.write(answer).await;
        });
        let front = Front::new([preferring(crashing, echo("spare"))]);
        assert_eq!(front.ask(get("a.test")).await.backend(), "spare");
        assert!(front.ask(post("body").replace("POST", "PUT")).await.body.ends_with("\n\nbody"));
        if !answer.starts_with("HTTP") {
            assert_eq!(front.ask(post("body")).await.status(), 502);
        }
        front.set([Route { service: "alone".into(), ..route("a.test", &[crashing]) }]);
        assert_eq!(front.ask(get("a.test")).await.status(), 502);
        assert_eq!(front.service("alone").revisions[""].errors, 3);
    }
}

#[tokio::test(flavor = "local")]
async fn an_idle_connection_that_the_task_closes_fails_no_request() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let (mut client, mut peer) = warm(&front, &task).await;
    for request in [post("body"), get("a.test"), post("body")] {
        // Another test's child may have inherited the descriptor, and a close alone would then send nothing.
        peer.0.shutdown().await.unwrap();
        drop(peer);
        client.write(&request).await;
        let received;
        (peer, received) = task.request().await;
        assert!(request.ends_with(&received.body) && request.starts_with(&received.head[..4]));
        peer.write(OK).await;
        assert_eq!(client.read().await.status(), 200);
    }
}

#[tokio::test(flavor = "local")]
async fn only_a_close_before_the_request_proves_that_it_was_missed() {
    for is_received in [false, true] {
        let task = Manual::new();
        let mut link = super::super::link::Link::connect(task.1, None, false).await.unwrap();
        let mut peer = Some(task.accept().await).filter(|_| is_received);
        link.write_all(post("body").as_bytes()).await.unwrap();
        if let Some(mut peer) = peer.take() {
            peer.read().await;
        }
        assert_eq!(soon(link.read(&mut [0])).await.unwrap(), 0);
        assert_eq!(link.missed_request(), !is_received);
    }
}

#[tokio::test(flavor = "local")]
async fn a_get_survives_the_death_of_its_machine_and_a_post_is_not_repeated() {
    for (request, is_received, status) in
        [(get("a.test"), false, 200), (get("a.test"), true, 200), (post("x"), true, 502)]
    {
        let task = Manual::new();
        let front = Front::new([preferring(task.1, echo("spare"))]);
        let (mut client, peer) = if is_received {
            let client = front.send(&request).await;
            let (peer, _) = task.request().await;
            peer.0.get_ref().set_quickack(true).unwrap();
            (client, peer)
        } else {
            warm(&front, &task).await
        };
        kill(&task.0);
        kill(peer.0.get_ref());
        if !is_received {
            client.write(&request).await;
        }
        assert_eq!(client.read().await.status(), status);
        assert_eq!(front.ask(post("x")).await.backend(), "spare");
    }
}

#[tokio::test(flavor = "local")]
async fn streams_end_when_their_machine_has_died() {
    let task = Manual::new();
    let front = Front::new([preferring(task.1, echo("spare"))]);
    let mut streams = Vec::new();
    for status in ["200 OK", "101 Switching Protocols"] {
        let mut client = front.send(get_with("a.test", "Connection: upgrade\r\nUpgrade: websocket\r\n")).await;
        let (mut peer, _) = task.request().await;
        peer.write(format!("HTTP/1.1 {status}\r\n\r\n")).await;
        client.read().await;
        kill(peer.0.get_ref());
        streams.push((client, peer));
    }
    front.set([]);
    for (client, _) in &mut streams {
        assert_eq!(client.rest().await, "");
    }
}

#[tokio::test(flavor = "local")]
async fn a_task_that_is_slow_to_read_and_to_answer_is_not_dead() {
    let task = Manual::new();
    let front = Front::new([Route {
        backends: vec![Backend { timeout_ms: 60, ..Backend::new(task.1) }],
        ..route("a.test", &[])
    }]);
    let body = "x".repeat(8 << 20);
    let serve = async {
        let mut peer = task.accept().await;
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        assert_eq!(peer.read().await.body.len(), body.len());
        peer.write(OK).await;
    };
    assert_eq!(tokio::join!(front.ask(post(&body)), serve).0.status(), 200);
}

#[tokio::test(flavor = "local")]
async fn a_request_is_held_until_a_task_listens() {
    let limits = Limits { refusal: Duration::ZERO, ..Limits::default() };
    let front = Front::with_limits([route("a.test", &[])], limits);
    assert_eq!(front.ask(get("a.test")).await.status(), 503);
    assert!(front.calls.needs.lock().unwrap().is_empty(), "a stopped service must not wake");

    front.set([Route { hold: true, ..route("a.test", &[]) }]);
    let mut clients = [front.send(post("1")).await, front.send(post("1")).await, front.send(post("1")).await];
    until(|| front.service("a.test").held == 3).await;
    assert_eq!((front.calls.needs.lock().unwrap()[0].as_str(), front.service("a.test").idle_ms), ("a.test", Some(0)));
    let (socket, address) = bind();
    front.set([route("a.test", &[address])]);
    tokio::time::sleep(Duration::from_millis(50)).await;
    let task = Manual(socket.listen(8).unwrap(), address);
    for _ in &clients {
        // The proxy opens no connection without a request.
        let (mut peer, request) = task.request().await;
        assert_eq!(request.body, "1");
        peer.write(OK.replace("OK", "OK\r\nConnection: close")).await;
    }
    for client in &mut clients {
        assert_eq!(client.read().await.status(), 200);
    }
    assert!(front.service("a.test").busy_ms >= 150);
}

#[tokio::test(flavor = "local")]
async fn a_hold_ends_with_its_time_or_its_route() {
    let (_closed, refusing) = bind();
    let asleep = Route { hold: true, ..route("a.test", &[]) };
    let short = Duration::from_millis(50);
    let front = Front::with_limits([asleep.clone()], Limits { hold: short, ..Limits::default() });
    assert_eq!(front.ask(get("a.test")).await.status(), 503);

    let front =
        Front::with_limits([asleep, route("b.test", &[refusing])], Limits { refusal: short, ..Limits::default() });
    assert_eq!(front.ask(get("b.test")).await.status(), 502);
    let mut client = front.send(get("a.test")).await;
    until(|| front.service("a.test").held == 1).await;
    front.set([Route { namespace: "other".into(), ..route("a.test", &[echo("other")]) }]);
    assert_eq!(client.read().await.status(), 503);
}

#[tokio::test(flavor = "local")]
async fn a_removed_task_finishes_its_requests_and_loses_its_connections() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let mut client = front.send(get("a.test")).await;
    let (mut busy, _) = task.request().await;
    let (_, mut idle) = warm(&front, &task).await;
    front.set([route("a.test", &[echo("new")])]);
    assert_eq!(front.ask(get("a.test")).await.backend(), "new");
    assert_eq!(idle.rest().await, "");
    busy.write(OK).await;
    assert_eq!(client.read().await.body, "ok");
    assert_eq!(busy.rest().await, "");
}

#[tokio::test(flavor = "local")]
async fn a_drain_closes_connections_without_failing_a_request() {
    let task = Manual::new();
    let limits = Limits { closing: Duration::from_secs(60), ..Limits::default() };
    let front = Front::with_limits([route("a.test", &[echo("app")]), route("b.test", &[task.1])], limits);
    let mut http1 = front.send(get("a.test")).await;
    assert_eq!(http1.read().await.header("connection"), None);
    let mut http2 = front.h2().await;
    let (response, _) = http2.send_request(Request::get("http://b.test/").body(()).unwrap(), true).unwrap();
    let (mut peer, _) = task.request().await;

    front.proxy.drain();
    until(|| futures::FutureExt::now_or_never(http2.clone().ready()).is_some_and(|ready| ready.is_err())).await;
    peer.write(OK).await;
    assert_eq!(soon(response).await.unwrap().status(), 200);
    let reply = http1.ask(post("late")).await;
    assert_eq!((reply.status(), reply.header("connection")), (200, Some("close")));
    assert_eq!(http1.rest().await, "");
}

#[tokio::test(flavor = "local")]
async fn a_drain_ends_connections_that_stay_idle() {
    let limits = Limits { closing: Duration::from_millis(50), ..Limits::default() };
    let front = Front::with_limits([route("a.test", &[echo("app")])], limits);
    let mut client = front.send(get("a.test")).await;
    client.read().await;
    front.proxy.drain();
    assert_eq!(client.rest().await, "");
}
