//! Observes a cluster as a user does: through DNS, HTTP and polling.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rialto_protocol::api::{MachineRow, Machines, Status, TaskRow, Tasks};

use super::command::TOOL_TIMEOUT;
use super::{LabError, Machine, Result, http, processes, run_within};

/// The polling interval. It resolves one-second targets without loading a busy host.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time after which a wait polls a peer less often, and the longest pause that it then adds.
const LONG_WAIT: Duration = Duration::from_secs(2);
const ADDED_PAUSE_MAX: Duration = Duration::from_millis(150);
/// The timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls until `probe` returns `Ok` or `limit` passes. Returns the value and the elapsed time. The `Err` of `probe`
/// describes the state it found, for the timeout message.
pub fn until<T>(
    what: &str,
    limit: Duration,
    mut probe: impl FnMut() -> std::result::Result<T, String>,
) -> Result<(T, Duration)> {
    let began = Instant::now();
    loop {
        match probe() {
            Ok(found) => return Ok((found, began.elapsed())),
            Err(seen) if began.elapsed() >= limit => return Err(LabError::Late { what: what.into(), limit, seen }),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Adds a pause to the failures of a long wait. An unoptimised peer otherwise spends much of its time on the answers.
fn paced<T, E>(mut probe: impl FnMut() -> std::result::Result<T, E>) -> impl FnMut() -> std::result::Result<T, E> {
    let began = Instant::now();
    move || {
        let found = probe();
        if found.is_err() && began.elapsed() > LONG_WAIT {
            std::thread::sleep(ADDED_PAUSE_MAX.min(began.elapsed() / 40));
        }
        found
    }
}

/// A service as one machine's DNS reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The response code, such as `NOERROR`, `NXDOMAIN` or `REFUSED`.
    pub status: String,
    /// The addresses of its tasks, sorted.
    pub addresses: Vec<SocketAddr>,
}

impl Machine {
    /// Waits until this peer reports `machines` machines as alive.
    pub fn sees(&self, machines: u32, limit: Duration) -> Result<Duration> {
        let what = format!("{} to see {machines} machines alive", self.name());
        let probe = || match self.poll::<Status>("/v1/status") {
            Ok(status) if status.machines_alive == machines => Ok(()),
            Ok(status) => Err(format!("{} alive", status.machines_alive)),
            Err(error) => Err(error),
        };
        Ok(until(&what, limit, paced(probe))?.1)
    }

    /// The tasks that this peer lists, except those on machines marked down, whose state is stale.
    pub fn tasks(&self) -> Result<Vec<TaskRow>> {
        Ok(without_stale(self.ps()?, &self.machines()?))
    }

    /// Waits until [`Machine::tasks`] satisfies `wanted`. Returns the tasks and the elapsed time.
    pub fn ps_until(
        &self,
        what: &str,
        limit: Duration,
        wanted: impl Fn(&[TaskRow]) -> bool,
    ) -> Result<(Vec<TaskRow>, Duration)> {
        let probe = || {
            let rows = self.poll::<Tasks>("/v1/tasks")?.tasks;
            let rows = without_stale(rows, &self.poll::<Machines>("/v1/machines")?.machines);
            if wanted(&rows) { Ok(rows) } else { Err(table(&rows)) }
        };
        until(&format!("{what}, seen by {}", self.name()), limit, paced(probe))
    }

    /// Queries this machine's DNS. Returns the response code and the sorted data of the answer section.
    pub fn dig(&self, name: &str, kind: &str, more: &[&str]) -> Result<(String, Vec<String>)> {
        let (ip, port) = self.dns();
        let mut command = self.inside("dig");
        command.args([&format!("@{ip}"), "-p", &port.to_string(), "+time=1", "+tries=1", "+noall", "+comments"]);
        // The peer has one second to answer. Starting `dig` can take longer than that on a busy host.
        let output = run_within(command.args(["+answer", name, kind]).args(more), TOOL_TIMEOUT)?;
        let status = output.stdout.split_once("status: ").and_then(|(_, rest)| rest.split(',').next());
        let status = status.unwrap_or("no answer").to_owned();
        let answers = output.stdout.lines().filter(|line| !line.starts_with(';') && !line.is_empty());
        let mut data: Vec<String> =
            answers.map(|line| line.split_whitespace().skip(4).collect::<Vec<_>>().join(" ")).collect();
        data.sort();
        Ok((status, data))
    }

    /// Resolves the tasks of the service `name` through SRV records and the addresses of their targets.
    pub fn resolve(&self, name: &str) -> Result<Service> {
        let (status, records) = self.dig(&format!("tasks.{name}"), "SRV", &[])?;
        let mut addresses = Vec::new();
        for record in &records {
            let fields: Vec<&str> = record.split(' ').collect();
            let [_, _, port, target] = fields[..] else { continue };
            let Ok(port) = port.parse() else { continue };
            for address in self.dig(target, "A", &[])?.1 {
                addresses.extend(address.parse().ok().map(|ip: Ipv4Addr| SocketAddr::from((ip, port))));
            }
        }
        addresses.sort();
        Ok(Service { status, addresses })
    }

    /// Runs `work` in this machine's network namespace.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        self.entrance().within(work)
    }

    /// A handle to this machine's network namespace that does not borrow the machine.
    pub fn entrance(&self) -> NetworkHandle {
        NetworkHandle { name: self.name().to_owned(), netns: self.netns.clone() }
    }

    /// Sends `GET path` from this machine. Returns the body if the status is 200.
    pub fn fetch(&self, address: SocketAddr, path: &str) -> Result<String> {
        self.request(address, "GET", path, "", PROBE_TIMEOUT)
    }

    /// Like [`Machine::fetch`], with a method, a body and a timeout for the response.
    pub fn request(
        &self,
        address: SocketAddr,
        method: &str,
        path: &str,
        body: &str,
        limit: Duration,
    ) -> Result<String> {
        let what = format!("{method} http://{address}{path} from {}", self.name());
        let response = self.within(|| {
            let stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
            stream.set_read_timeout(Some(limit))?;
            http::send(stream, &address.to_string(), method, path, body)
        })?;
        let response = response.map_err(LabError::io(what.clone()))?;
        match response.status {
            200 => Ok(response.body),
            status => Err(LabError::Unreadable { what, error: format!("status {status}"), said: response.body }),
        }
    }
}

/// Leaves out the tasks of the machines that are marked down.
fn without_stale(mut rows: Vec<TaskRow>, machines: &[MachineRow]) -> Vec<TaskRow> {
    let is_down = |name: &str| machines.iter().any(|machine| machine.name == name && machine.state == "down");
    rows.retain(|row| !row.machine.as_deref().is_some_and(is_down));
    rows
}

/// Formats tasks for an error message.
pub(crate) fn table(rows: &[TaskRow]) -> String {
    let line = |row: &TaskRow| {
        let machine = row.machine.as_deref().unwrap_or("-");
        let reason = row.reason.as_deref().unwrap_or("");
        format!("{} {} on {machine} #{} {reason}", row.task, row.state, row.attempt)
    };
    if rows.is_empty() { "no tasks".into() } else { rows.iter().map(line).collect::<Vec<_>>().join("; ") }
}

/// A handle to a machine's network namespace.
#[derive(Clone, Debug)]
pub struct NetworkHandle {
    name: String,
    netns: Option<String>,
}

impl NetworkHandle {
    pub(super) fn of(netns: &str) -> Self {
        Self { name: netns.into(), netns: Some(netns.into()) }
    }

    /// Runs `work` in the machine's network namespace.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let enter = || -> std::io::Result<()> {
            let Some(netns) = &self.netns else { return Ok(()) };
            let file = std::fs::File::open(processes::netns_path(netns))?;
            Ok(nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET)?)
        };
        // `setns` affects the calling thread, so a temporary thread makes the call.
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| enter().map(|()| work()));
            match inside.join() {
                Ok(done) => done.map_err(LabError::io(format!("entering {}", self.name))),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }
}
