//! The choice of a route and a backend, the routes' rules, the headers, and the counters.

use super::*;
use crate::table::{Auth, Redirect};

/// `ann:se:cret`
const ANN: &str = "Authorization: Basic YW5uOnNlOmNyZXQ=\r\n";

fn guarded(address: &str, backend: SocketAddr) -> Route {
    Route { auth: Some(Auth::from_secret(b"#a:b\nbob:\nann:se:cret\r\nbea:x\n")), ..route(address, &[backend]) }
}

#[tokio::test(flavor = "local")]
async fn the_host_and_the_longest_prefix_choose_the_route() {
    let routes = [
        ("a.test", "root"),
        ("a.test/api", "api"),
        ("a.test/api/v2/", "v2"),
        ("*.w.test", "any"),
        ("x.w.test/only", "x"),
    ];
    let front = Front::new(routes.map(|(address, name)| route(address, &[echo(name)])));
    for (address, expected) in [
        ("A.Test.:8080/", "root"),
        ("a.test/apis", "root"),
        ("a.test/api", "api"),
        ("a.test/api?x=/v2", "api"),
        ("a.test/api/v2", "v2"),
        ("a.test//%61pi/x/../v2/y", "v2"),
        ("b.w.test/only", "any"),
        ("x.w.test/only/1", "x"),
    ] {
        let reply = front.ask(get(address)).await;
        assert_eq!(reply.backend(), expected, "{address}");
        assert!(reply.body.starts_with(&format!("GET {}\n", &address[address.find('/').unwrap()..])), "{reply:?}");
    }
    for address in ["w.test", "a.b.w.test", "x.w.test/other", "other", "[::1]:80"] {
        assert_eq!(front.ask(get(address)).await.status(), 404, "{address}");
    }
    assert_eq!(front.proxy.counters().unrouted, 5);
}

#[tokio::test(flavor = "local")]
async fn no_spelling_of_a_path_avoids_a_guard() {
    let app = echo("app");
    let inside = Route { allow: vec!["10.0.0.0/8".into(), "nonsense".into()], ..route("c.test/inside", &[app]) };
    let front = Front::new([
        route("a.test", &[app]),
        guarded("a.test/admin", app),
        route("c.test", &[app]),
        inside,
        guarded("b.test", app),
        route("b.test/open", &[app]),
    ]);
    let spellings = [
        "N",
        "/N",
        "./N",
        "x/../N",
        "N/../x",
        "x/%2e%2E/N",
        "x/..%2fN",
        "N%2fx",
        "N;a=b/x",
        "x/..;/N",
        "N\\x",
        "x/%252e%252e/N",
    ];
    for spelling in spellings {
        assert_eq!(
            front.ask(get(&format!("a.test/{}", spelling.replace('N', "admin")))).await.status(),
            401,
            "{spelling}"
        );
        assert_eq!(
            front.ask(get(&format!("c.test/{}", spelling.replace('N', "inside")))).await.status(),
            403,
            "{spelling}"
        );
    }
    for address in
        ["a.test/ADMIN", "a.test/%61dmin", "b.test/open/../x", "b.test/x/../open", "b.test/open%2fx", "b.test//open"]
    {
        assert_eq!(front.ask(get(address)).await.status(), 401, "{address}");
    }
    assert_eq!(front.service("a.test/admin").requests, 0);
    for address in ["a.test/administrator", "a.test/x/admin", "b.test/open/a%20b/.c", "b.test/open?../x"] {
        assert_eq!(front.ask(get(address)).await.status(), 200, "{address}");
    }
}

#[tokio::test(flavor = "local")]
async fn basic_authentication_takes_only_listed_users_and_fails_closed() {
    let app = echo("app");
    let front = Front::new([guarded("a.test", app), Route { auth: Some(Auth::default()), ..route("b.test", &[app]) }]);
    assert_eq!(front.ask(get_with("a.test", ANN)).await.status(), 200);
    // The first two are `bob:` and `#a:b`.
    for credentials in ["Basic Ym9iOg==", "Basic I2E6Yg==", "Basic !", "Bearer YW5uOnNlOmNyZXQ=", ""] {
        let reply = front.ask(get_with("a.test", &format!("Authorization: {credentials}\r\n"))).await;
        assert_eq!(reply.status(), 401, "{credentials}");
        assert!(reply.header("www-authenticate").unwrap().starts_with("Basic realm="));
    }
    assert_eq!(front.ask(get_with("a.test", &ANN.repeat(2))).await.status(), 401);
    assert_eq!(front.ask(get_with("b.test", ANN)).await.status(), 503);
}

