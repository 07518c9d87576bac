//! Malformed, ambiguous, slow and oversized requests, and the shares of the proxy's capacity.

use super::*;

const SHORT: Duration = Duration::from_millis(100);
const CHUNKED: &str = "POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n";

#[tokio::test(flavor = "local")]
async fn bad_requests_get_their_status_and_reach_no_task() {
    let front = Front::new([Route { max_body: Some(10), ..route("a.test", &[echo("app")]) }]);
    let with = |headers: &str| get_with("a.test", headers) + "0\r\n\r\n";
    for (request, status) in [
        ("nonsense\r\n\r\n".into(), 400),
        ("GET / HTTP/1.1\r\n\r\n".into(), 400),
        ("GET http://b.test/ HTTP/1.1\r\nHost: a.test\r\n\r\n".into(), 400),
        ("GET * HTTP/1.1\r\nHost: a.test\r\n\r\n".into(), 400),
        ("CONNECT a.test:80 HTTP/1.1\r\nHost: a.test:80\r\n\r\n".into(), 405),
        (get("b.test@a.test"), 400),
        (get("a.test:x"), 400),
        (get("a.test/%zz"), 400),
        (get("a.test/%00"), 400),
        (with("Host: a.test\r\n"), 400),
        (with("Content-Length: 5\r\nTransfer-Encoding: chunked\r\n"), 400),
        (with("transfer-encoding: chunked\r\nCONTENT-LENGTH: x\r\n"), 400),
        (with("Content-Length: 5\r\nContent-Length: 4\r\n"), 400),
        (with("Content-Length: +5\r\n"), 400),
        (with("Transfer-Encoding : chunked\r\n"), 400),
        (with("Transfer-Encoding: gzip, chunked\r\n"), 400),
        (with("Transfer-Encoding: x\r\nTransfer-Encoding: chunked\r\n"), 400),
        (with("X: a\r\n folded\r\n"), 400),
        (with("Expect: more\r\n"), 417),
        (post(&"x".repeat(4 << 20)), 413),
        (get(&format!("a.test/{}", "x".repeat(16 << 10))), 414),
        (get(&format!("a.test/{}", "x".repeat(200 << 10))), 414),
        (with(&format!("X: {}\r\n", "x".repeat(200 << 10))), 431),
        (with(&"X: x\r\n".repeat(101)), 431),
    ] {
        assert_eq!(front.ask(&request).await.status(), status, "{request:.120}");
    }
    assert_eq!(front.service("a.test").requests, 0);
    assert_eq!(front.ask(format!("{CHUNKED}6\r\n123456\r\n6\r\n123456\r\n0\r\n\r\n")).await.status(), 413);
    assert_eq!(front.ask(format!("{CHUNKED}zz\r\n")).await.status(), 400);
    assert_eq!(front.ask(post("0123456789")).await.status(), 200);
    assert_eq!(front.service("a.test").revisions[""].errors, 0);
}

#[tokio::test(flavor = "local")]
async fn pipelined_requests_are_judged_one_by_one() {
    let front = Front::new([route("a.test", &[echo("app")])]);
    let ambiguous = get_with("a.test", "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n") + "0\r\n\r\n";
    let chunked = format!("{CHUNKED}{:x};x=y\r\n{ambiguous}\r\n0\r\nA: b\r\n\r\n", ambiguous.len());
    let mut client = front.send([post(&ambiguous), chunked, ambiguous.clone(), get("a.test")].concat()).await;
    assert!(client.read().await.body.ends_with(&ambiguous));
    assert!(client.read().await.body.ends_with(&ambiguous));
    assert_eq!(client.read().await.status(), 400);
    assert_eq!(client.rest().await, "");
}

