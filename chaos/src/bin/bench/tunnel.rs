//! Compares the tunnel with `wireguard-go` and Nebula, on the same machines and routers.
//!
//! Rialto's traffic runs between tasks, so it also passes a bridge and the firewall rules. That of the others runs between
//! the machines. All have an MTU of 1,280.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rialto_chaos::netns::{Lab, Site, processor_time, resident_bytes, run_within, until};

use crate::find_program;
use crate::results::{Results, Target};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The indexes of the machines.
const PUBLIC: usize = 0;
const CONE: usize = 1;
const SYMMETRIC: usize = 2;
const ECHO_PORT: u16 = 7;

const SERVERS: &str = "iperf3 --server >/dev/null & exec python3 -IS -c \"
import socket
s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 7))
while True: s.sendto(*s.recvfrom(99))\"";
/// The control socket of `wireguard-go` is in `/run`, which the machines share.
const WIREGUARD: &str = "mount -t tmpfs none /run; ln -s PROGRAM /run/wireguard-go
/run/wireguard-go --foreground wg0 & until test -S /run/wireguard/wg0.sock; do sleep 0.05; done
wg set wg0 listen-port 51820 private-key FOLDER/wg-HOST peer $(wg pubkey <FOLDER/wg-OTHER) allowed-ips 10.90.0.0/24 ENDPOINT
ip addr add 10.90.0.HOST/24 dev wg0; ip link set wg0 mtu 1280 up";
/// The firewall admits only [`SERVERS`], or Rialto would take Nebula for a direct path between the homes.
const NEBULA: &str = "pki: {ca: FOLDER/ca.crt, cert: FOLDER/HOST.crt, key: FOLDER/HOST.key}
static_host_map: {10.91.0.1: ['PUBLIC:4242']}
listen: {host: 0.0.0.0, port: 4242}
punchy: {punch: true, respond: true}
tun: {dev: nebula, mtu: 1280}
firewall:
  outbound: [{port: 5201, proto: tcp, host: any}, {port: 7, proto: udp, host: any}]
  inbound: [{port: 5201, proto: tcp, host: any}, {port: 7, proto: udp, host: any}]
";
const NEBULA_RELAY: &str = "lighthouse: {am_lighthouse: true}\nrelay: {am_relay: true}";
/// Without the list, Nebula would find a path through the other tunnels.
const NEBULA_HOME: &str =
    "lighthouse: {hosts: [10.91.0.1], local_allow_list: {interfaces: {eth0: true}}}\nrelay: {relays: [10.91.0.1]}";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Tunnel {
    Rialto,
    WireGuard,
    Nebula,
}

impl Tunnel {
    fn process(self) -> &'static str {
        match self {
            Tunnel::Rialto => "rialto-tunnel",
            Tunnel::WireGuard => "wireguard-go",
            Tunnel::Nebula => "nebula",
        }
    }
}

/// `lab` creates machines in the given sites. Each transfer lasts `seconds`.
pub fn measure(results: &mut Results, lab: impl Fn(&[Site]) -> Result<Lab>, rounds: usize, seconds: u64) -> Result<()> {
    let [Some(wireguard), Some(_), Some(_), Some(_)] = ["wireguard", "wg", "nebula", "iperf3"].map(find_program) else {
        println!("skipped the part tunnel: it needs wireguard-go, wg, nebula and iperf3; run scripts/setup bench");
        return Ok(());
    };
    let mut bench = Bench::new(lab(&[Site::Public, Site::Cone, Site::Symmetric])?, wireguard)?;
    let memory = |tunnel| vec![bench.pids(tunnel).filter_map(resident_bytes).max().unwrap_or(0) as f64 / 1e6];
    compare(
        results,
        "memory (RSS) when idle",
        "MB",
        Tunnel::Nebula,
        [Tunnel::Rialto, Tunnel::Nebula].map(memory),
        Target::AtMost(1.0),
    );
    for (what, to, other, speed, cost) in [
        ("direct", PUBLIC, Tunnel::WireGuard, 0.8, Target::AtMost(1.25)),
        ("relayed", SYMMETRIC, Tunnel::Nebula, 2.0, Target::None),
    ] {
        let runs = alternate(other, rounds, |tunnel| bench.transfer(tunnel, to, seconds))?;
        let column = |at: usize| runs.clone().map(|runs| runs.iter().map(|run| run[at]).collect());
        compare(results, &format!("{what} throughput"), "Mbit/s", other, column(0), Target::AtLeast(speed));
        compare(results, &format!("{what} CPU time"), "s/GB", other, column(1), cost);
    }

    bench.lab.internet().slow_down(Duration::from_millis(150), 0.01)?;
    let times = alternate(Tunnel::Nebula, rounds, |tunnel| bench.first_reply(tunnel))?;
    compare(results, "first relayed reply at 150 ms", "s", Tunnel::Nebula, times, Target::AtMost(1.0));
    let times = alternate(Tunnel::Nebula, rounds, |tunnel| {
        bench.reply(tunnel, SYMMETRIC)?;
        bench.lab.internet().change_address(SYMMETRIC)?;
        bench.reply(tunnel, SYMMETRIC)
    })?;
    compare(results, "recovery from a new address at 150 ms", "s", Tunnel::Nebula, times, Target::AtMost(2.0));
    drop(bench);

    let lose_relay = |_| relay_failover(lab(&[Site::Public, Site::Cone, Site::Symmetric, Site::Public])?);
    let times = (0..rounds).map(lose_relay).collect::<Result<_>>()?;
    results.add("a relay dies → traffic resumes", "s", times, Target::AtMost(5.0));
    Ok(())
}

