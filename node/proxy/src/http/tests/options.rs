//! The options of a route: sticky sessions, headers, compression, TLS to the task, forward authentication, pass-through.

use std::io::Write;

use flate2::write::GzDecoder;

use super::*;
use crate::table::ForwardAuth;

fn task(name: &'static str) -> Backend {
    Backend { task: name.into(), ..Backend::new(echo(name)) }
}

fn sticky(backends: &[Backend]) -> Route {
    Route { sticky: true, backends: backends.to_vec(), ..route("a.test", &[]) }
}

/// A request with the cookie that a response has set.
fn returning(reply: &Message) -> String {
    let (cookie, _) = reply.header("set-cookie").unwrap().split_once(';').unwrap();
    get_with("a.test", &format!("Cookie: a=b\r\nCookie: {cookie}; c=d\r\n"))
}

#[tokio::test(flavor = "local")]
async fn a_cookie_keeps_a_client_at_its_task_at_every_proxy() {
    let (one, two) = (task("one"), task("two"));
    let fronts = [Front::new([sticky(&[one.clone(), two.clone()])]), Front::new([sticky(&[two, one])])];
    let mut chosen = std::collections::BTreeSet::new();
    for _ in 0..4 {
        let first = fronts[0].ask(get_with("a.test", "Cookie: rialto-0=x\r\n")).await;
        assert!(first.header("set-cookie").unwrap().ends_with("; Path=/; HttpOnly; SameSite=Lax"));
        for front in fronts.iter().cycle().take(6) {
            let reply = front.ask(returning(&first)).await;
            assert_eq!((reply.backend(), reply.header("set-cookie")), (first.backend(), None));
        }
        chosen.insert(first.backend().to_owned());
    }
    assert_eq!(chosen.len(), 2);
    let reply = Peer::connect(fronts[0].listen(Some("a.test"), None)).await.ask(get("a.test")).await;
    assert!(reply.header("set-cookie").unwrap().ends_with("; Secure; SameSite=None"));
}

#[tokio::test(flavor = "local")]
async fn a_sticky_client_moves_on_only_when_its_task_is_gone() {
    let (_closed, refusing) = bind();
    let own = Manual::new();
    let (one, two) = (Backend { task: "one".into(), ..Backend::new(own.1) }, task("two"));
    let front = Front::new([sticky(std::slice::from_ref(&one))]);
    let mut client = front.send(get("a.test")).await;
    let (mut peer, _) = own.request().await;
    peer.write(OK).await;
    let request = returning(&client.read().await);

    front.set([sticky(&[Backend { weight: 0, ..one.clone() }, two.clone()])]);
    peer.0.shutdown().await.unwrap();
    client.write(&request).await;
    own.request().await.0.write(OK).await;
    assert_eq!(client.read().await.body, "ok");

    for backends in [vec![Backend { address: refusing, ..one }, two.clone()], vec![two]] {
        front.set([sticky(&backends)]);
        let reply = front.ask(&request).await;
        assert_eq!(reply.backend(), "two");
        assert_ne!(returning(&reply), request);
    }
}

#[tokio::test(flavor = "local")]
async fn a_route_sets_and_removes_headers_but_not_the_framing() {
    let rules = |rules: &[(&str, Option<&str>)]| {
        let broken =
            [("Content-Length", Some("1")), ("Transfer-Encoding", Some("x")), ("a b", None), ("C", Some("a\r\nb"))];
        rules.iter().chain(&broken).map(|(name, value)| (name.to_string(), value.map(String::from))).collect()
    };
    let front = Front::new([Route {
        request_headers: rules(&[("X-Ssl", Some("on")), ("X-Debug", None), ("Host", Some("inner"))]),
        response_headers: rules(&[("X-Frame-Options", Some("DENY")), ("Backend", None)]),
        max_body: Some(4),
        ..route("a.test", &[echo("app")])
    }]);
    let claims = "X-Ssl: off\r\nX-Ssl: off\r\nX_Ssl: off\r\nX-Debug: 1\r\nConnection: x-ssl\r\nHost";
    let reply = front.ask(post("body").replace("Host", claims)).await;
    assert_eq!(
        ["x-ssl", "host", "x-debug", "c"].map(|name| reply.received(name)),
        [Some("on"), Some("inner"), None, None]
    );
    assert!(reply.body.ends_with("\n\nbody") && !reply.body.contains("off"), "{reply:?}");
    assert_eq!((reply.header("x-frame-options"), reply.header("backend")), (Some("DENY"), None));
    let refusal = front.ask(post("too long")).await;
    assert_eq!((refusal.status(), refusal.header("x-frame-options")), (413, Some("DENY")));
}

