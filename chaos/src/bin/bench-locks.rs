//! `make bench-locks`: compares three Rialto peers with three etcd members on loopback, in one run and with the same
//! clients. It measures puts, lock and unlock through `etcdctl`, many concurrent lock clients, memory, and the outage
//! after the leader is killed.

use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use etcd_client::{Client, LockOptions};
use rialto_chaos::netns::{Lab, clear_on_interrupt};
use rialto_protocol::api::Locks;
use tokio::task::JoinSet;

/// The first port of the etcd members. Each member uses two consecutive ports.
const ETCD_PORT: u16 = 23_790;
/// The timeout for startup and failover.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of one attempt during failover. A request sent without a leader may never get a response.
const ATTEMPT: Duration = Duration::from_millis(250);
/// A lease TTL that outlasts every part of the benchmark.
const TTL_SECONDS: i64 = 120;

/// Compares Rialto's locks with etcd's.
#[derive(Parser)]
struct Arguments {
    /// Take a fifth of the samples. Use this to check that the benchmark works, not to quote results.
    #[arg(long)]
    quick: bool,
    /// The number of concurrent clients, each with its own lock.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// The number of times the leader is killed.
    #[arg(long, default_value_t = 5)]
    deaths: usize,
}

/// A three-member cluster of etcd or Rialto.
trait Cluster {
    fn name(&self) -> &'static str;
    /// The client endpoint of each member.
    fn endpoints(&self) -> Vec<String>;
    /// The resident memory of each member, in bytes.
    fn memory(&self) -> Vec<u64>;
    /// Kills the leader with SIGKILL and returns its index.
    fn kill_leader(&mut self, runtime: &tokio::runtime::Runtime) -> Result<usize>;
    /// Restarts a killed member.
    fn revive(&mut self, index: usize) -> Result<()>;
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    ensure!(Command::new("etcd").arg("--version").output().is_ok(), "etcd is not installed; run scripts/setup");
    clear_on_interrupt()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let share = if arguments.quick { 5 } else { 1 };
    let mut clusters: [Box<dyn Cluster>; 2] = [Box::new(Etcd::new(&runtime)?), Box::new(Rialto::new()?)];
    println!("medians and 99th percentiles; etcd and Rialto store their data on the same disk\n");
    for cluster in &clusters {
        put(&runtime, cluster.as_ref(), 2_000 / share)?;
    }
    // The two clusters alternate, so that background load affects both equally.
    lock_by_etcdctl(&clusters, 100 / share)?;
    for cluster in &clusters {
        concurrent_locks(&runtime, cluster.as_ref(), arguments.clients, 6_400 / share)?;
    }
    for cluster in &clusters {
        let memory: Vec<String> = cluster.memory().iter().map(|bytes| format!("{:.1}", *bytes as f64 / 1e6)).collect();
        println!("{:8} memory, MB resident: {}", cluster.name(), memory.join(" "));
    }
    for cluster in &mut clusters {
        deaths(&runtime, cluster.as_mut(), arguments.deaths)?;
    }
    Ok(())
}

/// The latencies of many operations.
struct Times(Vec<Duration>);

impl Times {
    fn at(&mut self, share: f64) -> f64 {
        self.0.sort();
        let at = ((self.0.len() - 1) as f64 * share).round() as usize;
        self.0[at].as_secs_f64() * 1000.0
    }

    fn print(mut self, cluster: &str, what: &str, wall: Duration) {
        let rate = self.0.len() as f64 / wall.as_secs_f64();
        let (median, last) = (self.at(0.5), self.at(0.99));
        println!("{cluster:8} {what:36} {rate:7.0} /s   p50 {median:7.2} ms   p99 {last:7.2} ms   n {}", self.0.len());
    }
}

/// Measures sequential puts from one client to the first member.
fn put(runtime: &tokio::runtime::Runtime, cluster: &dyn Cluster, count: usize) -> Result<()> {
    let endpoint = cluster.endpoints().remove(0);
    let (times, wall) = runtime.block_on(async {
        let mut client = Client::connect([endpoint], None).await?;
        for _ in 0..20 {
            client.put("warm", "up", None).await?;
        }
        let (mut times, began) = (Vec::new(), Instant::now());
        for number in 0..count {
            let asked = Instant::now();
            client.put(format!("put/{}", number % 100), "a value of no great length", None).await?;
            times.push(asked.elapsed());
        }
        anyhow::Ok((Times(times), began.elapsed()))
    })?;
    times.print(cluster.name(), "put, one client", wall);
    Ok(())
}

