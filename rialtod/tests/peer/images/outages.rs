//! Tests lookups and pulls while a registry, its token server, its CDN or its mirror fails.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use rialto_node::executor::images::{Images, Login, Registries, Settings};
use rialto_test_support::require_root;
use serde_json::json;

use super::support::mock::{Mock, Seen, reply, serving, silence};
use super::support::{Layer, Layout};

const CAUSE: &str = "the cause of the fault";
const SIGNATURE: &str = "signature-of-the-redirect";
const TOKEN: &str = "token-of-the-registry";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Status(u16),
    Silence,
}

/// Fails one of the requests to a group of servers.
#[derive(Default)]
struct Script {
    fault: Option<Fault>,
    /// The number of the request that fails, from 1.
    at: usize,
    /// Whether its repetitions fail too.
    lasts: bool,
    requests: usize,
    /// The server and the target of that request.
    failed: Option<(&'static str, String)>,
    /// The latest request has failed, so the client is waiting.
    is_waiting: bool,
}

type Shared = Arc<Mutex<Script>>;

impl Script {
    fn fault_for(&mut self, server: &'static str, seen: &Seen) -> Option<Response> {
        self.requests += 1;
        let request = Some((server, seen.target.clone()));
        self.is_waiting = self.requests == self.at || (self.lasts && self.failed == request);
        if !self.is_waiting {
            return None;
        }

        self.failed = request;
        Some(match self.fault? {
            Fault::Silence => silence(),
            Fault::Status(status) => {
                let status = axum::http::StatusCode::from_u16(status).unwrap();
                (status, format!("{CAUSE} at {} for {}", seen.target, seen.authorization)).into_response()
            }
        })
    }
}

async fn scripted(
    script: &Shared,
    server: &'static str,
    respond: impl Fn(&Seen) -> Response + Send + Sync + 'static,
) -> Mock {
    let script = script.clone();
    Mock::start(move |seen| {
        let fault = script.lock().unwrap().fault_for(server, seen);
        fault.unwrap_or_else(|| respond(seen))
    })
    .await
}

/// Makes Tokio's clock run fast while the client waits. A paused clock would also cut the good requests short.
fn skip_waits(script: &Shared) {
    let script = script.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            if script.lock().unwrap().is_waiting {
                tokio::time::pause();
                // The clock moves at the first poll.
                let _ = tokio::time::advance(Duration::from_millis(200)).now_or_never();
                tokio::time::resume();
            }
        }
    });
}

fn image() -> Layout {
    Layout::new().image(&[Layer::new().file("a", b"x").done()], json!({}))
}

fn store(data: &Path, registries: Registries) -> Images {
    Images::with(data, Settings { registries, free_bytes_min: Some(0), ..Default::default() }).unwrap()
}

fn mirrored(registry: SocketAddr, mirror: SocketAddr) -> Registries {
    toml::from_str(&format!("[host.\"{registry}\"]\nmirrors = [\"{mirror}\"]")).unwrap()
}

/// Makes the requests of a deploy on a new machine.
async fn deploy(name: &str) -> Result<(), String> {
    let data = tempfile::tempdir().unwrap();
    let images = store(data.path(), Registries::default());
    let digest = images.look_up(name).await.map_err(|error| error.to_string())?;
    let pulled = images.pull(name, &[], &()).await.map_err(|error| error.to_string())?;
    assert_eq!(pulled.digest, digest);
    Ok(())
}

