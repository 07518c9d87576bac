//! What real clients, tasks and load balancers do, although the standards advise against it or leave it open.

use super::*;

const SHORT: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "local")]
async fn raw_characters_in_a_target_are_escaped_and_those_in_a_body_are_not() {
    let front = Front::new([route("a.test", &[echo("app")])]);
    let mut client = front.send("").await;
    let body = "GET /?\"<> HTTP/1.1\r\n\r\n";
    // The padding hides the length from `Framing`.
    for length in ["Length: ", &format!("Length:{}", " ".repeat(99))] {
        let reply = client.ask(post(body).replacen('/', "/<\"`?\"`>", 1).replace("Length: ", length)).await;
        assert!(reply.body.starts_with("POST /%3C\"%60?%22`%3E\n") && reply.body.ends_with(body), "{reply:?}");
    }
}

#[tokio::test(flavor = "local")]
async fn an_escaped_path_in_the_header_table_is_served_and_ends_the_connection() {
    let front = Front::new([route("a.test", &[echo("app")])]);
    let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let request = b"\0\0\x0f\x01\x05\0\0\0\x01\x82\x86\x01\x06a.test\x44\x03/?\"";
    let mut client = front.send([&settings[..], request].concat()).await;
    let (mut is_served, mut has_goaway) = (false, false);
    while !(is_served && has_goaway) {
        let mut head = [0; 9];
        soon(client.0.read_exact(&mut head)).await.unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        soon(client.0.read_exact(&mut payload)).await.unwrap();
        is_served |= payload.starts_with(b"GET /?%22\n");
        has_goaway |= head[3] == 7;
    }
}

#[tokio::test(flavor = "local")]
async fn a_sloppy_response_reaches_an_http2_client_in_a_clean_form() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let mut client = front.h2().await;
    for (sloppy, name, expected) in [
        ("A : b\r\n", "a", vec!["b"]),
        ("A: b\r\n c\r\n", "a", vec!["b c"]),
        ("no header\r\nA: b\r\n", "a", vec!["b"]),
        ("Content-Length: 2\r\n", "content-length", vec!["2"]),
        ("Content-Length: 2, 2\r\n", "content-length", vec!["2"]),
        (&"Set-Cookie: a\r\n".repeat(190), "set-cookie", vec!["a"; 190]),
    ] {
        let (response, _) = client.send_request(Request::get("http://a.test/").body(()).unwrap(), true).unwrap();
        task.request().await.0.write(OK.replace("Content", &format!("Connection: close\r\n{sloppy}Content"))).await;
        let response = soon(response).await.unwrap();
        assert_eq!(response.headers().get_all(name).iter().collect::<Vec<_>>(), expected);
        assert!(response.headers().contains_key("date"));
    }
}

#[tokio::test(flavor = "local")]
async fn an_http2_client_gets_early_hints_and_the_signal_to_continue() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let mut client = front.h2().await;
    let (mut response, _) = client.send_request(Request::get("http://a.test/").body(()).unwrap(), true).unwrap();
    let (mut peer, _) = task.request().await;
    peer.write("HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n").await;
    let hint = soon(std::future::poll_fn(|cx| response.poll_informational(cx))).await.unwrap().unwrap();
    assert_eq!((hint.status().as_u16(), hint.headers()["link"].as_bytes()), (103, &b"</a.css>"[..]));
    peer.write(OK).await;
    assert_eq!(soon(response).await.unwrap().status(), 200);

    let request = Request::put("http://a.test/").header("expect", "100-continue");
    let (mut response, _upload) = client.send_request(request.body(()).unwrap(), false).unwrap();
    assert_eq!(soon(std::future::poll_fn(|cx| response.poll_informational(cx))).await.unwrap().unwrap().status(), 100);
}

#[tokio::test(flavor = "local")]
async fn a_client_gets_the_start_of_a_response_that_breaks_off() {
    let crashing = listen(|mut peer| async move {
        peer.read().await;
        peer.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n").await;
    });
    let front = Front::new([route("a.test", &[crashing])]);
    assert!(front.send(get("a.test")).await.rest().await.ends_with("\r\n\r\n2\r\nok\r\n"));
}

