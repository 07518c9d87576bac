//! Clusters over several sites, with NAT routers between them.

mod faults;
mod host_changes;
mod lan;
mod narrow_paths;
mod providers;
mod services;
mod slow_link;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Site, until};
use rialto_protocol::api::Locks;
use serde_json::Value;

use crate::{TIMEOUT, live, require_lab};

const LONG: Duration = TIMEOUT.saturating_mul(3);
/// Every payload of these tests contains it.
const MARKER: &str = "nobody-between-the-sites-may-read-this";

/// Machines without peers.
fn in_sites(sites: &[Site]) -> Option<Lab> {
    if !require_lab() {
        return None;
    }
    if !has_tun() {
        return None;
    }
    Some(Lab::in_sites(sites).unwrap())
}

fn has_tun() -> bool {
    let device = std::fs::File::options().read(true).write(true).open("/dev/net/tun");
    let skip = |error| rialto_test_support::skip(format!("the tunnel needs /dev/net/tun: {error}"));
    device.map_err(skip).is_ok()
}

/// Founds a cluster at the first machine, and joins the others up to `count`.
fn form(lab: &mut Lab, count: usize) {
    lab.machine_mut(0).start(&[]).unwrap();
    let token = lab.machine(0).invite(&["--uses", &count.to_string()]).unwrap();
    (1..count).for_each(|at| lab.machine_mut(at).spawn(&["--join", &token]).unwrap());
    for at in 0..count {
        lab.machine_mut(at).ready().unwrap();
        lab.machine(at).sees(count as u32, LONG).unwrap();
    }
}

fn wait_until(what: &str, mut is_met: impl FnMut() -> bool) {
    until(what, LONG, || is_met().then_some(()).ok_or_else(|| "not yet".to_owned())).unwrap();
}

fn wait_for_voters(machine: &Machine) {
    let votes = || match machine.json::<Locks>(&["locks", "status"]) {
        Ok(reported) if reported.voters.len() == 3 && reported.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", LONG, votes).unwrap();
}

/// Waits until `rialto status` describes the path to the machine `to` with these fields. Returns its row.
fn wait_for_path(from: &Machine, to: &str, fields: &Value) -> Value {
    let probe = || {
        let status: Value = from.json(&["status"]).map_err(|error| error.to_string())?;
        let row = status["paths"].as_array().into_iter().flatten().find(|row| row["machine"] == to);
        let matches = |row: &&Value| fields.as_object().unwrap().iter().all(|(name, value)| row[name] == *value);
        row.filter(matches).cloned().ok_or_else(|| status["paths"].to_string())
    };
    until(&format!("the path {fields} from {} to {to}", from.name()), LONG, probe).unwrap().0
}

fn tunnels(machine: &Machine) -> Vec<i32> {
    machine.processes_named("rialto-tunnel")
}

/// A service of an app file that runs the routes' backend on one machine.
fn service_on(machine: &str, more: &str) -> String {
    format!(
        "  on-{machine}: {{<<: *backend, deploy: {{placement: {{constraints: [node.hostname == {machine}]}}}}, {more}}}\n"
    )
}

/// Deploys the app `shop` with one [`service_on`] each of the machines.
fn deploy_on(lab: &Lab, machines: &[&str]) {
    let services: String = machines.iter().map(|machine| service_on(machine, "")).collect();
    crate::lab_routes::deploy(lab, "shop", &format!("services:\n{services}"));
}

/// A connection from a machine to a task of the app `shop`.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(from: &Machine, to: &str) -> Self {
        let connect = || {
            let rows = from.ps().map_err(|error| error.to_string())?;
            let task = live(&rows, "shop").into_iter().find(|row| row.machine.as_deref() == Some(to));
            let address: Ipv4Addr = task.and_then(|task| task.address.as_ref()?.parse().ok()).ok_or("no task")?;
            let connected = from.within(|| TcpStream::connect_timeout(&(address, 8000).into(), Duration::from_secs(3)));
            connected.unwrap().map_err(|error| error.to_string())
        };
        let stream = until(&format!("a connection from {} to {to}", from.name()), LONG, connect).unwrap().0;
        stream.set_read_timeout(Some(LONG)).unwrap();
        stream.set_write_timeout(Some(LONG)).unwrap();
        let mut connection = Self(BufReader::new(stream));
        connection.exchange();
        connection
    }

    /// Whether a request gets any response within two seconds.
    fn is_answered(&mut self) -> bool {
        self.0.get_ref().set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        let sent = self.0.get_mut().write_all(b"GET / HTTP/1.1\r\n\r\n");
        sent.and_then(|()| self.0.read(&mut [0; 1 << 16])).is_ok_and(|length| length > 0)
    }

    /// Sends a request that the task echoes. Both messages fill several packets.
    fn exchange(&mut self) {
        let payload = MARKER.repeat(200);
        let request = format!("GET / HTTP/1.1\r\npayload: {payload}\r\n\r\n");
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
        let head: Vec<String> = (&mut self.0).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or_else(|| panic!("the task's response is {head:?}"))];
        self.0.read_exact(&mut body).unwrap();
        assert!(String::from_utf8(body).unwrap().contains(&payload));
    }
}

fn is_readable(packet: &[u8]) -> bool {
    String::from_utf8_lossy(packet).contains(MARKER)
}

/// Asserts that no packet of a capture has the marker, and that none is from or to a task.
fn assert_private(packets: &[Vec<u8>]) {
    assert!(packets.len() > 100, "the capture has only {} packets", packets.len());
    let is_of_a_task = |address: &[u8]| address[0] == 10 && address[1] >> 4 == 208 >> 4;
    for packet in packets {
        assert!(!is_readable(packet), "plain text: {}", packet.escape_ascii());
        let is_ipv4 = packet.len() >= 20 && packet[0] >> 4 == 4;
        assert!(!(is_ipv4 && packet[12..20].chunks(4).any(is_of_a_task)), "a task's packet: {packet:?}");
    }
}