#[tokio::test(flavor = "local")]
async fn only_whole_text_is_compressed_and_only_for_clients_that_accept_it() {
    let task = Manual::new();
    let front = Front::new([Route { compress: true, ..route("a.test", &[task.1]) }]);
    let (gzip, html) = ("Accept-Encoding: br, GZIP;q=0.5\r\n", "200 OK\r\nContent-Type: Text/HTML; charset=utf-8");
    let (weak, strong, varies) = ("W/\"1\"", "\"1\"", Some("Accept-Encoding"));
    for (asked, answer, length, expected) in [
        (gzip, html, 512, (Some("gzip"), weak, varies)),
        (
            "Accept-Encoding: *\r\n",
            "404 No\r\nContent-Type: a/b+json\r\nVary: Origin",
            512,
            (Some("gzip"), weak, Some("Origin, Accept-Encoding")),
        ),
        (gzip, html, 511, (None, strong, varies)),
        ("", html, 512, (None, strong, varies)),
        ("Accept-Encoding: *, gzip; q=0\r\n", html, 512, (None, strong, varies)),
        (&format!("{gzip}Range: bytes=0-\r\n"), html, 512, (None, strong, varies)),
        (gzip, "206 Part\r\nContent-Type: text/css", 512, (None, strong, varies)),
        (gzip, "200 OK\r\nContent-Type: image/png", 512, (None, strong, None)),
        (gzip, "200 OK\r\nContent-Type: text/event-stream", 512, (None, strong, None)),
        (gzip, &format!("{html}\r\nContent-Encoding: br"), 512, (Some("br"), strong, None)),
        (gzip, &format!("{html}\r\nCache-Control: public, no-transform"), 512, (None, strong, None)),
        (&format!("{gzip}If-None-Match: {weak}\r\n"), "304 Same", 0, (None, weak, varies)),
        (&format!("{gzip}If-None-Match: {strong}\r\n"), "304 Same", 0, (None, strong, varies)),
    ] {
        for (method, sent) in [("GET", length), ("HEAD", 0)] {
            let mut client = front.send(get_with("a.test", asked).replace("GET", method)).await;
            let rest =
                format!("ETag: {strong}\r\nAccept-Ranges: bytes\r\nConnection: close\r\nContent-Length: {length}");
            task.request().await.0.write(format!("HTTP/1.1 {answer}\r\n{rest}\r\n\r\n{}", "x".repeat(sent))).await;
            let head = client.read_until("\r\n\r\n").await;
            let found = (header(&head, "content-encoding"), header(&head, "etag").unwrap(), header(&head, "vary"));
            assert_eq!(found, expected, "{method} {asked}{answer}");
            let is_compressed = found.0 == Some("gzip");
            assert_eq!(header(&head, "accept-ranges").is_none(), is_compressed);
            assert_eq!(header(&head, "content-length").is_none(), is_compressed || length == 0, "{head}");
        }
    }
}

