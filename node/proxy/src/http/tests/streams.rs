//! Streamed bodies, WebSockets, HTTP/2 and gRPC.

use hyper::HeaderMap;

use super::*;

#[tokio::test(flavor = "local")]
async fn bodies_stream_in_both_directions_at_once() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let mut client = front
        .send("POST / HTTP/1.1\r\nHost: a.test\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    assert_eq!(client.read().await.status(), 100);
    let (mut peer, request) = task.request().await;
    assert_eq!(request.header("expect"), None);
    peer.write(
        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n",
    )
    .await;
    peer.write("Connection: x-hop\r\nX-Hop: 1\r\n\r\n").await;
    let reply = client.read().await;
    assert_eq!((reply.status(), reply.header("x-hop"), reply.header("content-length")), (200, None, None));
    for chunk in ["3\r\none\r\n", "3\r\ntwo\r\n", "0\r\n\r\n"] {
        client.write(chunk).await;
        assert_eq!(peer.read_until(chunk).await, chunk);
        assert_eq!(front.service("a.test").open, 1);
        peer.write(chunk).await;
        assert_eq!(client.read_until(chunk).await, chunk);
    }
}

#[tokio::test(flavor = "local")]
async fn large_bodies_and_early_responses_arrive_whole() {
    let refusing = listen(|mut peer| async move {
        peer.read_until("\r\n\r\n").await;
        peer.write("HTTP/1.0 403 Forbidden\r\nContent-Length: 2\r\n\r\nno").await;
    });
    let front = Front::new([route("a.test", &[echo("app")]), route("b.test", &[refusing])]);
    let body = "0123456789".repeat(500_000);
    assert!(front.ask(post(&body).replace("Host", "Connection: close\r\nHost")).await.body.ends_with(&body));
    let reply = front.ask(post(&body).replace("a.test", "b.test")).await;
    assert_eq!((&reply.head[..12], reply.body.as_str()), ("HTTP/1.1 403", "no"));
}

#[tokio::test(flavor = "local")]
async fn a_stream_that_only_its_connection_ends_is_reset_when_it_is_cut() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let upgrade = get_with("a.test", "Connection: upgrade\r\nUpgrade: websocket\r\n");
    for (request, status) in [(upgrade.as_str(), "101 Yes"), ("GET / HTTP/1.0\r\nHost: a.test\r\n\r\n", "200 OK")] {
        for is_cut in [false, true] {
            let mut client = front.send(request).await;
            let (mut peer, _) = task.request().await;
            peer.write(format!("HTTP/1.1 {status}\r\n\r\nrow\n")).await;
            assert!(client.read_until("row\n").await.ends_with("row\n"), "{status}");

            if is_cut {
                peer.0.get_ref().set_zero_linger().unwrap();
            }
            drop(peer);
            let end = soon(client.0.read(&mut [0; 1])).await.map_err(|error| error.kind());
            assert_eq!(end, if is_cut { Err(std::io::ErrorKind::ConnectionReset) } else { Ok(0) }, "{status}");
        }
    }
}

#[tokio::test(flavor = "local")]
async fn a_websocket_is_a_tunnel_and_no_other_http_is() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);
    let upgrade = |protocol| get_with("a.test", &format!("Connection: keep-alive, Upgrade\r\nUpgrade: {protocol}\r\n"));
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nhello\n";
    let mut client = front.send(upgrade("websocket") + "early\n").await;
    let (mut peer, request) = task.request().await;
    assert_eq!((request.header("upgrade"), request.header("connection")), (Some("websocket"), Some("Upgrade")));
    peer.write(switch).await;
    let reply = client.read().await;
    assert_eq!((reply.status(), reply.header("upgrade")), (101, Some("websocket")));
    assert_eq!((client.read_until("\n").await, peer.read_until("\n").await), ("hello\n".into(), "early\n".into()));
    front.proxy.drain();
    let long = "x".repeat(100_000);
    client.write(&long).await;
    client.0.shutdown().await.unwrap();
    assert_eq!(peer.rest().await, long);
    assert_eq!(front.service("a.test").open, 1);
    peer.write("bye").await;
    drop(peer);
    assert_eq!(client.rest().await, "bye");
    assert_eq!(front.service("a.test").open, 0);

    let mut client = front.send(upgrade("h2c")).await;
    let (mut peer, request) = task.request().await;
    assert_eq!(request.header("upgrade"), None);
    peer.write(switch).await;
    assert_eq!(client.read().await.status(), 502);
}

#[tokio::test(flavor = "local")]
async fn http2_requests_reach_an_http1_task() {
    let front = Front::new([route("a.test", &[echo("app")])]);
    let mut client = front.h2().await;
    let request = Request::get("http://a.test/x?y").header("cookie", "a=1").header("cookie", "b=2");
    let (response, mut upload) = client.send_request(request.body(()).unwrap(), false).unwrap();
    upload.send_data("body".into(), true).unwrap();
    let text = soon(response).await.unwrap().into_body().data().await.unwrap().unwrap();
    let text = std::str::from_utf8(&text).unwrap();
    assert!(text.starts_with("GET /x?y\n") && text.ends_with("\n\nbody"), "{text}");
    assert_eq!((header(text, "cookie"), header(text, "host")), (Some("a=1; b=2"), Some("a.test")));

    for (request, status) in
        [(Request::get("http://a.test/").header("host", "b.test"), 400), (Request::head("http://b.test/"), 404)]
    {
        let (response, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
        let response = soon(response).await.unwrap();
        assert_eq!((response.status().as_u16(), response.body().is_end_stream()), (status, status == 404));
    }
}

#[tokio::test(flavor = "local")]
async fn grpc_streams_with_trailers_and_a_refused_stream_is_repeated() {
    let refusals = std::rc::Rc::new(std::cell::Cell::new(1));
    let task = listen(move |peer| {
        let refusals = refusals.clone();
        async move {
            let mut connection = h2::server::handshake(peer.0).await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let is_refused = refusals.replace(0) > 0;
                spawn_local(async move {
                    assert_eq!(
                        (request.uri().host(), &request.headers()["te"]),
                        (Some("a.test"), &"trailers".parse().unwrap())
                    );
                    let mut body = request.into_body();
                    let mut message = body.data().await;
                    if is_refused {
                        return respond.send_reset(h2::Reason::REFUSED_STREAM);
                    }
                    let mut reply = respond.send_response(Response::new(()), false).unwrap();
                    while let Some(data) = message {
                        reply.send_data(data.unwrap(), false).unwrap();
                        message = body.data().await;
                    }
                    reply.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())])).unwrap();
                });
            }
        }
    });
    let front = Front::new([route("a.test", &[task]), Route { h2c: true, ..route("a.test/h2c", &[task]) }]);
    let mut client = front.h2().await;
    for (path, content_type) in [("", "application/grpc+proto"), ("h2c", "text/plain")] {
        let request = Request::post(format!("http://a.test/{path}"))
            .header("content-type", content_type)
            .header("te", "trailers");
        let (response, mut upload) = client.send_request(request.body(()).unwrap(), false).unwrap();
        upload.send_data("one".into(), false).unwrap();
        let mut body = soon(response).await.unwrap().into_body();
        assert_eq!(soon(body.data()).await.unwrap().unwrap(), "one");
        upload.send_data("two".into(), true).unwrap();
        assert_eq!(soon(body.data()).await.unwrap().unwrap(), "two");
        assert!(soon(body.data()).await.is_none());
        assert_eq!(soon(body.trailers()).await.unwrap().unwrap()["grpc-status"], "5");
    }
}
