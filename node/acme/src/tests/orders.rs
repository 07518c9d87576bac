//! Accounts and orders at Pebble, which validates every challenge, and the errors of a faulty authority.

use std::time::Duration;

use super::servers::{Knot, Pebble, identity, listeners, script, serve_https};
use crate::{Account, Challenge, Directory, Dns, ErrorKind, Method};

#[tokio::test]
async fn each_challenge_yields_a_certificate() {
    let Some(pebble) = Pebble::start(None) else { return };
    let unbound = Account::register(pebble.directory.clone(), "admin@example.com", None).await.err().unwrap();
    assert!(unbound.to_string().contains("requires an external account binding"), "{unbound}");
    let account = pebble.register().await;

    let (calls, api) = (pebble.folder.path().join("calls"), pebble.dns_api);
    let body = format!(
        r#"echo "$1 $2" >>{}
        [ "$1" = present ] && verb=set || verb=clear
        curl -fsS --noproxy '*' -d "{{\"host\": \"$2\", \"value\": \"$3\"}}" "http://{api}/$verb-txt""#,
        calls.display()
    );
    let dns = Dns::command(script(pebble.folder.path().join("hook"), &body)).checked_at(Some(pebble.dns));
    for (host, method) in
        [("a.example.com", Method::Http), ("b.example.com", Method::TlsAlpn), ("*.example.com", Method::Dns(&dns))]
    {
        let certificate = pebble.order(&account, host, method).await.unwrap();
        assert_eq!(certificate.names, [host]);
        assert_eq!(certificate.chain.matches("BEGIN CERTIFICATE").count(), 2);
    }
    let expected = "present _acme-challenge.example.com.\ncleanup _acme-challenge.example.com.\n";
    assert_eq!(std::fs::read_to_string(calls).unwrap(), expected);

    let wildcard = pebble.order(&account, "*.example.com", Method::Http).await.unwrap_err();
    assert_eq!((wildcard.kind, pebble.orders()), (ErrorKind::Invalid, 3));
}

#[tokio::test]
async fn an_interrupted_order_is_resumed_and_a_failed_one_is_not() {
    let Some(pebble) = Pebble::start(None) else { return };
    let (account, host) = (pebble.register().await, "shop.example.com");
    // The hook's error carries the order's URL out.
    let interrupt = async |host| {
        let stop = |challenge: Challenge| async { Err(challenge.order) };
        account.order(host, Method::Http, None, stop).await.unwrap_err().to_string()
    };
    let resume = async |url: &str| account.order(host, Method::Http, Some(url), |_| async { Ok(()) }).await;

    let (failing, foreign) = (interrupt(host).await, interrupt("other.example.com").await);
    let thumbprint = std::mem::take(&mut *pebble.thumbprint.lock().unwrap());
    let failed = resume(&failing).await.unwrap_err();
    assert_eq!((failed.kind, pebble.orders()), (ErrorKind::Validation, 2));
    assert!(failed.to_string().contains("port 80") && failed.to_string().contains("did not match"), "{failed}");

    *pebble.thumbprint.lock().unwrap() = thumbprint;
    let pending = interrupt(host).await;
    resume(&pending).await.unwrap();
    assert_eq!(pebble.orders(), 3);

    // Each of these needs a new order.
    for (before, url) in (3..).zip([&failing, &foreign, &pending, &format!("{pending}-unknown"), "no URL"]) {
        assert_eq!(resume(url).await.unwrap().names, [host]);
        assert_eq!(pebble.orders(), before + 1, "{url}");
    }
}

#[tokio::test]
async fn rfc_2136_validates_a_wildcard_and_a_delegated_name() {
    let Some(knot) = Knot::start() else { return };
    let Some(pebble) = Pebble::start(Some(knot.address)) else { return };
    let account = pebble.register().await;
    let dns = Dns::rfc2136(knot.address.to_string(), Knot::KEY.parse().unwrap()).checked_at(Some(knot.address));
    for host in ["*.apps.example.com", "alias.example.com"] {
        assert_eq!(pebble.order(&account, host, Method::Dns(&dns)).await.unwrap().names, [host]);
    }
}

fn faulty_authority(path: &str) -> (String, String) {
    let problem = |kind| format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}", "detail": "one\n\u001btwo"}}"#);
    let dates = "date: Sun, 31 Dec 2000 23:00:00 GMT\r\nretry-after: Mon, 01 Jan 2001 01:00:00 GMT";
    match path {
        "/limited" => ("429 No\r\nretry-after: 90".into(), problem("rateLimited")),
        "/limited-until" => (format!("429 No\r\n{dates}"), String::new()),
        "/down" => (format!("503 No\r\nretry-after: {}", u64::MAX), "<html>".into()),
        "/forbidden" => ("403 No".into(), problem("unauthorized")),
        "/moved" => ("302 No\r\nlocation: /limited".into(), String::new()),
        "/huge" => ("200 OK".into(), " ".repeat(300_000)),
        "/bad-nonce-url" => ("200 OK".into(), r#"{"newNonce": "a b", "newAccount": "/", "newOrder": "/"}"#.into()),
        _ => ("200 OK".into(), "<html>".into()),
    }
}

#[tokio::test]
async fn errors_name_their_cause() {
    let [listener] = listeners();
    let address = listener.local_addr().unwrap();
    let (root, key) = identity(address);
    serve_https(listener, root.clone(), key, faulty_authority);
    let register = async |url: String, root: &str| {
        Account::register(Directory::new(url, Some(root.into())), "admin@example.com", None).await.err().unwrap()
    };
    for (path, kind, seconds, text) in [
        ("limited", ErrorKind::RateLimited, Some(90), "one  two (rateLimited)"),
        ("limited-until", ErrorKind::RateLimited, Some(7200), "429"),
        ("down", ErrorKind::Unreachable, Some(7 * 86_400), "503"),
        ("forbidden", ErrorKind::Refused, None, "(unauthorized)"),
        ("moved", ErrorKind::Refused, None, "302"),
        ("huge", ErrorKind::Unreachable, None, "limit"),
        ("bad-nonce-url", ErrorKind::Refused, None, "not an ACME directory"),
        ("page", ErrorKind::Refused, None, "not an ACME directory"),
    ] {
        let error = register(format!("https://{address}/{path}"), &root).await;
        assert_eq!((error.kind, error.retry_after), (kind, seconds.map(Duration::from_secs)), "{error}");
        assert!(error.to_string().contains(text), "{error}");
    }
    let untrusted = register(format!("https://{address}/"), &identity(address).0).await;
    assert!(untrusted.kind == ErrorKind::Unreachable && untrusted.to_string().contains("certificate"), "{untrusted}");
    for (url, root) in
        [(format!("http://{address}/"), &root[..]), ("a b".into(), &root), (format!("https://{address}/"), "x")]
    {
        assert_eq!(register(url, root).await.kind, ErrorKind::Invalid);
    }
}

#[test]
fn the_stored_account_is_stable() {
    let stored = r#"{"version":1,"directory":{"url":"d","root":null},"url":"u","thumbprint":"t","key":"k"}"#;
    assert_eq!(Account::decode(stored.as_bytes()).unwrap().encode(), stored.as_bytes());
    assert!(Account::decode(stored.replace('1', "2").as_bytes()).is_err());
}
