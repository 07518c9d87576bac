//! Tests health checks, and the port check of tasks that have none. Skipped without root.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use super::support::session::{exec, with, words};
use super::support::{Peer, containers_run, host, script};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::{Health, TaskSpec};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tokio::time::timeout;

fn check(test: HealthTest) -> HealthCheck {
    HealthCheck {
        test: Some(test),
        interval_ms: Some(60),
        timeout_ms: Some(2_000),
        retries: Some(2),
        ..Default::default()
    }
}

async fn health(peer: &mut Peer, claim: ClaimId, wanted: Health) {
    peer.until(claim, |report| matches!(report, TaskReport::Running { health, .. } if *health == wanted)).await;
}

/// Waits until the task is reported unhealthy with this message.
async fn ailment(peer: &mut Peer, claim: ClaimId, wanted: &str) {
    let is_it = |report: &TaskReport| matches!(report, TaskReport::Running { health: Health::Unhealthy, ailment, .. } if ailment.as_deref() == Some(wanted));
    peer.until(claim, is_it).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_is_reported_and_survives_a_daemon_restart() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let sick = with(host(&["sleep", "600"]), |c| c.health = Some(check(HealthTest::Shell("test -e /tmp/well".into()))));
    let claim = peer.start(sick);
    health(&mut peer, claim, Health::Starting).await;
    ailment(&mut peer, claim, "the command exited with code 1").await;
    exec(&peer, claim, &["touch", "/tmp/well"]).await;
    health(&mut peer, claim, Health::Healthy).await;
    let found = peer.restart().await;
    let is_healthy = |report: &TaskReport| matches!(report, TaskReport::Running { health: Health::Healthy, .. });
    assert!(found.iter().any(|(of, report)| *of == claim && is_healthy(report)), "{found:?}");
    exec(&peer, claim, &["rm", "/tmp/well"]).await;
    health(&mut peer, claim, Health::Unhealthy).await;

    // Failures in the start period do not count. A check that times out has failed.
    let slow = HealthCheck {
        start_period_ms: Some(600_000),
        start_interval_ms: Some(50),
        timeout_ms: Some(100),
        ..check(HealthTest::Command(words(&["sh", "-c", "test -e /tmp/well || sleep 100"])))
    };
    let claim = peer.start(with(host(&["sleep", "600"]), |c| c.health = Some(slow)));
    health(&mut peer, claim, Health::Starting).await;
    exec(&peer, claim, &["sleep", "0.5"]).await;
    exec(&peer, claim, &["touch", "/tmp/well"]).await;
    health(&mut peer, claim, Health::Healthy).await;

    let (port, tls_port) = (serve_status(|stream| stream), serve_status(with_self_signed_tls));
    let https = |port, path: &str| HealthTest::Https { port, path: path.into() };
    let http = |path: &str| HealthTest::Http { port, path: path.into() };
    for test in [http("/good"), https(tls_port, "/good"), HealthTest::Tcp { port }] {
        let claim = peer.start(with(host(&["sleep", "600"]), |c| c.health = Some(check(test))));
        health(&mut peer, claim, Health::Healthy).await;
    }
    let hangs = HealthCheck { timeout_ms: Some(100), ..check(HealthTest::Command(words(&["sleep", "100"]))) };
    let fail = [
        (check(http("/bad")), format!("GET /bad on port {port} returned status 500")),
        (check(https(tls_port, "/bad")), format!("GET /bad on port {tls_port} returned status 500")),
        (check(HealthTest::Tcp { port: 1 }), "cannot connect to port 1".into()),
        (
            check(HealthTest::Shell("no-such-program".into())),
            "the command exited with code 127: it was not found in the image".into(),
        ),
        (hangs, "the check timed out after 100ms".into()),
    ];
    for (check, wanted) in fail {
        let claim = peer.start(with(host(&["sleep", "600"]), |c| c.health = Some(check)));
        ailment(&mut peer, claim, &wanted).await;
    }
    peer.close().await;
}

/// Serves HTTP on a loopback port, which it returns. Only the path `/good` succeeds.
fn serve_status<S: Read + Write + 'static>(wrap: fn(TcpStream) -> S) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = wrap(stream.unwrap());
            let mut request = [0; 1024];
            let count = stream.read(&mut request).unwrap_or(0);
            let good = request[..count].starts_with(b"GET /good ");
            let _ = write!(stream, "HTTP/1.1 {}\r\n\r\n", if good { "204 x" } else { "500 x" });
        }
    });
    port
}

fn with_self_signed_tls(stream: TcpStream) -> StreamOwned<ServerConnection, TcpStream> {
    let made = rcgen::generate_simple_self_signed(["another.example".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = builder.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_health_check_that_times_out_leaves_no_process() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    // The first check hangs with a child, an orphan in its own session and a process that ignores signals.
    let hangs = "test -e /tmp/hung && exit; (setsid sleep 301 &); (trap '' HUP TERM; sleep 302) & \
                 touch /tmp/hung; sleep 303 || exit 1";
    let hangs = HealthCheck {
        interval_ms: Some(600_000),
        start_interval_ms: Some(50),
        ..check(HealthTest::Shell(hangs.into()))
    };
    // The task's first process reaps no orphans, and its other process must survive.
    let claim = peer.start(with(script("sleep 601 & exec sleep 600"), |c| c.health = Some(hangs)));
    health(&mut peer, claim, Health::Healthy).await;
    // The count includes zombies.
    let count = || std::fs::read_to_string(peer.cgroup_file(claim, "pids", "pids.current")).unwrap();
    let settled = async {
        while count() != "2\n" {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(timeout(Duration::from_secs(20), settled).await.is_ok(), "the task has {} processes", count());
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_without_a_check_is_starting_until_it_listens() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let bind = || TcpListener::bind("127.0.0.1:0").unwrap();
    let ports = [bind(), bind()].map(|listener| listener.local_addr().unwrap().port());
    let listening = |ports: &[u16]| TaskSpec { listens: ports.to_vec(), ..host(&["sleep", "600"]) };
    let never = peer.start(listening(&ports[..1]));
    health(&mut peer, never, Health::Starting).await;
    let soon = peer.start(listening(&ports[1..]));
    health(&mut peer, soon, Health::Starting).await;
    let _held = TcpListener::bind(("127.0.0.1", ports[1])).unwrap();
    health(&mut peer, soon, Health::None).await;
    // Disabling the health check also disables the port check.
    let nothing = with(listening(&ports[..1]), |c| c.health = Some(check(HealthTest::Nothing)));
    let unchecked = peer.start(nothing);
    let first = peer.running(unchecked).await;
    assert!(matches!(first, TaskReport::Running { health: Health::None, .. }), "{first:?}");
    // An app file may name a port that the task never opens.
    health(&mut peer, never, Health::None).await;
    peer.close().await;
}
