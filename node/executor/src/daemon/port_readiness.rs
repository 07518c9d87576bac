//! Adds the state of a task's ports to its health.
//!
//! A task is not ready until others can reach its [required ports](rialto_data::model::TaskOptions::required_ports). A
//! task without a health check also gets some time to open its other ports, because earlier connections would be refused.
//! Those that stay closed are reported. The check reads the kernel's socket tables, and gives the task no connection.

use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Health;
use rialto_data::model::health::HealthTest;
use rialto_node_base::sys::process::{Process, wall_ms};
use rialto_node_task::dir::{Image, Plan};
use rialto_primitives::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;

use super::health::HealthStatus;
use super::ipv4_probe;
use super::listeners::{self, Destination, Misbinding};
use super::socket_table::{self, LISTEN, Socket};
use crate::daemon::supervisor::Supervisor;

/// After this time only required ports hold a task back: the app file may name a port that the task never opens.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time and the start period, a closed required port makes a task unhealthy. It ends shortly before a
/// replacement's deadline, so that the failure has a cause.
const REQUIRED_TIMEOUT: Duration = Duration::from_secs(110);
/// How long a required port may have only listeners that nobody reaches. Some databases listen on loopback while they
/// initialize.
const MISBOUND_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest polling intervals while a task is starting, and afterwards.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
const LATE_POLL_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The least polling interval. It grows with each reading of the socket tables.
const POLLS: Backoff = Backoff::new(Duration::from_millis(2), POLL_INTERVAL_MAX);
/// Within those limits, the interval is the task's age divided by this number.
const POLLS_PER_AGE: u32 = 16;

/// A port at which others have not been able to reach the task yet.
#[derive(Debug)]
struct ClosedPort {
    number: u16,
    is_required: bool,
    /// Whether the app file names it. A task on the host network also gets a port that it has not asked for.
    is_declared: bool,
    destination: Destination,
    /// Why nobody reaches the port's listeners. `None` if it has none.
    misbinding: Option<Misbinding>,
    /// The task's age since which the port has had such listeners.
    misbound_since: Option<Duration>,
}

/// The state of a task's ports.
#[derive(Debug, Default)]
struct Ports {
    closed: Vec<ClosedPort>,
    start_period: Duration,
    /// How often the socket tables have been read.
    readings: u32,
}

impl Ports {
    /// No port is watched if the service or its image disables the health check.
    fn of(plan: &Plan) -> Self {
        let image = match &plan.image {
            Image::Host => None,
            Image::Layers(layers) => layers.health.as_ref(),
        };
        let checks = || plan.container.health.iter().chain(image);
        if checks().find_map(|check| check.test.as_ref()) == Some(&HealthTest::Nothing) {
            return Self::default();
        }

        let address = plan.environment.get("RIALTO_ADDRESS").and_then(|text| text.parse().ok());
        let port = |number: u16| {
            let text = number.to_string();
            let is_in_ports =
                plan.environment.iter().any(|(name, value)| name.starts_with("RIALTO_PORT_") && *value == text);
            let is_required = plan.container.options().required_ports.contains(&number);
            let is_routed = plan.container.options().routed_host_ports.contains(&number);
            ClosedPort {
                number,
                is_required,
                is_declared: is_required || is_in_ports,
                destination: destination(address, plan.uses_host_network(), is_routed),
                misbinding: None,
                misbound_since: None,
            }
        };

        let mut numbers = plan.listens.clone();
        numbers.sort_unstable();
        numbers.dedup();
        Self {
            closed: numbers.into_iter().map(port).collect(),
            start_period: Duration::from_millis(checks().find_map(|check| check.start_period_ms).unwrap_or(0)),
            readings: 0,
        }
    }

    /// Looks at the task's sockets, if they matter, and returns its health. `checked` is the result of its health check.
    fn look(&mut self, init: Option<Process>, checked: &HealthStatus, age: Duration) -> HealthStatus {
        if checked.health.serves() && !self.closed.is_empty() {
            let init = init.filter(|init| socket_table::is_used(*init));
            self.readings = self.readings.saturating_add(u32::from(init.is_some()));
            let is_refused = |address| init.is_some_and(|init| ipv4_probe::is_refused(init, address));
            self.take_in(&init.map(socket_table::of).unwrap_or_default(), is_refused, age);
        }
        self.judge(checked, age)
    }