/// Measures `etcdctl lock NAME true` end to end: process start, session, lock and unlock.
fn lock_by_etcdctl(clusters: &[Box<dyn Cluster>; 2], count: usize) -> Result<()> {
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..count {
        for (cluster, times) in clusters.iter().zip(&mut times) {
            let endpoint = cluster.endpoints().remove(0);
            let mut command = Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").args(["--endpoints", &endpoint, "lock", "bench", "true"]);
            let asked = Instant::now();
            let output = command.output()?;
            ensure!(output.status.success(), "{}: {output:?}", cluster.name());
            times.push(asked.elapsed());
        }
    }
    for (cluster, times) in clusters.iter().zip(times) {
        let wall = times.iter().sum();
        Times(times).print(cluster.name(), "etcdctl lock + unlock", wall);
    }
    Ok(())
}

/// Measures many clients, spread over the members. Each repeatedly locks and unlocks its own lock.
fn concurrent_locks(
    runtime: &tokio::runtime::Runtime,
    cluster: &dyn Cluster,
    clients: usize,
    count: usize,
) -> Result<()> {
    let endpoints = cluster.endpoints();
    let each = count.div_ceil(clients);
    let start = Arc::new(tokio::sync::Barrier::new(clients + 1));
    let (times, wall) = runtime.block_on(async {
        let mut concurrent_locks = JoinSet::new();
        for number in 0..clients {
            let (endpoint, start) = (endpoints[number % endpoints.len()].clone(), start.clone());
            concurrent_locks.spawn(async move {
                let mut client = Client::connect([endpoint], None).await?;
                let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
                start.wait().await;
                let mut times = Vec::with_capacity(each);
                for _ in 0..each {
                    let asked = Instant::now();
                    let options = LockOptions::new().with_lease(lease);
                    let key = client.lock(format!("crowd/{number}"), Some(options)).await?.key().to_vec();
                    client.unlock(key).await?;
                    times.push(asked.elapsed());
                }
                client.lease_revoke(lease).await?;
                anyhow::Ok(times)
            });
        }
        start.wait().await;
        let began = Instant::now();
        let mut all = Vec::with_capacity(count);
        while let Some(times) = concurrent_locks.join_next().await {
            all.extend(times??);
        }
        anyhow::Ok((Times(all), began.elapsed()))
    })?;
    times.print(cluster.name(), &format!("{clients} clients, lock + unlock each"), wall);
    Ok(())
}

/// Measures the time from killing the leader until another member grants a lock.
fn deaths(runtime: &tokio::runtime::Runtime, cluster: &mut dyn Cluster, count: usize) -> Result<()> {
    let mut times = Vec::new();
    for _ in 0..count {
        let endpoints = cluster.endpoints();
        let killed = cluster.kill_leader(runtime)?;
        let began = Instant::now();
        let endpoint = endpoints[(killed + 1) % endpoints.len()].clone();
        runtime.block_on(async {
            let mut client = Client::connect([endpoint], None).await?;
            loop {
                match tokio::time::timeout(ATTEMPT, grant(&mut client)).await {
                    Ok(Ok(())) => break,
                    _ if began.elapsed() > TIMEOUT => bail!("no new leader within {TIMEOUT:?}"),
                    _ => {}
                }
            }
            Ok(())
        })?;
        times.push(began.elapsed());
        cluster.revive(killed)?;
    }
    let mut times = Times(times);
    let (least, median, most) = (times.at(0.0), times.at(0.5), times.at(1.0));
    println!("{:8} leader killed -> next grant: {median:.0} ms ({least:.0} … {most:.0}, n {count})", cluster.name());
    Ok(())
}

async fn grant(client: &mut Client) -> Result<()> {
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    client.lock("death", Some(LockOptions::new().with_lease(lease))).await?;
    client.lease_revoke(lease).await?;
    Ok(())
}

/// Three etcd members.
struct Etcd {
    folder: tempfile::TempDir,
    members: Vec<Option<Child>>,
}

impl Etcd {
    fn new(runtime: &tokio::runtime::Runtime) -> Result<Self> {
        let folder = tempfile::tempdir_in(".")?;
        let mut etcd = Self { folder, members: vec![None, None, None] };
        for index in 0..3 {
            etcd.start(index)?;
        }
        runtime.block_on(etcd.healthy())?;
        Ok(etcd)
    }