/// Measures Rialto and `other` in turn.
fn alternate<T>(other: Tunnel, rounds: usize, mut run: impl FnMut(Tunnel) -> Result<T>) -> Result<[Vec<T>; 2]> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        ours.push(run(Tunnel::Rialto)?);
        theirs.push(run(other)?);
    }
    Ok([ours, theirs])
}

fn compare(results: &mut Results, what: &str, unit: &'static str, other: Tunnel, runs: [Vec<f64>; 2], target: Target) {
    let [ours, theirs] = runs;
    let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
    results.add(format!("tunnel, {what}, Rialto"), unit, ours, Target::None);
    results.add(format!("tunnel, {what}, {}", other.process()), unit, theirs, Target::None);
    results.add(format!("tunnel, {what}, over {}", other.process()), "×", ratios, target);
}

/// Returns the seconds from the death of the relay between the homes until the next reply.
fn relay_failover(mut lab: Lab) -> Result<f64> {
    let tasks = deploy(&mut lab)?;
    // The homes find the second relay after they have joined.
    std::thread::sleep(Duration::from_secs(5));
    wait_for_reply(&lab, tasks[SYMMETRIC])?;
    let status: serde_json::Value = lab.machine(CONE).json(&["status"])?;
    let mut paths = status["paths"].as_array().into_iter().flatten();
    let relay = paths.find(|path| path["machine"] == "m3").and_then(|path| lab.index_of(path["relay"].as_str()?));
    let began = Instant::now();
    lab.die(relay.context("the homes use no relay")?)?;
    wait_for_reply(&lab, tasks[SYMMETRIC])?;
    Ok(began.elapsed().as_secs_f64())
}

/// Forms the cluster, and starts [`SERVERS`] in a task on each of the first three machines. Returns their addresses.
fn deploy(lab: &mut Lab) -> Result<Vec<Ipv4Addr>> {
    lab.found()?;
    let service = |name: &str| {
        let deploy = serde_json::json!({"placement": {"constraints": [format!("node.hostname == {name}")]}});
        serde_json::json!({"image": "host", "command": ["sh", "-c", SERVERS], "deploy": deploy})
    };
    let services = serde_json::json!({"m1": service("m1"), "m2": service("m2"), "m3": service("m3")});
    let file = lab.folder().join("compose.yaml");
    fs::write(&file, format!("name: bench\nservices: {services}\n"))?;
    lab.machine(PUBLIC).done(&["deploy", "-f", &file.to_string_lossy()])?;
    let mut tasks = lab.machine(PUBLIC).ps()?;
    tasks.sort_by(|one, other| one.machine.cmp(&other.machine));
    tasks.into_iter().map(|task| Ok(task.address.context("a task has no address")?.parse()?)).collect()
}

/// Sends a datagram from the first home every 20 ms. Returns the seconds until the first echo.
fn wait_for_reply(lab: &Lab, to: Ipv4Addr) -> Result<f64> {
    let socket = lab.machine(CONE).within(|| UdpSocket::bind("0.0.0.0:0"))??;
    socket.set_read_timeout(Some(Duration::from_millis(20)))?;
    let began = Instant::now();
    while socket.send_to(b"?", (to, ECHO_PORT)).and_then(|_| socket.recv(&mut [0])).is_err() {
        anyhow::ensure!(began.elapsed() < TIMEOUT, "{to} does not reply");
    }
    Ok(began.elapsed().as_secs_f64())
}

struct Bench {
    lab: Lab,
    tasks: Vec<Ipv4Addr>,
}

