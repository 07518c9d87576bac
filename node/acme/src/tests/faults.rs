//! Orders at Pebble through a relay that injects errors, and the answers that Pebble does not have.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};

use super::relay::{Relay, Request, Response};
use super::servers::Pebble;
use crate::{Account, ErrorKind, Method, RenewalInfo, ValidatedOrder};

const HOST: &str = "shop.example.com";
const CONTACT: &str = "admin@example.com";
/// The first segments of the paths that an order requests.
const STEPS: [&str; 8] = ["dir", "nonce-plz", "order-plz", "authZ", "chalZ", "my-order", "finalize-order", "certZ"];

/// Places one order for each of its requests. That request and the next ones get `fault`, `times` in all.
async fn fail_each_step(times: usize, fault: fn(&Request) -> Option<Response>) {
    let Some(pebble) = Pebble::start(None) else { return };
    let relay = Relay::start(&pebble);
    let account = relay.register().await;
    let hit = Arc::new(Mutex::new(Vec::new()));
    for step in 0.. {
        let mut seen = 0;
        let paths = hit.clone();
        relay.handle(move |request| {
            seen += 1;
            if seen == step + 1 {
                paths.lock().unwrap().push(request.path.split('/').nth(1).unwrap().to_owned());
            }
            if (step + 1..=step + times).contains(&seen) { fault(request) } else { Some(request.forward()) }
        });
        let host = format!("step{step}.example.com");
        let result = pebble.order(&account, &host, Method::Http).await;
        let hit = hit.lock().unwrap();
        assert_eq!(result.unwrap_or_else(|error| panic!("{hit:?}: {error}")).names, [host]);
        assert_eq!(pebble.issued(), step + 1, "{hit:?}");
        // A slow Pebble needs more polls, so the number of requests varies.
        if hit.last().is_some_and(|path| path == "certZ") || step > 40 {
            assert_eq!(BTreeSet::from_iter(hit.iter().map(String::as_str)), BTreeSet::from(STEPS));
            break;
        }
    }
}

#[tokio::test]
async fn an_outage_at_any_step_yields_one_certificate() {
    fail_each_step(2, |_| Some(Response::problem("503 No", "serverInternal"))).await;
}

#[tokio::test]
async fn a_lagging_replica_at_any_step_yields_one_certificate() {
    fail_each_step(1, |_| Some(Response::problem("404 No", "malformed"))).await;
}

#[tokio::test]
async fn rejected_nonces_at_any_step_yield_one_certificate() {
    fail_each_step(3, |_| Some(Response::problem("400 No\r\nreplay-nonce: stale", "badNonce"))).await;
}

#[tokio::test]
async fn a_short_rate_limit_at_any_step_yields_one_certificate() {
    fail_each_step(1, |_| Some(Response::problem("429 No\r\nretry-after: 0", "rateLimited"))).await;
}

#[tokio::test]
async fn a_lost_response_at_any_step_yields_one_certificate() {
    fail_each_step(1, |request| {
        request.forward();
        None
    })
    .await;
}

#[tokio::test]
async fn a_garbled_response_at_any_step_yields_one_certificate() {
    fail_each_step(1, |request| Some(Response { body: "<html>".into(), ..request.forward() })).await;
}

#[tokio::test]
async fn a_stored_order_is_continued_until_it_is_refused_for_an_hour() {
    let Some(pebble) = Pebble::start(None) else { return };
    let relay = Relay::start(&pebble);
    let account = relay.register().await;
    let validated = account.validate(HOST, Method::Http, None, |answer| pebble.publish(HOST, answer)).await.unwrap();
    let mut stored = serde_json::to_value(&validated).unwrap();
    let read = |stored: &Value| serde_json::from_value::<ValidatedOrder>(stored.clone()).unwrap();
    assert!(pebble.issued() == 0 && validated.belongs_to(&account) && !validated.belongs_to(&relay.register().await));

    relay.handle(|request| match request.path.starts_with("/certZ/") {
        true => Some(Response::problem("404 No\r\nretry-after: 90", "malformed")),
        false => Some(request.forward()),
    });
    assert_eq!(account.collect(&validated).await.unwrap_err().kind, ErrorKind::Refused);
    stored["validated_at"] = 0.into();
    assert_eq!(account.collect(&read(&stored)).await.unwrap_err().kind, ErrorKind::Abandoned);

    relay.handle(|request| Some(request.forward()));
    let elsewhere = Account::decode(&account.encode()).unwrap();
    assert_eq!(elsewhere.collect(&read(&stored)).await.unwrap().names, [HOST]);
    assert_eq!((pebble.orders(), pebble.issued()), (1, 1));
}