    fn start(&mut self, index: usize) -> Result<()> {
        let client = |index: usize| format!("http://127.0.0.1:{}", ETCD_PORT + 2 * index as u16);
        let peer = |index: usize| format!("http://127.0.0.1:{}", ETCD_PORT + 2 * index as u16 + 1);
        let all: Vec<String> = (0..3).map(|index| format!("e{index}={}", peer(index))).collect();
        let mut command = Command::new("etcd");
        command
            .args(["--name", &format!("e{index}")])
            .arg("--data-dir")
            .arg(self.folder.path().join(index.to_string()));
        command.args(["--listen-client-urls", &client(index), "--advertise-client-urls", &client(index)]);
        command.args(["--listen-peer-urls", &peer(index), "--initial-advertise-peer-urls", &peer(index)]);
        command.args(["--initial-cluster", &all.join(","), "--log-level", "error"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.members[index] = Some(command.spawn().context("starting etcd")?);
        Ok(())
    }

    async fn healthy(&self) -> Result<()> {
        let began = Instant::now();
        for endpoint in self.endpoints() {
            loop {
                let asked = async { Client::connect([&endpoint], None).await?.get("healthy", None).await };
                match tokio::time::timeout(Duration::from_secs(1), asked).await {
                    Ok(Ok(_)) => break,
                    _ if began.elapsed() > TIMEOUT => bail!("{endpoint} does not respond"),
                    _ => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        }
        Ok(())
    }
}

impl Cluster for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn endpoints(&self) -> Vec<String> {
        (0..3).map(|index| format!("127.0.0.1:{}", ETCD_PORT + 2 * index)).collect()
    }

    fn memory(&self) -> Vec<u64> {
        self.members.iter().flatten().filter_map(|member| rialto_chaos::netns::resident_bytes(member.id())).collect()
    }

    fn kill_leader(&mut self, runtime: &tokio::runtime::Runtime) -> Result<usize> {
        let endpoints = self.endpoints();
        let leader = runtime.block_on(async {
            for (index, endpoint) in endpoints.iter().enumerate() {
                let status = Client::connect([endpoint], None).await?.status().await?;
                if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                    return Ok(index);
                }
            }
            bail!("etcd has no leader")
        })?;
        if let Some(mut member) = self.members[leader].take() {
            member.kill()?;
            member.wait()?;
        }
        Ok(leader)
    }

    fn revive(&mut self, index: usize) -> Result<()> {
        self.start(index)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(self.healthy())
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in self.members.iter_mut().flatten() {
            member.kill().ok();
            member.wait().ok();
        }
    }
}

/// Three Rialto peers.
struct Rialto {
    lab: Lab,
}

impl Rialto {
    fn new() -> Result<Self> {
        let mut lab = Lab::on_loopback(3)?;
        for index in 0..3 {
            let endpoint = endpoint(lab.machine(index).address());
            lab.machine_mut(index).set_flags(&["--etcd", &endpoint]);
        }
        lab.found()?;
        let rialto = Self { lab };
        rialto.voting()?;
        Ok(rialto)
    }

    fn voting(&self) -> Result<Locks> {
        let votes = || match self.lab.machine(0).api::<rialto_protocol::api::Envelope<Locks>>("/v1/locks") {
            Ok(locks) if locks.data.voters.len() == 3 && locks.data.quorum => Ok(locks.data),
            other => Err(format!("{other:?}")),
        };
        Ok(rialto_chaos::netns::until("three voters", TIMEOUT, votes)?.0)
    }
}

fn endpoint(address: Ipv4Addr) -> String {
    format!("{address}:2379")
}

impl Cluster for Rialto {
    fn name(&self) -> &'static str {
        "rialto"
    }

    fn endpoints(&self) -> Vec<String> {
        self.lab.machines().iter().map(|machine| endpoint(machine.address())).collect()
    }

    fn memory(&self) -> Vec<u64> {
        self.lab.machines().iter().filter_map(|machine| machine.memory()).map(|(resident, _)| resident).collect()
    }

    fn kill_leader(&mut self, _: &tokio::runtime::Runtime) -> Result<usize> {
        let leader = self.voting()?.leader.context("the lock group has no leader")?;
        let leader = self.lab.index_of(&leader).context("the leader is not a machine of the lab")?;
        self.lab.machine_mut(leader).kill_peer();
        Ok(leader)
    }

    fn revive(&mut self, index: usize) -> Result<()> {
        self.lab.machine_mut(index).start(&[])?;
        for machine in self.lab.machines() {
            machine.sees(3, TIMEOUT)?;
        }
        self.voting().map(drop)
    }
}