#[tokio::test]
async fn each_failed_request_is_retried_or_reported_with_its_host_and_cause() {
    if !require_root() {
        return;
    }
    let script = Shared::default();
    skip_waits(&script);

    let granted = |_: &Seen| json!({"token": "", "access_token": TOKEN}).to_string().into_response();
    let tokens = scripted(&script, "tokens", granted).await;
    let layout = image();
    let cdn = scripted(&script, "cdn", serving(&layout)).await;
    let serve = serving(&layout);
    let challenge = format!(r#"Bearer realm="http://{}/token""#, tokens.address);
    let storage = cdn.address;
    let respond = move |seen: &Seen| {
        if seen.authorization != format!("Bearer {TOKEN}") {
            reply(401, "www-authenticate", &challenge, "")
        } else if seen.target.contains("/blobs/") {
            reply(307, "location", &format!("http://{storage}{}?signature={SIGNATURE}", seen.target), "")
        } else {
            serve(seen)
        }
    };
    let registry = scripted(&script, "registry", respond).await;

    deploy(&registry.image()).await.unwrap();
    let requests = script.lock().unwrap().requests;
    assert_eq!((tokens.count("GET", "service="), cdn.seen().len()), (0, 2));

    for at in 1..=requests {
        for fault in [Fault::Status(403), Fault::Status(503), Fault::Silence] {
            for lasts in [false, true] {
                *script.lock().unwrap() = Script { fault: Some(fault), at, lasts, ..Script::default() };
                let result = deploy(&registry.image()).await;
                let (server, target) = script.lock().unwrap().failed.clone().unwrap();
                let case = format!("{fault:?} for request {at}, {target} at {server}, lasting {lasts}: {result:?}");
                let Err(error) = result else {
                    assert!(!lasts, "{case}");
                    continue;
                };

                let host = match server {
                    "tokens" => tokens.address,
                    "cdn" => cdn.address,
                    _ => registry.address,
                };
                let cause = if fault == Fault::Silence { "did not answer" } else { CAUSE };
                assert!(lasts || fault == Fault::Status(403), "{case}");
                assert!(error.contains(&host.to_string()) && error.contains(cause), "{case}");
                assert!(!error.contains(SIGNATURE) && !error.contains(TOKEN), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn a_silent_mirror_gets_one_request() {
    if !require_root() {
        return;
    }
    let script = Shared::default();
    skip_waits(&script);
    let layout = image();
    let registry = scripted(&script, "registry", serving(&layout)).await;
    let mirror = scripted(&script, "mirror", serving(&layout)).await;

    // The mirror falls silent at the lookup, the pull's tag, the manifest or the configuration.
    for at in 1..=4 {
        *script.lock().unwrap() = Script { fault: Some(Fault::Silence), at, ..Script::default() };
        let before = mirror.seen().len();
        let data = tempfile::tempdir().unwrap();
        let images = store(data.path(), mirrored(registry.address, mirror.address));

        images.look_up(&registry.image()).await.unwrap();
        images.pull(&registry.image(), &[], &()).await.unwrap();
        images.look_up(&registry.image()).await.unwrap();
        assert_eq!(mirror.seen().len() - before, at);
    }
}

#[tokio::test]
async fn a_skipped_mirror_is_used_again_if_the_registry_is_down_or_denies_access() {
    for status in [503, 403] {
        let script = Arc::new(Mutex::new(Script { fault: Some(Fault::Silence), at: 1, ..Script::default() }));
        skip_waits(&script);
        let registry = scripted(&script, "registry", move |_| reply(status, "server", "mock", "")).await;
        let mirror = scripted(&script, "mirror", serving(&image())).await;
        let data = tempfile::tempdir().unwrap();
        let images = store(data.path(), mirrored(registry.address, mirror.address));

        images.look_up(&registry.image()).await.unwrap();
        assert_eq!(mirror.seen().len(), 2);

        // The mirror now comes first again.
        let before = registry.seen().len();
        images.look_up(&registry.image()).await.unwrap();
        assert_eq!(registry.seen().len(), before);
    }
}

#[tokio::test]
async fn a_lookup_and_a_login_outlast_a_passing_error_and_a_short_rate_limit() {
    for status in [429, 503] {
        let script = Shared::default();
        let fail_first = || Script { fault: Some(Fault::Status(status)), at: 1, ..Script::default() };
        let registry = scripted(&script, "registry", |_| "{}".into_response()).await;
        let data = tempfile::tempdir().unwrap();
        let images = store(data.path(), Registries::default());

        *script.lock().unwrap() = fail_first();
        let login = Login { user: "ada".into(), password: "secret".into() };
        images.enter(&registry.address.to_string(), login).await.unwrap();

        // Without a digest in the response to HEAD, the second request fetches the manifest.
        *script.lock().unwrap() = Script { at: 2, ..fail_first() };
        images.look_up(&registry.image()).await.unwrap();
        assert_eq!(script.lock().unwrap().requests, 4);
    }
}