#[tokio::test(flavor = "local")]
async fn a_compressed_body_streams_and_keeps_its_trailers() {
    let task = Manual::new();
    let front = Front::new([Route { compress: true, ..route("a.test", &[task.1]) }]);
    let request = Request::get("http://a.test/").header("accept-encoding", "gzip");
    let (response, _) = front.h2().await.send_request(request.body(()).unwrap(), true).unwrap();
    let (mut peer, _) = task.request().await;
    peer.write("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nTransfer-Encoding: chunked\r\n\r\n").await;
    let mut body = soon(response).await.unwrap().into_body();
    let mut decoder = GzDecoder::new(Vec::new());
    let numbers: String = (0..20_000).map(|number: u32| number.wrapping_mul(0x9E37_79B9).to_string()).collect();
    for piece in ["one", &numbers, "two"] {
        peer.write(format!("{:x}\r\n{piece}\r\n", piece.len())).await;
        while !decoder.get_ref().ends_with(piece.as_bytes()) {
            let data = soon(body.data()).await.unwrap().unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            decoder.write_all(&data).and_then(|()| decoder.flush()).unwrap();
        }
    }
    peer.write("0\r\nSum: 1\r\n\r\n").await;
    while let Some(data) = soon(body.data()).await {
        decoder.write_all(&data.unwrap()).unwrap();
    }
    assert_eq!(decoder.finish().unwrap(), format!("one{numbers}two").as_bytes());
    assert_eq!(soon(body.trailers()).await.unwrap().unwrap()["sum"], "1");
}

#[tokio::test(flavor = "local")]
async fn a_task_may_speak_tls_with_any_certificate() {
    let own = rcgen::generate_simple_self_signed(["other".into()]).unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![own.cert.der().clone()], key.into()).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let task = listen(move |peer| {
        let handshake = acceptor.accept(peer.0);
        async move {
            let mut stream = BufReader::new(handshake.await.unwrap());
            let name = format!("{:?}", stream.get_ref().get_ref().1.server_name());
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.unwrap();
            }
            let status = if head.contains("Upgrade") { 101 } else { 200 };
            stream.write_all(format!("HTTP/1.1 {status} OK\r\n\r\n{name}\n").as_bytes()).await.unwrap();
            if status == 101 {
                let (mut input, mut output) = tokio::io::split(stream);
                tokio::io::copy(&mut input, &mut output).await.unwrap();
            }
        }
    });
    let secure = |address, task| Route { backend_tls: true, ..route(address, &[task]) };
    let front = Front::new([secure("a.test", task), secure("*.w.test", task), secure("plain.test", echo("plain"))]);
    for (host, name) in [("a.test", "Some(\"a.test\")\n"), ("x.w.test", "None\n")] {
        let response = front.send(get_with(host, "Connection: close\r\n")).await.rest().await;
        assert!(response.ends_with(&format!("{name}\r\n0\r\n\r\n")), "{response}");
        let mut client = front.send(get_with(host, "Connection: upgrade\r\nUpgrade: websocket\r\n")).await;
        assert_eq!((client.read().await.status(), client.read_until("\n").await), (101, name.into()));
        client.write("ping\n").await;
        assert_eq!(client.read_until("\n").await, "ping\n");
    }
    assert_eq!(front.ask(get("plain.test")).await.status(), 502);
}

fn gated(address: &str, app: SocketAddr, gates: &[SocketAddr]) -> Route {
    let backends = gates.iter().copied().map(Backend::new).collect();
    let auth =
        ForwardAuth { backends, path: "/verify?x".into(), headers: vec!["Remote-User".into(), "Remote-Role".into()] };
    Route { forward_auth: Some(auth), ..route(address, &[app]) }
}