impl Bench {
    fn new(mut lab: Lab, wireguard: PathBuf) -> Result<Self> {
        let bench = Self { tasks: deploy(&mut lab)?, lab };
        bench.shell(PUBLIC, "cd FOLDER; nebula-cert ca -name bench; umask 77; wg genkey >wg-1; wg genkey >wg-2")?;
        let wireguard = WIREGUARD.replace("PROGRAM", &wireguard.to_string_lossy());
        for (at, other, endpoint) in [(PUBLIC, "2", ""), (CONE, "1", "endpoint PUBLIC:51820")] {
            let script = wireguard.replace("OTHER", other).replace("ENDPOINT", endpoint);
            bench.shell(at, &format!("unshare --mount sh -ec '{script}' >FOLDER/wg-HOST.log 2>&1"))?;
        }
        for at in [PUBLIC, CONE, SYMMETRIC] {
            let config = format!("{NEBULA}{}\n", if at == PUBLIC { NEBULA_RELAY } else { NEBULA_HOME });
            fs::write(bench.expand(at, "FOLDER/HOST.yaml"), bench.expand(at, &config))?;
            bench.shell(at, "cd FOLDER; nebula-cert sign -name HOST -ip 10.91.0.HOST/24")?;
            bench.start_nebula(at)?;
            bench.shell(at, &format!("({SERVERS}) >/dev/null 2>&1 &"))?;
        }
        bench.reply(Tunnel::WireGuard, PUBLIC)?;
        bench.reply(Tunnel::Nebula, SYMMETRIC)?;
        bench.reply(Tunnel::Rialto, SYMMETRIC)?;
        Ok(bench)
    }

    fn expand(&self, at: usize, text: &str) -> String {
        let text = text.replace("HOST", &(at + 1).to_string()).replace("FOLDER", &self.lab.folder().to_string_lossy());
        text.replace("PUBLIC", &self.lab.machine(PUBLIC).address().to_string())
    }

    /// Each command gets a session, as Rialto's tunnel has one. The kernel divides the CPU among sessions.
    fn shell(&self, at: usize, script: &str) -> Result<String> {
        let mut command = self.lab.machine(at).inside("setsid");
        Ok(run_within(command.args(["--wait", "sh", "-ec", &self.expand(at, script)]), TIMEOUT)?.ok()?.stdout)
    }

    fn start_nebula(&self, at: usize) -> Result<()> {
        let start = "nebula -config FOLDER/HOST.yaml >FOLDER/nebula-HOST.log 2>&1 &";
        self.shell(at, &format!("{start} until ip route | grep -q nebula; do sleep 0.05; done")).map(drop)
    }

    fn address(&self, tunnel: Tunnel, of: usize) -> Ipv4Addr {
        match tunnel {
            Tunnel::Rialto => self.tasks[of],
            Tunnel::WireGuard => Ipv4Addr::new(10, 90, 0, of as u8 + 1),
            Tunnel::Nebula => Ipv4Addr::new(10, 91, 0, of as u8 + 1),
        }
    }

    fn pids(&self, tunnel: Tunnel) -> impl Iterator<Item = u32> {
        self.lab
            .machines()
            .iter()
            .flat_map(move |machine| machine.processes_named(tunnel.process()))
            .map(|pid| pid as u32)
    }

    fn reply(&self, tunnel: Tunnel, of: usize) -> Result<f64> {
        wait_for_reply(&self.lab, self.address(tunnel, of))
    }

    /// Kills the first home's tunnel process. Returns the seconds from the start of its successor until the first reply.
    fn first_reply(&self, tunnel: Tunnel) -> Result<f64> {
        let running = || self.lab.machine(CONE).processes_named(tunnel.process());
        let old = *running().first().context("the tunnel does not run")?;
        self.shell(CONE, &format!("kill -9 {old}"))?;
        let wait =
            |is_met: &dyn Fn() -> bool| until("the tunnel", TIMEOUT, || is_met().then_some(()).ok_or(String::new()));
        wait(&|| !running().contains(&old))?;
        if tunnel == Tunnel::Nebula {
            self.start_nebula(CONE)?;
        }
        wait(&|| !running().is_empty())?;
        self.reply(tunnel, SYMMETRIC)
    }

    /// Sends one TCP stream from the first home. Returns Mbit/s, and the tunnels' CPU seconds for each GB.
    fn transfer(&self, tunnel: Tunnel, to: usize, seconds: u64) -> Result<[f64; 2]> {
        let used = || self.pids(tunnel).filter_map(processor_time).sum::<Duration>().as_secs_f64();
        let (before, client) =
            (used(), format!("iperf3 --json --time {seconds} --client {}", self.address(tunnel, to)));
        let report = match tunnel {
            Tunnel::Rialto => self.lab.machine(CONE).done(&["exec", "bench.m2.1", "--", "sh", "-c", &client])?.stdout,
            _ => self.shell(CONE, &client)?,
        };
        let report: serde_json::Value = serde_json::from_str(&report)?;
        let value =
            |name: &str| report["end"]["sum_received"][name].as_f64().with_context(|| format!("iperf3: {report}"));
        Ok([value("bits_per_second")? / 1e6, (used() - before) / (value("bytes")? / 1e9)])
    }
}
