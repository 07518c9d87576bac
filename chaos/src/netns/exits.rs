//! Measures when each machine's DNS and service address reflect a task's exit and its replacement.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use jiff::Timestamp;
use rialto_protocol::api::TaskRow;

use super::{Lab, LabError, Machine, Result, WEB, http};

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The request timeout. A running task responds sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
/// The port of the example's tasks.
pub(super) const PORT: u16 = 8080;

/// The slowest machine's delays, measured from the timestamps in the tasks' claims.
#[derive(Clone, Copy, Debug)]
pub struct Exit {
    /// From the old task's exit until DNS no longer lists its address.
    pub unnamed: Duration,
    /// From the old task's exit until the last request routed to it timed out.
    pub avoided: Duration,
    /// From the new task's start until it responded at the service address.
    pub reached: Duration,
}

/// The observations of one machine.
struct Seen {
    unnamed: Timestamp,
    /// The start and end times of failed requests.
    failures: Vec<(Timestamp, Timestamp)>,
    reached: Timestamp,
}

impl Lab {
    /// Kills a task of the example service from inside its container, and observes all machines concurrently.
    pub fn exit_and_watch(&self, slot: usize, limit: Duration) -> Result<Exit> {
        let (machine, task) = (self.machine(0), format!("shop.web.{slot}"));
        let row = |what: &str, is_it: &dyn Fn(&TaskRow) -> bool| -> Result<TaskRow> {
            let rows: Vec<TaskRow> = machine.json(&["ps", "-a"])?;
            let found = rows.iter().find(|row| row.task == task && is_it(row)).cloned();
            found.ok_or_else(|| LabError::Late {
                what: format!("{task} {what}"),
                limit,
                seen: super::probe::table(&rows),
            })
        };
        let old = row("running", &|row| row.state == "running")?;
        let address: Ipv4Addr = read(old.address.as_deref(), &task)?;
        let service = machine.dig(WEB, "A", &[])?.1;
        let service = SocketAddr::from((read::<Ipv4Addr>(service.first().map(String::as_str), WEB)?, PORT));
        let page: &str = &format!("{task} at ");
        let seen = std::thread::scope(|scope| {
            let watch = |machine| {
                let names = scope.spawn(move || unnamed(machine, address, limit));
                (names, scope.spawn(move || requests(machine, service, page, address, limit)))
            };
            let watchers: Vec<_> = self.machines().iter().map(watch).collect();
            // The exec session may end without a result, because its task is gone.
            machine.cli(&["exec", &task, "--", "kill", "1"])?;
            let seen = watchers.into_iter().map(|(names, requests)| {
                let unnamed = names.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                let (failures, reached) = requests.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                Ok(Seen { unnamed, failures, reached })
            });
            seen.collect::<Result<Vec<Seen>>>()
        })?;
        let died = row("ended", &|row| row.claim == old.claim && row.ended_at.is_some())?;
        let new = row("running again", &|row| row.claim != old.claim && row.state == "running")?;
        let died: Timestamp = read(died.ended_at.as_deref(), &task)?;
        let born: Timestamp = read(new.started_at.as_deref(), &task)?;
        let slowest = |since: Timestamp, moments: &mut dyn Iterator<Item = Timestamp>| {
            moments.map(|moment| Duration::try_from(moment.duration_since(since)).unwrap_or_default()).max()
        };
        // A fast failure after the new task's start does not count: that task is not listening yet.
        let spoiled = |(begun, given_up): &(Timestamp, Timestamp)| {
            *begun < born || given_up.duration_since(*begun).unsigned_abs() >= REQUEST_TIMEOUT
        };
        let failures = seen.iter().flat_map(|seen| &seen.failures).filter(|failure| spoiled(failure));
        Ok(Exit {
            unnamed: slowest(died, &mut seen.iter().map(|seen| seen.unnamed)).unwrap_or_default(),
            avoided: slowest(died, &mut failures.map(|(_, given_up)| *given_up)).unwrap_or_default(),
            reached: slowest(born, &mut seen.iter().map(|seen| seen.reached)).unwrap_or_default(),
        })
    }
}

fn read<T: std::str::FromStr<Err: std::fmt::Display>>(text: Option<&str>, of: &str) -> Result<T> {
    let text = text.unwrap_or_default();
    let wrong = |error: T::Err| LabError::Unreadable { what: of.into(), error: error.to_string(), said: text.into() };
    text.parse().map_err(wrong)
}

/// Polls until the probe returns a value.
fn probe<T>(what: String, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> Result<T> {
    let begun = std::time::Instant::now();
    loop {
        match probe() {
            Some(found) => return Ok(found),
            None if begun.elapsed() > limit => return Err(LabError::Late { what, limit, seen: "no change".into() }),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Returns the time at which a machine's DNS stopped listing this address for the service.
fn unnamed(machine: &Machine, address: Ipv4Addr, limit: Duration) -> Result<Timestamp> {
    let what = format!("{address} to leave DNS at {}", machine.name());
    listed(machine, WEB, what, limit, |addresses| !addresses.is_empty() && !addresses.contains(&address))?;
    Ok(Timestamp::now())
}

/// Polls a machine's DNS until `is_done` accepts the addresses of a service's tasks. It starts no process, so it notices
/// a change within milliseconds.
pub(super) fn listed(
    machine: &Machine,
    service: &str,
    what: String,
    limit: Duration,
    mut is_done: impl FnMut(&[Ipv4Addr]) -> bool,
) -> Result<()> {
    // One query for A records (RFC 1035, section 4.1).
    let mut question = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in format!("tasks.{service}").split('.') {
        question.push(label.len() as u8);
        question.extend(label.bytes());
    }
    question.extend([0, 0, 1, 0, 1]);
    let open = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(machine.dns())?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT)).map(|()| socket)
    };
    let socket = machine.within(open)?.map_err(LabError::io(what.clone()))?;
    probe(what, limit, || {
        let mut response = [0; 512];
        let length = socket.send(&question).and_then(|_| socket.recv(&mut response)).ok()?;
        // Each answer has a compressed name, and ends with its address.
        let answers = response.get(question.len()..length)?.as_chunks::<16>().0.iter().take(response[7].into());
        let addresses: Vec<Ipv4Addr> = answers.map(|&[.., a, b, c, d]| Ipv4Addr::new(a, b, c, d)).collect();
        is_done(&addresses).then_some(())
    })
}

/// Requests the service's page until the new task responds. Returns the failed requests and the time of that response.
fn requests(
    machine: &Machine,
    service: SocketAddr,
    page: &str,
    old: Ipv4Addr,
    limit: Duration,
) -> Result<(Vec<(Timestamp, Timestamp)>, Timestamp)> {
    let (mut failures, old) = (Vec::new(), format!("{page}{old}:"));
    let request = || {
        let stream = TcpStream::connect_timeout(&service, REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        http::get(stream, "web", "/")
    };
    let what = format!("the new task to respond at {service} from {}", machine.name());
    let reached = machine.within(|| {
        probe(what, limit, || {
            let begun = Timestamp::now();
            match request() {
                Ok(response) if response.body.starts_with(page) && !response.body.starts_with(&old) => {
                    Some(Timestamp::now())
                }
                Ok(_) => None,
                Err(_) => {
                    failures.push((begun, Timestamp::now()));
                    None
                }
            }
        })
    })??;
    Ok((failures, reached))
}