#[tokio::test(flavor = "local")]
async fn plain_http_is_redirected_except_for_challenges_and_plain_routes() {
    let app = echo("app");
    let front = Front::new([guarded("a.test", app), Route { plain_http: true, ..route("plain.test", &[app]) }]);
    for (port, location) in [(443, "https://a.test/x?y=1"), (8443, "https://a.test:8443/x?y=1")] {
        let mut client = Peer::connect(front.listen(None, Some(port))).await;
        let reply = client.ask(get_with("a.test:8080/x?y=1", "X-Forwarded-Proto: https\r\n")).await;
        assert_eq!((reply.status(), reply.header("location")), (308, Some(location)));
        assert_eq!(client.ask(get("a.test/.well-known/acme-challenge/known")).await.body, "proof for a.test");
        assert_eq!(client.ask(get("a.test/.well-known/acme-challenge/other")).await.status(), 404);
        assert_eq!(client.ask(get("plain.test/.well-known/acme-challenge/other")).await.backend(), "app");
    }
}

#[tokio::test(flavor = "local")]
async fn a_connection_serves_other_hosts_only_of_its_namespace() {
    let app = echo("app");
    let front = Front::new([
        route("a.test", &[app]),
        route("b.test", &[app]),
        Route { namespace: "n".into(), ..route("c.test", &[app]) },
    ]);
    let mut client = Peer::connect(front.listen(Some("a.test"), Some(443))).await;
    assert_eq!(client.ask(get("b.test")).await.received("x-forwarded-proto"), Some("https"));
    assert_eq!(client.ask(get("c.test")).await.status(), 421);
}

#[tokio::test(flavor = "local")]
async fn routes_redirect_and_strip_their_prefix() {
    let redirect = |address, to: &str, keep_path, status| Route {
        redirect: Some(Redirect { to: to.into(), keep_path, status }),
        strip_prefix: true,
        ..route(address, &[])
    };
    let front = Front::new([
        redirect("www.test", "https://a.test/", true, 301),
        redirect("a.test/old", "/", true, 0),
        redirect("a.test/gone", "/new", false, 302),
        Route { strip_prefix: true, ..route("a.test/api", &[echo("api")]) },
    ]);
    for (address, status, location) in [
        ("www.test/x?y", 301, "https://a.test/x?y"),
        ("a.test/old//b.test", 308, "/b.test"),
        ("a.test/gone/x?y", 302, "/new"),
    ] {
        let reply = front.ask(get(address)).await;
        assert_eq!((reply.status(), reply.header("location")), (status, Some(location)));
    }
    for (address, line) in [("a.test/api/x%20y?z", "GET /x%20y?z\n"), ("a.test/api?z", "GET /?z\n")] {
        let reply = front.ask(get(address)).await;
        assert!(reply.body.starts_with(line), "{reply:?}");
        assert_eq!(reply.received("x-forwarded-prefix"), Some("/api"));
    }
    assert_eq!(front.ask(get("a.test/api/../api/x")).await.status(), 400);
}

#[tokio::test(flavor = "local")]
async fn forwarding_headers_are_believed_only_from_trusted_proxies() {
    let app = echo("app");
    let routes = vec![route("a.test", &[app]), Route { allow: vec!["192.0.2.7".into()], ..route("b.test", &[app]) }];
    let front = Front::new(routes.clone());
    let claims = "X-Forwarded-For: 6.6.6.6, 192.0.2.7\r\nX-Forwarded-For: 10.0.0.1\r\nX-Forwarded-Proto: https\r\n\
        X-Forwarded-Port: 1\r\nX_Forwarded_For: 6.6.6.6\r\nX-Real-IP: 6.6.6.6\r\n";
    let hops =
        "Forwarded: for=6.6.6.6\r\nConnection: x-hop, host\r\nX-Hop: 1\r\nKeep-Alive: 1\r\nProxy: x\r\nTE: gzip\r\n";
    let reply = front.ask(get_with("a.test:81", &format!("{claims}{hops}"))).await;
    let mut received: Vec<_> = reply.body.trim_end().lines().skip(1).collect();
    received.sort_unstable();
    let expected = [
        "forwarded: for=127.0.0.1;host=\"a.test:81\";proto=http",
        "host: a.test:81",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: a.test:81",
        "x-forwarded-proto: http",
        "x-real-ip: 127.0.0.1",
    ];
    assert_eq!(received, expected);
    assert_eq!(front.ask(get_with("b.test", claims)).await.status(), 403);

    // Tasks connect from the cluster's addresses, so only an entry that names one trusts it.
    let mut table = Table { routes, cluster: vec!["127.0.0.1".into()], ..Table::default() };
    table.trusted_proxies = vec!["127.0.0.0/8".into(), "10.0.0.0/8".into()];
    front.proxy.set_table(&table);
    assert_eq!(front.ask(get_with("b.test", claims)).await.status(), 403);
    table.trusted_proxies.push("127.0.0.1".into());
    front.proxy.set_table(&table);
    let mut balancer = Peer::connect(front.listen(None, Some(443))).await;
    let reply = balancer.ask(get_with("b.test", claims)).await;
    assert_eq!(reply.received("x-forwarded-for"), Some("6.6.6.6, 192.0.2.7, 10.0.0.1, 127.0.0.1"));
    assert_eq!(reply.received("forwarded"), Some("for=192.0.2.7;host=\"b.test\";proto=https"));
    assert_eq!((reply.received("x-real-ip"), reply.received("x_forwarded_for")), (Some("192.0.2.7"), None));
    assert_eq!(balancer.ask(get_with("b.test", "Forwarded: for=\"192.0.2.7:5\";proto=https\r\n")).await.status(), 200);
    for forged in ["192.0.2.7, 6.6.6.6", "192.0.2.7, unknown"] {
        assert_eq!(front.ask(get_with("b.test", &format!("X-Forwarded-For: {forged}\r\n"))).await.status(), 403);
    }
}

