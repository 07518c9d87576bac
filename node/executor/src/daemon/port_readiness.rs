//! Readiness of tasks that have no health check.
//!
//! Such a task receives traffic only once it listens on its ports; earlier connections would be refused. The check
//! reads the kernel's socket tables and never connects to the task.

use std::sync::Arc;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Health;
use rialto_node_base::sys::process::{Process, wall_ms};
use rialto_node_task::dir::{Image, Plan};
use rialto_primitives::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::health::HealthStatus;
use super::socket_table::{self, LISTEN};
use crate::daemon::supervisor::Supervisor;

/// After this time a task counts as ready anyway: the app file may name a port that the task never opens.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// The least polling interval. It grows with each reading of the socket tables.
const POLLS: Backoff = Backoff::new(Duration::from_millis(2), POLL_INTERVAL_MAX);
/// While a task has no TCP socket, the interval is its age divided by this number. Such polls are cheap.
const POLLS_PER_AGE: u32 = 16;

/// Returns the ports to wait for. There are none if the service or its image defines or disables a health check.
pub fn ports(plan: &Plan) -> &[u16] {
    let image = match &plan.image {
        Image::Host => None,
        Image::Layers(layers) => layers.health.as_ref(),
    };
    let mut tests = plan.container.health.iter().chain(image).filter_map(|health| health.test.as_ref());
    if tests.next().is_some() { &[] } else { &plan.listens }
}

/// Returns the health to report before the first poll.
pub fn first(plan: &Plan, started_at: u64) -> Health {
    match ports(plan) {
        [] => Health::None,
        _ if left(started_at).is_zero() => Health::None,
        _ => Health::Starting,
    }
}

/// Polls until the task listens, the timeout expires or the receiver is dropped.
pub fn watch(
    supervisor: &Arc<Supervisor>,
    claim: ClaimId,
    plan: &Plan,
    started_at: u64,
) -> Option<watch::Receiver<HealthStatus>> {
    let ports = ports(plan).to_vec();
    if first(plan, started_at) == Health::None {
        return None;
    }
    let dir = supervisor.dir(claim);
    let (sender, receiver) = watch::channel(HealthStatus::from(Health::Starting));
    supervisor.job(async move {
        let began = Instant::now();
        let end = began + left(started_at);
        let mut readings = 0;
        let mut init = None;
        while Instant::now() < end && !sender.is_closed() {
            init = init.or_else(|| dir.read_shim_info().ok()?.init);
            if let Some(init) = init.filter(|init| socket_table::is_used(*init)) {
                if listens(init, &ports) {
                    break;
                }
                readings += 1;
            }
            sleep((began.elapsed() / POLLS_PER_AGE).clamp(POLLS.delay(readings), POLL_INTERVAL_MAX)).await;
        }
        let _ = sender.send(Health::None.into());
    });
    Some(receiver)
}

fn left(started_at: u64) -> Duration {
    LISTEN_TIMEOUT.saturating_sub(Duration::from_millis(wall_ms().saturating_sub(started_at)))
}

/// Returns whether every port in `ports` has a listener in the network namespace of `init`.
fn listens(init: Process, ports: &[u16]) -> bool {
    let sockets = socket_table::of(init);
    ports.iter().all(|port| sockets.iter().any(|socket| socket.state == LISTEN && socket.port == *port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_ready_while_it_has_a_listener() {
        let me = Process::of(std::process::id() as i32).unwrap();
        let held = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = held.local_addr().unwrap().port();
        assert!(listens(me, &[port]));
        assert!(
            !listens(Process { start_time: me.start_time + 1, ..me }, &[port]),
            "another process with the same PID"
        );
        drop(held);
        assert!(!listens(me, &[port]));
    }
}