#[tokio::test(flavor = "local")]
async fn a_default_port_in_the_target_agrees_with_a_host_without_one() {
    let front = Front::new([route("a.test", &[echo("app")])]);
    for (port, status) in [(80, 200), (81, 400)] {
        let request = format!("GET http://a.test:{port}/ HTTP/1.1\r\nHost: a.test\r\n\r\n");
        assert_eq!(front.ask(request).await.status(), status);
    }
}

#[tokio::test(flavor = "local")]
async fn a_paused_download_ends_alone() {
    let endless = listen(|mut peer| async move {
        peer.read().await;
        peer.write("HTTP/1.1 200 OK\r\n\r\n").await;
        while peer.0.write_all(&[b'x'; 16 << 10]).await.is_ok() {}
    });
    let routes = [route("a.test", &[echo("app")]), route("a.test/film", &[endless])];
    let front = Front::with_limits(routes, Limits { stall: SHORT, closing: SHORT, ..Limits::default() });
    let stream = TcpStream::connect(front.address).await.unwrap();
    let (client, connection) =
        h2::client::Builder::new().initial_connection_window_size(1 << 20).handshake(stream).await.unwrap();
    spawn_local(connection);
    let mut client = client.ready().await.unwrap();
    let _film = client.send_request(Request::get("http://a.test/film").body(()).unwrap(), true).unwrap();
    let (response, mut upload) = client.send_request(Request::post("http://a.test/").body(()).unwrap(), false).unwrap();
    until(|| matches!(front.service("a.test/film"), ServiceCounters { requests: 1, open: 0, .. })).await;
    upload.send_data(Bytes::from("body"), true).unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 200);
}

#[tokio::test(flavor = "local")]
async fn a_large_upload_has_a_wide_window_until_it_ends() {
    let sink = listen(|mut peer| async move {
        peer.read_until("\r\n0\r\n\r\n").await;
        peer.write(OK).await;
    });
    let front = Front::new([route("a.test", &[sink])]);
    let free = || front.proxy.wide_windows.available_permits();
    let (all, mut client) = (free(), front.h2().await);
    for _ in 0..2 {
        let (response, mut upload) =
            client.send_request(Request::put("http://a.test/").body(()).unwrap(), false).unwrap();
        upload.send_data(vec![b'x'; 5 << 20].into(), false).unwrap();
        until(|| free() < all).await;
        upload.send_data(Bytes::new(), true).unwrap();
        assert_eq!(soon(response).await.unwrap().status(), 200);
        until(|| free() == all).await;
    }
}

#[tokio::test(flavor = "local")]
async fn endless_streams_end_when_requests_wait_for_the_successor_of_their_task() {
    let task = Manual::new();
    let routes = [route("a.test", &[task.1]), route("b.test", &[task.1])];
    let front = Front::with_limits(routes, Limits { farewell: Duration::ZERO, ..Limits::default() });
    let (events, file) = ("200 OK\r\nContent-Type: text/event-stream", "200 OK");
    let mut streams = Vec::new();
    for (host, status) in [("b.test", "101 Yes"), ("a.test", file), ("a.test", "101 Yes"), ("a.test", events)] {
        let mut client = front.send(get_with(host, "Connection: upgrade\r\nUpgrade: websocket\r\n")).await;
        let (mut peer, _) = task.request().await;
        peer.write(format!("HTTP/1.1 {status}\r\n\r\n")).await;
        client.read().await;
        streams.push((client, peer));
    }
    front.set([Route { hold: true, ..route("a.test", &[]) }, Route { hold: true, ..route("b.test", &[echo("new")]) }]);
    for (_, peer) in &mut streams[2..] {
        assert_eq!(peer.rest().await, "");
    }
    for (client, peer) in &mut streams[..2] {
        peer.write("more").await;
        assert!(client.read_until("more").await.ends_with("more"));
    }
}