#[tokio::test(flavor = "local")]
async fn weights_divide_the_requests_and_counters_outlive_tables() {
    let backend = |name, weight| Backend { revision: String::from(name), weight, ..Backend::new(echo(name)) };
    let mut web =
        Route { backends: vec![backend("old", 9), backend("new", 1), backend("spare", 0)], ..route("a.test", &[]) };
    let front = Front::new([web.clone()]);
    assert_eq!(front.service("a.test").idle_ms, None);
    let mut client = front.send("").await;
    for _ in 0..200 {
        assert_eq!(client.ask(get("a.test")).await.status(), 200);
        front.set([web.clone()]);
    }
    web.backends.drain(..2);
    front.set([web]);
    assert_eq!(client.ask(get_with("a.test", "Status: 500\r\n")).await.backend(), "spare");

    let ServiceCounters { requests, open, idle_ms, revisions, .. } = front.service("a.test");
    assert_eq!((requests, open, idle_ms.is_some()), (201, 0, true));
    assert!((18..=22).contains(&revisions["new"].requests), "{revisions:?}");
    assert_eq!((revisions["old"].errors, revisions["spare"].requests, revisions["spare"].errors), (0, 1, 1));
    let counters = &front.proxy.counters().routes["a.test"];
    assert_eq!((counters.responses, counters.latency.iter().sum()), ([0, 200, 0, 0, 1], 201_u64));
}

#[tokio::test(flavor = "local")]
async fn the_access_log_is_optional_escaped_and_without_secrets() {
    let routes = vec![guarded("a.test", echo("app"))];
    let front = Front::new(routes.clone());
    front.ask(get("a.test")).await;
    front.proxy.set_table(&Table { routes, access_log: true, ..Table::default() });
    front.ask(get_with("a.test/x?token=hidden", &format!("{ANN}Cookie: hidden\r\n"))).await;
    front.ask(get_with("a.test", "User-Agent: \"\u{9b}2J\r\n")).await;
    let lines = front.calls.lines.lock().unwrap().clone();
    assert!(
        lines.len() == 2
            && lines.iter().all(|line| line.is_ascii() && !line.contains("hidden") && !line.contains("YW5u")),
        "{lines:?}"
    );
    let line: serde_json::Value = serde_json::from_str(&lines[0]).unwrap();
    assert_eq!((&line["path"], &line["status"], &line["client"]), (&"/x".into(), &200.into(), &"127.0.0.1".into()));
}

#[test]
fn a_table_of_another_version_is_readable() {
    let json = r#"{"later": 1, "routes": [{"host": "a.test", "later": {}, "backends": [{"address": "10.0.0.1:80"}]}]}"#;
    let table: Table = serde_json::from_str(json).unwrap();
    assert_eq!(table.routes[0].backends, [Backend::new(([10, 0, 0, 1], 80).into())]);
}

#[test]
fn a_hash_from_htpasswd_is_no_password() {
    assert_eq!(Auth::from_secret(b"ann:$2y$05$abc\nbea:$apr1$abc\ncat:$x"), Auth::from_secret(b"cat:$x"));
}

#[tokio::test(flavor = "local")]
async fn a_held_request_does_not_enter_a_route_that_has_gained_a_guard() {
    let front = Front::new([Route { hold: true, ..route("a.test", &[]) }]);
    let mut client = front.send(get("a.test")).await;
    until(|| front.service("a.test").held == 1).await;
    front.set([Route { allow: vec!["192.0.2.7".into()], ..route("a.test", &[echo("app")]) }]);
    assert_eq!(client.read().await.status(), 503);
}

#[tokio::test(flavor = "local")]
async fn a_request_for_grpc_does_not_blame_tasks_that_speak_http1() {
    let front = Front::new([route("a.test", &[listen(|mut peer| async move { drop(peer.read_until("SM").await) })])]);
    assert_eq!(front.ask(get_with("a.test", "Content-Type: application/grpc\r\n")).await.status(), 502);
    assert_eq!(front.service("a.test").revisions[""].errors, 0);
}