    fn take_in(&mut self, sockets: &[Socket], is_refused: impl Fn(SocketAddrV4) -> bool, age: Duration) {
        self.closed.retain_mut(|port| {
            let number = port.number;
            let mut misbinding = None;
            for socket in sockets.iter().filter(|socket| socket.state == LISTEN && socket.port == number) {
                match port.destination.check(socket.local, |address| is_refused(SocketAddrV4::new(address, number))) {
                    Ok(()) => return false,
                    Err(found) => misbinding = misbinding.max(Some(found)),
                }
            }

            port.misbinding = misbinding;
            port.misbound_since = misbinding.map(|_| port.misbound_since.unwrap_or(age));
            port.is_declared || age < LISTEN_TIMEOUT
        });
    }

    fn judge(&self, checked: &HealthStatus, age: Duration) -> HealthStatus {
        if !checked.health.serves() || self.closed.is_empty() {
            return checked.clone();
        }
        if checked.health == Health::None && age < LISTEN_TIMEOUT {
            return Health::Starting.into();
        }

        let required = || self.closed.iter().filter(|port| port.is_required);
        let is_overdue = |port: &ClosedPort| {
            age >= REQUIRED_TIMEOUT.saturating_add(self.start_period)
                || port.misbound_since.is_some_and(|since| age.saturating_sub(since) >= MISBOUND_TIMEOUT)
        };
        let health = match required().next() {
            None => checked.health,
            Some(_) if required().any(is_overdue) => Health::Unhealthy,
            Some(_) => Health::Starting,
        };

        let declared = self.closed.iter().filter(|port| port.is_declared);
        let reported: Vec<_> = declared.map(|port| (port.number, port.misbinding)).collect();
        HealthStatus { health, ailment: listeners::describe(&reported) }
    }

    /// The time until the next look.
    fn pause(&self, health: Health, age: Duration) -> Duration {
        let longest = if health == Health::Starting { POLL_INTERVAL_MAX } else { LATE_POLL_INTERVAL_MAX };
        (age / POLLS_PER_AGE).max(POLLS.delay(self.readings)).min(longest)
    }
}

/// Where clients connect to a port. `address` is the task's own, or on the host network its machine's.
fn destination(address: Option<IpAddr>, uses_host_network: bool, is_routed: bool) -> Destination {
    match address {
        Some(address) if !uses_host_network => Destination::Task(address),
        Some(address) if is_routed => Destination::Machine(address),
        _ => Destination::Any,
    }
}

/// Returns the health of a task that an earlier daemon has started. `checked` is the last result of its health check.
pub fn first(plan: &Plan, init: Option<Process>, started_at: u64, checked: Health) -> HealthStatus {
    Ports::of(plan).look(init, &checked.into(), age_of(started_at))
}

/// Follows a task's ports until all are open, and its health check if it has one. Dropping the receiver ends both.
pub fn watch(
    supervisor: &Arc<Supervisor>,
    claim: ClaimId,
    plan: &Plan,
    started_at: u64,
    mut checks: Option<watch::Receiver<HealthStatus>>,
) -> Option<watch::Receiver<HealthStatus>> {
    let mut ports = Ports::of(plan);
    if ports.closed.is_empty() {
        return checks;
    }

    let dir = supervisor.dir(claim);
    let mut init = dir.read_shim_info().ok().and_then(|info| info.init);
    let mut checked = checks.as_mut().map(|checks| checks.borrow_and_update().clone()).unwrap_or_default();
    // The wall clock may jump later.
    let (ran, began) = (age_of(started_at), std::time::Instant::now());
    let (sender, receiver) = watch::channel(ports.look(init, &checked, ran));

    supervisor.job(async move {
        while checks.is_some() || !ports.closed.is_empty() {
            let health = sender.borrow().health;
            let is_polling = checked.health.serves() && !ports.closed.is_empty();
            let pause = ports.pause(health, ran + began.elapsed());
            tokio::select! {
                () = sleep(pause), if is_polling => {}
                result = next_check(&mut checks) => match result {
                    Some(result) => checked = result,
                    None => return,
                },
                () = sender.closed() => return,
            }

            init = init.or_else(|| dir.read_shim_info().ok()?.init);
            let now = ports.look(init, &checked, ran + began.elapsed());
            sender.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
        }
    });
    Some(receiver)
}

/// Waits for the next result of a health check. Returns `None` if the check has ended.
async fn next_check(checks: &mut Option<watch::Receiver<HealthStatus>>) -> Option<HealthStatus> {
    let Some(checks) = checks else { return std::future::pending().await };
    checks.changed().await.ok()?;
    Some(checks.borrow_and_update().clone())
}