#[tokio::test]
async fn a_lost_account_is_told_from_an_outage() {
    let Some(pebble) = Pebble::start(None) else { return };
    let account = pebble.register().await;
    assert!(!account.is_refused(CONTACT).await);
    let mut stored: Value = serde_json::from_slice(&account.encode()).unwrap();
    stored["url"] = format!("{}ff", stored["url"].as_str().unwrap()).into();
    let lost = Account::decode(stored.to_string().as_bytes()).unwrap();
    assert!(lost.is_refused(CONTACT).await);
    assert_eq!(pebble.order(&lost, HOST, Method::Http).await.unwrap_err().kind, ErrorKind::UnknownAccount);
    pebble.order(&lost.replacement(CONTACT).await.unwrap(), HOST, Method::Http).await.unwrap();
    drop(pebble);
    assert!(!lost.is_refused(CONTACT).await);
}

#[tokio::test]
async fn renewal_information_is_read_and_an_order_names_what_it_replaces() {
    let Some(pebble) = Pebble::start(None) else { return };
    let relay = Relay::start(&pebble);
    let account = relay.register().await;
    let first = pebble.order(&account, HOST, Method::Http).await.unwrap();
    let renew = || account.validate(HOST, Method::Http, Some(&first), |answer| pebble.publish(HOST, answer));
    assert!(RenewalInfo::of(&relay.directory).await.unwrap().is_none());
    account.collect(&renew().await.unwrap()).await.unwrap();

    let url = relay.directory.url.replace("/dir", "/info");
    let id = first.identifier().unwrap().to_string();
    let replaced = Arc::new(Mutex::new(Vec::new()));
    let named = replaced.clone();
    let info = format!("/info/{id}");
    let mut ends = ["2025-01-02T04:00:00Z", "2025-01-03T06:00:00.5+02:00"].to_vec();
    relay.handle(move |request| {
        if request.path == info {
            let body = json!({"suggestedWindow": {"start": "2025-01-02T04:00:00Z", "end": ends.pop()}}).to_string();
            return Some(Response { head: "200 OK\r\nretry-after: 1".into(), body });
        }
        if request.path == "/order-plz" {
            let signed: Value = serde_json::from_str(&request.body).unwrap();
            let payload = BASE64_URL_SAFE_NO_PAD.decode(signed["payload"].as_str().unwrap()).unwrap();
            let replaces = serde_json::from_slice::<Value>(&payload).unwrap()["replaces"].clone();
            named.lock().unwrap().push(replaces.clone());
            if !replaces.is_null() {
                return Some(Response::problem("409 No", "alreadyReplaced"));
            }
        }
        let mut response = request.forward();
        if request.path == "/dir" {
            response.body = response.body.replacen('{', &format!(r#"{{"renewalInfo": "{url}","#), 1);
        }
        Some(response)
    });
    let info = RenewalInfo::of(&relay.directory).await.unwrap().unwrap();
    let suggestion = info.suggestion(&first).await.unwrap();
    assert_eq!((suggestion.window, suggestion.interval), (1_735_790_400..1_735_876_800, Duration::from_secs(60)));
    assert!(info.suggestion(&first).await.unwrap_err().to_string().contains("window is invalid"));
    assert_ne!(account.collect(&renew().await.unwrap()).await.unwrap().key, first.key);
    assert_eq!(*replaced.lock().unwrap(), [json!(id), Value::Null]);
}
