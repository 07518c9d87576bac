//! NTLM and Negotiate, which sign in a connection to a task.

use std::cell::Cell;
use std::rc::Rc;

use super::*;
use crate::http::LocalExecutor;

/// A task that remembers the last word of `Authorization` for each connection. Each response names that user, or `nobody`.
/// The second value counts the open connections.
fn intranet(is_h2: bool) -> (SocketAddr, Rc<Cell<u32>>) {
    let open = Rc::new(Cell::new(0));
    let counter = open.clone();
    let address = listen(move |peer| {
        let user = Mutex::new("nobody".to_owned());
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let mut user = user.lock().unwrap();
            if let Some(credentials) = request.headers().get("authorization") {
                *user = credentials.to_str().unwrap().rsplit(' ').next().unwrap().into();
            }
            std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(user.clone())))))
        });
        let open = counter.clone();
        async move {
            open.set(open.get() + 1);
            let io = TokioIo::new(peer.0);
            let _ = match is_h2 {
                true => hyper::server::conn::http2::Builder::new(LocalExecutor).serve_connection(io, service).await,
                false => hyper::server::conn::http1::Builder::new().serve_connection(io, service).await,
            };
            open.set(open.get() - 1);
        }
    });
    (address, open)
}

#[tokio::test(flavor = "local")]
async fn a_signed_in_connection_serves_only_its_own_client() {
    for is_h2 in [false, true] {
        for scheme in ["NTLM", "Negotiate", "ntlm", "Kerberos"] {
            let front = Front::new([Route { h2c: is_h2, ..route("a.test", &[intranet(is_h2).0]) }]);
            // This leaves a connection in the shared pool.
            assert_eq!(front.ask(get("a.test")).await.body, "nobody");

            let mut ada = front.send(get_with("a.test", &format!("Authorization: {scheme} ada\r\n"))).await;
            assert_eq!(ada.read().await.body, "ada");

            // A later request has no credentials, and must not return the connection to the shared pool either.
            for _ in 0..2 {
                assert_eq!(front.ask(get("a.test")).await.body, "nobody", "{scheme}, HTTP/2: {is_h2}");
                assert_eq!(ada.ask(get("a.test")).await.body, "ada", "{scheme}, HTTP/2: {is_h2}");
            }
        }
    }
}

#[tokio::test(flavor = "local")]
async fn a_client_stays_signed_in_among_several_tasks_until_it_leaves() {
    let (first, open_at_first) = intranet(false);
    let (second, open_at_second) = intranet(false);
    let (other_service, _) = intranet(false);
    let front = Front::new([route("a.test", &[first, second]), route("b.test", &[other_service])]);

    let mut ada = front.send(get_with("a.test", "Authorization: NTLM ada\r\n")).await;
    assert_eq!(ada.read().await.body, "ada");
    for _ in 0..4 {
        assert_eq!(ada.ask(get("b.test")).await.body, "nobody");
        assert_eq!(ada.ask(post("form")).await.body, "ada");
    }

    drop(ada);
    until(|| open_at_first.get() + open_at_second.get() == 0).await;
}

#[tokio::test(flavor = "local")]
async fn users_behind_a_trusted_proxy_do_not_share_a_sign_in() {
    let task = Manual::new();
    let front = Front::new([]);
    let routes = vec![route("a.test", &[task.1])];
    front.proxy.set_table(&Table { routes, trusted_proxies: vec!["127.0.0.1".into()], ..Table::default() });
    let from_office = |headers: &str| get_with("a.test", &format!("X-Forwarded-For: 192.0.2.1\r\n{headers}"));

    // A task may also refuse a page to a user whom it has signed in.
    for last in [OK, "HTTP/1.1 401 No\r\nWWW-Authenticate: NTLM\r\nContent-Length: 0\r\n\r\n"] {
        let mut balancer = front.send(from_office("Authorization: NTLM first\r\n")).await;
        let (mut connection, _) = task.request().await;
        connection.write("HTTP/1.1 401 Who\r\nWWW-Authenticate: NTLM second\r\nContent-Length: 0\r\n\r\n").await;
        assert_eq!(balancer.read().await.status(), 401);

        balancer.write(from_office("Authorization: NTLM third\r\n")).await;
        assert_eq!(connection.read().await.header("authorization"), Some("NTLM third"));
        connection.write(last).await;
        balancer.read().await;

        // The next request may be a colleague's.
        assert_eq!(connection.rest().await, "");
    }
}

#[tokio::test(flavor = "local")]
async fn a_sticky_cookie_outranks_a_signed_in_connection() {
    let mut rules = Route { sticky: true, ..route("a.test", &[echo("one"), echo("two")]) };
    for (index, backend) in rules.backends.iter_mut().enumerate() {
        backend.task = format!("web.{index}");
    }
    let front = Front::new([rules]);
    let mut ada = front.send(get_with("a.test", "Authorization: NTLM ada\r\n")).await;
    let signed_in = ada.read().await;

    let elsewhere = loop {
        let reply = front.ask(get("a.test")).await;
        if reply.backend() != signed_in.backend() {
            break reply;
        }
    };
    let cookie = elsewhere.header("set-cookie").unwrap().split(';').next().unwrap();
    assert_eq!(ada.ask(get_with("a.test", &format!("Cookie: {cookie}\r\n"))).await.backend(), elsewhere.backend());
}

#[tokio::test(flavor = "local")]
async fn a_challenge_reserves_the_connection_for_the_challenged_client() {
    let task = Manual::new();
    let front = Front::new([route("a.test", &[task.1])]);

    let mut ada = front.send(get("a.test/ada")).await;
    let (mut challenged, _) = task.request().await;
    challenged.write("HTTP/1.1 401 Who\r\nWWW-Authenticate: Basic, Negotiate\r\nContent-Length: 0\r\n\r\n").await;
    assert_eq!(ada.read().await.status(), 401);

    let _stranger = front.send(get("a.test/stranger")).await;
    assert!(task.request().await.1.head.starts_with("GET /stranger "));
    ada.write(get("a.test/again")).await;
    assert!(challenged.read().await.head.starts_with("GET /again "));
}
