//! Tests the registry client against scripted registries: redirects, credentials, quotas, mirrors and platforms.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::response::{IntoResponse, Response};
use rialto_node::executor::images::{Images, Registries, Settings};
use rialto_test_support::require_root;
use serde_json::{Value, json};

use super::support::mock::{Mock, Seen, reply, serving};
use super::support::*;

/// `ada:secret`.
const BASIC: &str = "Basic YWRhOnNlY3JldA==";

fn image() -> Layout {
    Layout::new().image(&[Layer::new().file("a", b"x").done()], json!({}))
}

/// Opens a store with a `[registries]` section and a Docker configuration.
fn store(data: &Path, settings: &str, docker: Value) -> Images {
    let file = data.join("config.json");
    fs::write(&file, docker.to_string()).unwrap();
    let registries = Registries { credentials: Some(file), ..toml::from_str(settings).unwrap() };
    Images::with(data, Settings { registries, free_bytes_min: Some(0), ..Default::default() }).unwrap()
}

fn redirect(to: std::net::SocketAddr, seen: &Seen) -> Response {
    reply(307, "location", &format!("http://{to}{}", seen.target), "")
}

fn challenge(token_server: std::net::SocketAddr) -> Response {
    reply(401, "www-authenticate", &format!(r#"Bearer realm="http://{token_server}/token",service="s""#), "")
}

async fn token_server(token: &'static str) -> Mock {
    Mock::start(move |_| json!({"token": token}).to_string().into_response()).await
}

#[tokio::test]
async fn credentials_and_tokens_stay_at_their_origins() {
    if !require_root() {
        return;
    }
    // The registry redirects to a CDN, which redirects to itself and then to a second registry with its own tokens.
    let (own_tokens, other_tokens) = (token_server("own").await, token_server("other").await);
    let (serve, realm) = (serving(&image()), other_tokens.address);
    let other =
        Mock::start(move |seen| if seen.authorization == "Bearer other" { serve(seen) } else { challenge(realm) })
            .await;
    let next = other.address;
    let cdn = Mock::start(move |seen| match seen.target.starts_with("/hop") {
        true => redirect(next, seen),
        false => reply(302, "location", &format!("/hop{}", seen.target), ""),
    })
    .await;
    let (next, realm) = (cdn.address, own_tokens.address);
    let registry =
        Mock::start(
            move |seen| if seen.authorization == "Bearer own" { redirect(next, seen) } else { challenge(realm) },
        )
        .await;
    let data = tempfile::tempdir().unwrap();
    let auths = json!({"auths": {registry.address.to_string(): {"username": "ada", "password": "secret"}}});
    store(data.path(), "", auths).pull(&registry.image(), &[], &()).await.unwrap();
    for (mock, allowed) in [(&own_tokens, BASIC), (&cdn, ""), (&other_tokens, ""), (&other, "Bearer other")] {
        let seen = mock.seen();
        assert!(seen.iter().any(|seen| seen.authorization == allowed), "{seen:?}");
        assert!(seen.iter().all(|seen| ["", allowed].contains(&seen.authorization.as_str())), "{seen:?}");
    }
}

#[tokio::test]
async fn neither_a_redirect_nor_a_token_server_passes_a_secret_on() {
    let stranger = Mock::start(|_| reply(401, "www-authenticate", r#"Basic realm="x""#, "")).await;
    let next = stranger.address;
    let redirecting = Mock::start(move |seen| redirect(next, seen)).await;
    let realm = redirecting.address;
    let challenging = Mock::start(move |_| challenge(realm)).await;
    for entry in [json!({"username": "ada", "password": "secret"}), json!({"identitytoken": "secret"})] {
        for registry in [&redirecting, &challenging] {
            let data = tempfile::tempdir().unwrap();
            let images = store(data.path(), "", json!({"auths": {registry.address.to_string(): &entry}}));
            let error = images.resolve(&registry.image()).await.unwrap_err().to_string();
            assert!(error.contains("denied access"), "{error}");
        }
    }
    assert!(redirecting.seen().iter().any(|seen| seen.body.contains("refresh_token=secret")));
    let seen = stranger.seen();
    // Two of the four denied requests are HEAD, and are repeated as GET for the reason.
    assert!(seen.len() == 6 && seen.iter().all(|seen| seen.authorization.is_empty()), "{seen:?}");
    assert!(!format!("{seen:?}").contains("secret"), "{seen:?}");

    let circle = Mock::start(|seen| reply(307, "location", &seen.target, "")).await;
    let data = tempfile::tempdir().unwrap();
    let error = store(data.path(), "", json!({})).resolve(&circle.image()).await.unwrap_err().to_string();
    assert!(error.contains("too many times") && circle.seen().len() == 11, "{error}");
}

#[tokio::test]
async fn tags_are_resolved_by_head_and_a_manifest_is_fetched_once() {
    if !require_root() {
        return;
    }
    let too_deep = Layout::new().plain().image(&vec![Layer::new().done(); 501], json!({}));
    for (layout, works, supports_head) in [(image(), true, true), (too_deep, false, true), (image(), true, false)] {
        let serve = serving(&layout);
        let respond = move |seen: &Seen| match seen.method == "HEAD" && !supports_head {
            true => reply(405, "allow", "GET", ""),
            false => serve(seen),
        };
        let (registry, data) = (Mock::start(respond).await, tempfile::tempdir().unwrap());
        let images = store(data.path(), "", json!({}));
        images.resolve(&registry.image()).await.unwrap();
        assert_eq!(registry.count("GET", "/manifests/"), usize::from(!supports_head));
        for _ in 0..3 {
            assert_eq!(images.pull(&registry.image(), &[], &()).await.is_ok(), works);
        }
        assert_eq!(registry.count("GET", "/manifests/"), if supports_head { 1 } else { 4 });
    }
}

#[tokio::test]
async fn retry_after_is_obeyed() {
    if !require_root() {
        return;
    }
    // A long limit fails the pull and stops all further requests.
    let serve = serving(&image());
    let limited = |seconds| reply(429, "retry-after", seconds, "pull quota exceeded");
    let registry = Mock::start(move |seen| if seen.method == "HEAD" { serve(seen) } else { limited("3600") }).await;
    let data = tempfile::tempdir().unwrap();
    let images = store(data.path(), "", json!({}));
    for name in [registry.image(), registry.image(), format!("{}/other:1", registry.address)] {
        let error = images.pull(&name, &[], &()).await.unwrap_err().to_string();
        assert!(error.contains("pull quota exceeded") && error.contains("paused for 3"), "{error}");
    }
    assert_eq!(registry.seen().len(), 2);

    // The pull waits for a short one.
    let (serve, is_first) = (serving(&image()), AtomicBool::new(true));
    let respond = move |seen: &Seen| match seen.target.contains("/blobs/") && is_first.swap(false, Ordering::SeqCst) {
        true => limited("3"),
        false => serve(seen),
    };
    let (registry, started) = (Mock::start(respond).await, Instant::now());
    images.pull(&registry.image(), &[], &()).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(3));
    assert_eq!(registry.count("GET", "/blobs/"), 3);
}

#[tokio::test]
async fn a_mirror_has_a_path_and_learns_the_upstream_registry() {
    for (path, expected) in [("hub", "/v2/hub/web/"), ("hub", "/hub/v2/web/"), ("api/v2/hub/", "/api/v2/hub/web/")] {
        let (serve, upstream) = (serving(&image()), Mock::start(|_| reply(500, "server", "mock", "")).await);
        let respond = move |seen: &Seen| match seen.target.starts_with(expected) {
            true => serve(seen),
            false => reply(404, "server", "mock", ""),
        };
        let (mirror, data) = (Mock::start(respond).await, tempfile::tempdir().unwrap());
        let settings = format!("[host.\"{}\"]\nmirrors = [\"{}/{path}\"]", upstream.address, mirror.address);
        store(data.path(), &settings, json!({})).resolve(&upstream.image()).await.unwrap();
        let target = format!("{expected}manifests/1?ns=127.0.0.1%3A{}", upstream.address.port());
        assert_eq!((mirror.seen().pop().unwrap().target, upstream.seen().len()), (target, 0));
    }
}

#[tokio::test]
async fn the_baseline_cpu_variant_is_chosen() {
    if !require_root() {
        return;
    }
    let own = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let (newest, layer) = (format!("{own}/v4"), |text: &[u8]| Layer::new().file("which", text).done());
    let index = Layout::new().index(&[(&newest, layer(b"newest")), (own, layer(b"baseline"))]);
    let (registry, data) = (Mock::start(serving(&index)).await, tempfile::tempdir().unwrap());
    let images = store(data.path(), "", json!({}));
    images.pull(&registry.image(), &[], &()).await.unwrap();
    let layers = images.configuration(&registry.image()).unwrap().layers;
    assert_eq!(layers[0].hex(), hex(&layer(b"baseline")));
}

#[tokio::test]
async fn the_size_limit_is_settable() {
    let (registry, data) = (Mock::start(serving(&image())).await, tempfile::tempdir().unwrap());
    let images = Images::with(data.path(), Settings { bytes_max: Some(100), ..Default::default() }).unwrap();
    let error = images.pull(&registry.image(), &[], &()).await.unwrap_err().to_string();
    assert!(error.contains("larger than 100 bytes") && error.contains("--max-image-size"), "{error}");
    assert_eq!(registry.count("GET", "/blobs/"), 0);
}

/// Helpers are found through `PATH`, so the test runs itself again with another one.
#[tokio::test]
async fn a_credential_helper_supplies_the_password() {
    const MARKER: &str = "RIALTO_TEST_HAS_HELPERS";
    if std::env::var_os(MARKER).is_none() {
        let dir = tempfile::tempdir().unwrap();
        for (name, script) in [("good", r#"echo '{"Username":"ada","Secret":"secret"}'"#), ("broken", "exit 9")] {
            let file = dir.path().join(format!("docker-credential-{name}"));
            fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
        }
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.arg("a_credential_helper_supplies_the_password").env(MARKER, "1").env("PATH", dir.path());
        let printed = String::from_utf8(test.output().unwrap().stdout).unwrap();
        assert!(printed.contains("ok. 1 passed"), "{printed}");
        return;
    }
    let serve = serving(&image());
    let registry = Mock::start(move |seen| match seen.authorization == BASIC {
        true => serve(seen),
        false => reply(401, "www-authenticate", r#"Basic realm="x""#, ""),
    })
    .await;
    let host = registry.address.to_string();
    for (docker, failure) in [
        (json!({"credsStore": "good"}), None),
        (json!({"credsStore": "broken", "credHelpers": {&host: "good"}}), None),
        (json!({"credsStore": "absent", "auths": {&host: {"username": "ada", "password": "secret"}}}), None),
        (json!({"credsStore": "broken"}), Some("docker-credential-broken failed")),
        (json!({"credHelpers": {"other.example": "good"}}), Some("has none for it")),
    ] {
        let data = tempfile::tempdir().unwrap();
        match (store(data.path(), "", docker.clone()).resolve(&registry.image()).await, failure) {
            (Ok(_), None) => {}
            (Err(error), Some(text)) if error.to_string().contains(text) => {}
            (other, _) => panic!("{docker}: {other:?}"),
        }
    }
}