fn age_of(started_at: u64) -> Duration {
    Duration::from_millis(wall_ms().saturating_sub(started_at))
}

#[cfg(test)]
mod tests {
    use rialto_data::model::closed_ports;

    use super::*;

    fn ports(number: u16, is_required: bool) -> Ports {
        ports_at(number, is_required, Destination::Task([10, 208, 4, 2].into()))
    }

    fn ports_at(number: u16, is_required: bool, destination: Destination) -> Ports {
        let port =
            ClosedPort { number, is_required, is_declared: true, destination, misbinding: None, misbound_since: None };
        Ports { closed: vec![port], ..Ports::default() }
    }

    fn listener(local: &str) -> [Socket; 1] {
        [Socket { local: local.parse().unwrap(), port: 80, remote: "0.0.0.0".parse().unwrap(), state: LISTEN }]
    }

    fn after(ports: &mut Ports, sockets: &[Socket], checked: Health, seconds: u64) -> (Health, Option<String>) {
        ports.take_in(sockets, |_| false, Duration::from_secs(seconds));
        let status = ports.judge(&checked.into(), Duration::from_secs(seconds));
        (status.health, status.ailment)
    }

    #[test]
    fn a_port_is_ready_once_it_has_a_listener() {
        let me = Process::of(std::process::id() as i32).unwrap();
        let held = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = held.local_addr().unwrap().port();
        let is_ready = |init| {
            let mut ports = ports_at(port, false, Destination::Any);
            ports.look(Some(init), &HealthStatus::default(), Duration::ZERO).health.serves()
        };
        assert!(is_ready(me));
        assert!(!is_ready(Process { start_time: me.start_time + 1, ..me }), "another process with the same PID");
        drop(held);
        assert!(!is_ready(me));
    }

    #[test]
    fn a_closed_port_that_nobody_requires_is_only_reported() {
        let (mut ports, closed) = (ports(80, false), closed_ports::describe(&[80], &[]));
        assert_eq!(after(&mut ports, &[], Health::None, 9), (Health::Starting, None));
        assert_eq!(after(&mut ports, &[], Health::None, 10), (Health::None, closed));
        assert_eq!(after(&mut ports, &listener("0.0.0.0"), Health::None, 500), (Health::None, None));
    }

    #[test]
    fn a_required_port_holds_a_task_back_and_then_fails_it() {
        let (mut slow, closed) = (ports(80, true), closed_ports::describe(&[80], &[]));
        assert_eq!(after(&mut slow, &[], Health::None, 100), (Health::Starting, closed.clone()));
        assert_eq!(after(&mut slow, &[], Health::None, 110), (Health::Unhealthy, closed));
        assert_eq!(after(&mut slow, &listener("::"), Health::None, 120), (Health::None, None));

        let (mut local, closed) = (ports(80, true), closed_ports::describe(&[], &[80]));
        assert_eq!(after(&mut local, &listener("127.0.0.1"), Health::Healthy, 1), (Health::Starting, closed.clone()));
        assert_eq!(after(&mut local, &listener("127.0.0.1"), Health::Healthy, 31), (Health::Unhealthy, closed));
    }

    #[test]
    fn a_listener_for_ipv6_alone_fails_a_task_until_one_for_ipv4_joins_it() {
        let mut ports = ports(80, true);
        let mut sockets: Vec<Socket> = ["::", "127.0.0.1"].into_iter().flat_map(listener).collect();
        let mut look = |sockets: &[Socket], seconds| {
            ports.take_in(sockets, |_| true, Duration::from_secs(seconds));
            let status = ports.judge(&Health::Healthy.into(), Duration::from_secs(seconds));
            (status.health, status.ailment)
        };

        let closed = listeners::describe(&[(80, Some(Misbinding::Ipv6Only))]);
        assert_eq!(look(&sockets, 1), (Health::Starting, closed.clone()));
        assert_eq!(look(&sockets, 31), (Health::Unhealthy, closed));

        sockets.extend(listener("0.0.0.0"));
        assert_eq!(look(&sockets, 32), (Health::Healthy, None));
    }

    #[test]
    fn on_the_host_network_loopback_is_enough_without_a_route() {
        for (is_routed, expected) in [(false, Health::Healthy), (true, Health::Starting)] {
            let mut ports = ports_at(80, true, destination(Some([192, 0, 2, 1].into()), true, is_routed));
            assert_eq!(after(&mut ports, &listener("127.0.0.1"), Health::Healthy, 1).0, expected);
        }
    }
}