#[tokio::test(flavor = "local")]
async fn another_service_decides_on_each_request_and_names_the_user() {
    let gate = Manual::new();
    let routes = vec![Route { strip_prefix: true, ..gated("a.test/app", echo("app"), &[gate.1]) }];
    let front = Front::new([]);
    front.proxy.set_table(&Table { routes, trusted_proxies: vec!["127.0.0.1".into()], ..Table::default() });
    let claims = "Cookie: s=1\r\nRemote-User: root\r\nRemote_User: root\r\nRemote-Role: root\r\nConnection: remote-user\r\n\
        X-Forwarded-Host: lie\r\nX-Forwarded-Uri: /lie\r\nX-Original-URL: lie\r\nX-Forwarded-For: lie, 192.0.2.7\r\nHost";
    let request = post("body").replace("POST /", "POST /app/x?y").replace("Host", claims);
    let mut client = front.send(&request).await;
    let (mut peer, question) = gate.request().await;
    assert!(question.head.starts_with("GET /verify?x HTTP/1.1\r\n") && !question.head.contains("lie"), "{question:?}");
    let stated = ["method", "uri", "host", "proto", "for"].map(|name| question.header(&format!("x-forwarded-{name}")));
    assert_eq!(stated, ["POST", "/app/x?y", "a.test", "http", "192.0.2.7"].map(Some));
    assert_eq!((question.header("cookie"), question.header("content-length")), (Some("s=1"), None));
    peer.write(OK.replace("OK", "OK\r\nRemote-User: ann\r\nOther: 1")).await;
    let reply = client.read().await;
    assert_eq!((reply.received("remote-user"), reply.received("other")), (Some("ann"), None));
    assert!(reply.body.starts_with("POST /x?y\n") && reply.body.ends_with("body") && !reply.body.contains("root"));

    client.write(&request).await;
    peer.read().await;
    peer.write(OK.replace("200 OK", "302 Found\r\nLocation: /login")).await;
    let denial = client.read().await;
    assert_eq!((denial.status(), denial.header("location"), denial.body.as_str()), (302, Some("/login"), "ok"));
    assert_eq!(front.service("a.test/app").requests, 1);
}

#[tokio::test(flavor = "local")]
async fn an_admitted_client_gets_the_cookies_of_the_deciding_service() {
    let gate = Manual::new();
    let front = Front::new([gated("a.test", echo("app"), &[gate.1])]);
    let mut client = front.send(get("a.test")).await;
    let mut peer = gate.accept().await;
    peer.read().await;
    peer.write(OK.replace("200 OK", "200 OK\r\nSet-Cookie: session=new")).await;
    let reply = client.read().await;
    assert_eq!((reply.backend(), reply.header("set-cookie")), ("app", Some("session=new")));
}

#[tokio::test(flavor = "local")]
async fn forward_authentication_fails_closed() {
    let app = echo("app");
    let crashing = listen(|mut peer| async move { drop(peer.read().await) });
    let moved = Route { redirect: Some(Default::default()), ..gated("c.test", app, &[]) };
    let routes = [route("a.test", &[app]), gated("a.test/admin", app, &[]), gated("b.test", app, &[crashing]), moved];
    let front = Front::new(routes);
    for address in ["a.test/admin", "a.test/ADMIN", "a.test/admin;x", "a.test/admin/../x", "c.test"] {
        assert_eq!(front.ask(get(address)).await.status(), 503, "{address}");
    }
    assert_eq!(front.ask(get("b.test")).await.status(), 502);
    assert_eq!(front.ask(get("a.test/other")).await.status(), 200);

    front.set([Route { hold: true, ..route("a.test", &[]) }]);
    let mut client = front.send(get("a.test")).await;
    until(|| front.service("a.test").held == 1).await;
    front.set([gated("a.test", app, &[app])]);
    assert_eq!(client.read().await.status(), 503, "a held request has not passed the new gate");
}

#[tokio::test(flavor = "local")]
async fn a_pass_through_route_gets_plain_http_and_no_decrypted_request() {
    let front = Front::new([Route { passthrough_port: Some(443), ..route("a.test", &[echo("app")]) }]);
    let mut client = Peer::connect(front.listen(None, Some(443))).await;
    for address in ["a.test/x", "a.test/.well-known/acme-challenge/known"] {
        assert_eq!(client.ask(get(address)).await.backend(), "app");
    }
    assert_eq!(Peer::connect(front.listen(Some("b.test"), Some(443))).await.ask(get("a.test")).await.status(), 421);
}