#[tokio::test(flavor = "local")]
async fn a_long_response_timeout_also_holds_a_request_longer() {
    let asleep = |address, response_timeout_ms| Route { hold: true, response_timeout_ms, ..route(address, &[]) };
    let routes = [asleep("a.test", Some(300_000)), asleep("b.test", None)];
    let front = Front::with_limits(routes, Limits { hold: SHORT, ..Limits::default() });
    let mut client = front.send(get("a.test")).await;
    until(|| front.service("a.test").held == 1).await;
    assert_eq!(front.ask(get("b.test")).await.status(), 503);
    front.set([route("a.test", &[echo("app")])]);
    assert_eq!(client.read().await.status(), 200);
}

#[tokio::test(flavor = "local")]
async fn the_log_has_the_cause_of_a_502_at_a_limited_rate() {
    let (_closed, refusing) = bind();
    let garbled = listen(|mut peer| async move {
        peer.read().await;
        peer.write(OK.replace('2', "x")).await;
    });
    let routes = vec![route("a.test", &[garbled]), route("b.test", &[refusing])];
    let front = Front::with_limits([], Limits { refusal: Duration::ZERO, ..Limits::default() });
    front.proxy.set_table(&Table { routes, access_log: true, ..Table::default() });
    for (host, cause) in [("a.test", "invalid HTTP status"), ("b.test", "refused"), ("b.test", "refused")] {
        assert_eq!(front.ask(get(host)).await.status(), 502);
        let line = front.calls.lines.lock().unwrap().pop().unwrap();
        assert!(line.split_once("\"error\":").unwrap().1.contains(cause), "{line}");
    }
    let (service, now) = (super::super::stats::ServiceStats::default(), tokio::time::Instant::now());
    assert_eq!((0..25).filter_map(|_| service.complain(now)).count(), 10);
    assert_eq!(service.complain(now + Duration::from_secs(60)), Some(15));
}

#[tokio::test(flavor = "local")]
async fn a_balancer_needs_no_host_for_its_check_and_no_server_name_for_a_site() {
    let front =
        Front::new(["a.test", "b.test"].map(|host| Route { namespace: host.into(), ..route(host, &[echo(host)]) }));
    let worker = front.worker.clone();
    let nameless = listen(move |peer| {
        let client = peer.0.get_ref().peer_addr().unwrap();
        let tls = Some(Tls { server_name: None, is_h2: false });
        worker.clone().serve(peer.0.into_inner(), Accepted { client, tls, https_port: Some(443) })
    });
    for address in [front.listen(None, Some(443)), nameless] {
        let hostless = ["OPTIONS /.rialto/health HTTP/1.0\r\n\r\n".into(), "OPTIONS * HTTP/1.1\r\n\r\n".into()];
        for request in
            ["a.test", "10.0.0.1:80", ""].map(|host| get(&format!("{host}/.rialto/health?x"))).iter().chain(&hostless)
        {
            assert_eq!(Peer::connect(address).await.ask(request).await.status(), 200, "{request}");
        }
    }
    assert_eq!((front.proxy.counters().unrouted, front.service("a.test").requests), (0, 0));
    let mut balancer = Peer::connect(nameless).await;
    for host in ["a.test", "b.test"] {
        assert_eq!(balancer.ask(get(host)).await.backend(), host);
    }
}

#[tokio::test(flavor = "local")]
async fn a_trusted_balancer_states_the_scheme_of_its_client() {
    let front = Front::new([]);
    let routes = vec![route("a.test", &[echo("app")])];
    front.proxy.set_table(&Table { routes, trusted_proxies: vec!["127.0.0.1".into()], ..Table::default() });
    let mut balancer = Peer::connect(front.listen(Some("a.test"), Some(443))).await;
    for (stated, status) in [
        ("X-Forwarded-Proto: http\r\n", 308),
        ("Forwarded: proto=http\r\n", 308),
        ("Forwarded: proto=\"https\"\r\n", 200),
        ("X-Forwarded-Proto: wss\r\n", 200),
        ("", 200),
    ] {
        assert_eq!(balancer.ask(get_with("a.test", stated)).await.status(), status, "{stated}");
    }
}
