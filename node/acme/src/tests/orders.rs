//! Accounts and orders at Pebble, which validates every challenge, and the errors of a faulty authority.

use std::time::Duration;

use futures::future::join_all;

use super::servers::{Knot, Pebble, identity, listeners, script, serve_https};
use crate::{Account, Directory, Dns, ErrorKind, ExternalAccount, Method};

#[tokio::test]
async fn each_challenge_yields_a_certificate() {
    let Some(pebble) = Pebble::start(None) else { return };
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
async fn a_failed_validation_names_its_cause_and_a_valid_one_is_reused() {
    let Some(pebble) = Pebble::start(None) else { return };
    let (account, host) = (pebble.register().await, "shop.example.com");
    let unpublished = account.order(host, Method::Http, |_| async { Err("no peer".into()) }).await.unwrap_err();
    assert_eq!((unpublished.kind, unpublished.to_string()), (ErrorKind::Publication, "no peer".into()));
    let failed = account.order(host, Method::Http, |_| async { Ok(()) }).await.unwrap_err();
    assert_eq!(failed.kind, ErrorKind::Validation);
    assert!(failed.to_string().contains("port 80") && failed.to_string().contains("did not match"), "{failed}");

    let first = pebble.order(&account, host, Method::Http).await.unwrap();
    let renewed = account.order(host, Method::Http, |_| async { Err("validated again".into()) }).await.unwrap();
    assert!(first.key != renewed.key && pebble.orders() == 4);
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

#[tokio::test]
async fn an_external_account_is_bound_and_kept_for_a_replacement() {
    let key = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ1-_";
    let Some(pebble) = Pebble::start_with(None, Some(("kid", key))) else { return };
    let register = |external| Account::register_with(pebble.directory.clone(), "admin@example.com", external);
    assert!(register(None).await.err().unwrap().to_string().contains("--eab-key-id"));
    let wrong = register(ExternalAccount::new("kid", "d3Jvbmc=").ok()).await.err().unwrap();
    assert_eq!(wrong.kind, ErrorKind::Refused);

    let pasted = format!("{}\r\n", key.replace("-_", "+/"));
    let account = register(Some(ExternalAccount::new("kid", &pasted).unwrap())).await.unwrap();
    let account = Account::decode(&account.encode()).unwrap().replacement("admin@example.com").await.unwrap();
    pebble.order(&account, "shop.example.com", Method::Http).await.unwrap();
    for (id, key) in [("", key), ("a b", key), ("kid", ""), ("kid", "hush!")] {
        assert!(!ExternalAccount::new(id, key).err().unwrap().to_string().contains("hush"));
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
        Account::register(Directory::new(url, Some(root.into())), "admin@example.com").await.err().unwrap()
    };
    let cases = [
        ("limited", ErrorKind::RateLimited, Some(90), "one  two (rateLimited)"),
        ("limited-until", ErrorKind::RateLimited, Some(7200), "429"),
        ("down", ErrorKind::Unreachable, Some(7 * 86_400), "503"),
        ("forbidden", ErrorKind::Refused, None, "(unauthorized)"),
        ("moved", ErrorKind::Refused, None, "302"),
        ("huge", ErrorKind::Unreachable, None, "limit"),
        ("bad-nonce-url", ErrorKind::Refused, None, "not an ACME directory"),
        ("page", ErrorKind::Refused, None, "not an ACME directory"),
    ];
    let errors = join_all(cases.map(|(path, ..)| register(format!("https://{address}/{path}"), &root))).await;
    for ((_, kind, seconds, text), error) in cases.into_iter().zip(errors) {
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
    let stored = r#"{"version":1,"directory":{"url":"d","root":null},"url":"u","key":"k"}"#;
    assert_eq!(Account::decode(stored.as_bytes()).unwrap().encode(), stored.as_bytes());
    assert!(Account::decode(stored.replace('1', "2").as_bytes()).is_err());
}