#[tokio::test(flavor = "local")]
async fn slow_and_idle_clients_lose_their_connection() {
    let routes = [route("a.test", &[echo("app")])];
    let front = Front::with_limits(
        routes.clone(),
        Limits { head: SHORT * 10, upload: SHORT, idle: SHORT, ..Limits::default() },
    );
    let mut clients = Vec::new();
    for request in ["GET / HTTP/1.1\r\nHo", post("abc").trim_end_matches('c'), "", &get("a.test")] {
        clients.push(front.send(request).await);
    }
    let http2 = front.h2().await;
    for (mut client, start) in clients.into_iter().zip(["HTTP/1.1 408", "HTTP/1.1 408", "", "HTTP/1.1 200"]) {
        assert_eq!(format!("{:.12}", client.rest().await), start);
    }
    until(|| futures::FutureExt::now_or_never(http2.clone().ready()).is_some_and(|ready| ready.is_err())).await;
}

#[tokio::test(flavor = "local")]
async fn a_client_that_reads_nothing_releases_its_task() {
    let endless = listen(|mut peer| async move {
        peer.read().await;
        peer.write("HTTP/1.1 200 OK\r\n\r\n").await;
        while peer.0.write_all(&[b'x'; 16 << 10]).await.is_ok() {}
    });
    let front =
        Front::with_limits([route("a.test", &[endless])], Limits { stall: SHORT, closing: SHORT, ..Limits::default() });
    let _http1 = front.send(get("a.test")).await;
    let _http2 = front.h2().await.send_request(Request::get("http://a.test/").body(()).unwrap(), true).unwrap();
    until(|| matches!(front.service("a.test"), ServiceCounters { requests: 2, open: 0, .. })).await;
}

#[tokio::test(flavor = "local")]
async fn a_route_limits_the_wait_for_a_response_and_for_its_body() {
    let task = Manual::new();
    let front = Front::new([
        Route { response_timeout_ms: Some(100), ..route("a.test", &[task.1]) },
        Route { idle_timeout_ms: Some(100), ..route("b.test", &[task.1]) },
    ]);
    assert_eq!(front.ask(get("a.test")).await.status(), 504);
    assert_eq!(front.service("a.test").revisions[""].errors, 1);
    task.accept().await;

    let mut client = front.send(get("b.test")).await;
    let (mut peer, _) = task.request().await;
    peer.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n").await;
    assert!(client.rest().await.ends_with("\r\n1\r\nx\r\n"), "the client must see that the body is incomplete");
}

#[tokio::test(flavor = "local")]
async fn a_service_gets_only_its_share_of_open_and_held_requests() {
    for limits in [Limits { requests: 9, ..Limits::default() }, Limits { held: 9, ..Limits::default() }] {
        let asleep =
            |address, namespace: &str| Route { hold: true, namespace: namespace.into(), ..route(address, &[]) };
        let front = Front::with_limits([asleep("a.test", "x"), asleep("b.test", "x"), asleep("c.test", "y")], limits);
        let mut clients = Vec::new();
        for (host, share) in [("a.test", 3), ("b.test", 1), ("c.test", 2)] {
            for _ in 0..share {
                clients.push(front.send(get(host)).await);
            }
            until(|| front.service(host).held == share).await;
            assert_eq!(front.ask(get(host)).await.status(), 503);
        }
        clients.clear();
        until(|| front.proxy.counters().services.values().all(|service| service.open + service.held == 0)).await;
        let _client = front.send(get("b.test")).await;
        until(|| front.service("b.test").held == 1).await;
    }
}

#[tokio::test(flavor = "local")]
async fn one_client_leaves_others_a_part_of_a_services_requests() {
    let routes = vec![Route { hold: true, ..route("a.test", &[]) }];
    let front = Front::with_limits(routes.clone(), Limits { requests: 30, ..Limits::default() });
    front.proxy.set_table(&Table { routes, trusted_proxies: vec!["127.0.0.1".into()], ..Table::default() });
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(front.send(get("a.test")).await);
    }
    until(|| front.service("a.test").held == 8).await;
    assert_eq!(front.ask(get("a.test")).await.status(), 503);
    let _other = front.send(get_with("a.test", "X-Forwarded-For: 192.0.2.7\r\n")).await;
    until(|| front.service("a.test").held == 9).await;
}
