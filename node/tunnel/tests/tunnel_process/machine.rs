//! Machines in network namespaces around one router. The test takes the part of their daemons.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns, unshare};
use rialto_node_tunnel::client::{Settings, Status, Tunnel};
use rialto_node_tunnel::table::{Counters, Path, Peer, Table};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

pub const PATIENCE: Duration = Duration::from_secs(90);

#[track_caller]
pub fn until<T>(what: &str, mut test: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        match test() {
            Some(value) => return value,
            None => assert!(start.elapsed() < PATIENCE, "waited in vain for {what}"),
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// A network namespace without a name, which ends with its last user.
#[derive(Clone)]
pub struct Namespace(Arc<File>);

impl Namespace {
    fn new() -> Self {
        let create = || unshare(CloneFlags::CLONE_NEWNET).map(|()| File::open("/proc/thread-self/ns/net"));
        Self(thread::spawn(create).join().unwrap().unwrap().unwrap().into())
    }

    fn enter(&self) {
        setns(&*self.0, CloneFlags::CLONE_NEWNET).unwrap();
    }

    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            self.enter();
            work()
        };
        thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    /// Runs commands of `nft`, which may use the table `wall`.
    pub fn nft(&self, commands: &str) {
        let status = self.run(|| Command::new("nft").arg(format!("add table ip wall; {commands}")).status().unwrap());
        assert!(status.success(), "{commands}");
    }

    /// Runs commands of `ip`, which semicolons separate.
    pub fn ip(&self, commands: &str) {
        let mut ip = self.run(|| Command::new("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn().unwrap());
        ip.stdin.take().unwrap().write_all(commands.replace(';', "\n").as_bytes()).unwrap();
        assert!(ip.wait().unwrap().success(), "{commands}");
    }
}

/// Machine N has the addresses 10.9.N.2 and fd00:N::2, and 10.208.0.N on its device.
pub struct Machine {
    pub number: u8,
    pub net: Namespace,
    pub settings: Settings,
    pub tunnel: Tunnel,
    /// The address that it advertises.
    pub address: SocketAddr,
    pub is_relay: bool,
    pub data: TempDir,
    closing: CancellationToken,
    runtime: Runtime,
}

/// Returns the router and the machines, whose tunnels have no table yet.
pub fn machines<const N: usize>() -> Option<(Namespace, [Machine; N])> {
    if !rialto_test_support::require_root() || !rialto_test_support::require_program("ip") {
        return None;
    }
    if File::open("/dev/net/tun").is_err() {
        rialto_test_support::skip("the test needs /dev/net/tun");
        return None;
    }
    let router = Namespace::new();
    for setting in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        router.run(|| fs::write(format!("/proc/sys/net/{setting}"), "1").unwrap());
    }
    // A router asks for its neighbours from its link-local address, which would be tentative for a second.
    router.run(|| fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap());
    let machines = std::array::from_fn(|number| Machine::new(number as u8 + 1, &router));
    Some((router, machines))
}

impl Machine {
    fn new(n: u8, router: &Namespace) -> Self {
        let (net, data) = (Namespace::new(), tempfile::tempdir().unwrap());
        let path = format!("/proc/{}/fd/{}", std::process::id(), net.0.as_raw_fd());
        router.ip(&format!(
            "link add m{n} up type veth peer name eth0 netns {path}; addr add 10.9.{n}.1/24 dev m{n}; \
             addr add fd00:{n}::1/64 dev m{n} nodad"
        ));
        net.ip(&format!(
            "link set lo up; link set eth0 up; addr add 10.9.{n}.2/24 dev eth0; route add default via 10.9.{n}.1; \
             addr add fd00:{n}::2/64 dev eth0 nodad; route add default via fd00:{n}::1"
        ));
        let (inside, mut runtime) = (net.clone(), tokio::runtime::Builder::new_multi_thread());
        let runtime = runtime.worker_threads(1).on_thread_start(move || inside.enter()).enable_all().build().unwrap();
        let settings = Settings::new(data.path(), "tap", [2, 0, 0, 0, 0, n], "0.0.0.0:7400".parse().unwrap());
        let closing = CancellationToken::new();
        let tunnel = runtime.block_on(async { Tunnel::start(settings.clone(), closing.clone()) });
        let address = ([10, 9, n, 2], 7400).into();
        Self { number: n, net, settings, tunnel, address, is_relay: false, data, closing, runtime }
    }

    pub fn stop_daemon(&self) {
        self.closing.cancel();
    }

    pub fn restart_daemon(&mut self) {
        std::mem::take(&mut self.closing).cancel();
        self.tunnel = self.runtime.block_on(async { Tunnel::start(self.settings.clone(), self.closing.clone()) });
        until("the adoption", || self.status().is_known.then_some(()));
    }

    /// Passes the connections at the mesh's port to the tunnel.
    pub fn listen_on_tcp(&self) {
        let (tunnel, listener) = (self.tunnel.clone(), self.net.run(|| TcpListener::bind("0.0.0.0:7400").unwrap()));
        thread::spawn(move || listener.incoming().flatten().for_each(|stream| tunnel.accept(stream)));
    }

    pub fn id(&self) -> [u8; 32] {
        [self.number; 32]
    }

    pub fn status(&self) -> Status {
        self.tunnel.status().borrow().clone()
    }

    pub fn counters(&self) -> Counters {
        until("a report", || Some(self.tunnel.reports().borrow().as_ref()?.counters.clone()))
    }

    #[track_caller]
    pub fn until_dropped(&self, reason: &str, count: u64) {
        until(reason, || (self.counters().dropped[reason] >= count).then_some(()));
    }

    /// Waits until the path to `other` answers and has the property.
    #[track_caller]
    pub fn until_path(&self, other: &Self, test: impl Fn(&Path) -> bool) {
        let is_it = |path: &Path| path.peer == other.id() && path.is_answering && test(path);
        until("a path", || self.tunnel.reports().borrow().as_ref()?.paths.iter().any(is_it).then_some(()));
    }

    /// The IDs of the processes that have a control socket.
    pub fn processes(&self) -> Vec<i32> {
        let names = fs::read_dir(&self.settings.dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
        names.filter_map(|name| name.to_str()?.strip_suffix(".sock")?.parse().ok()).collect()
    }

    pub fn table(&self, others: &[&Self]) -> Table {
        let mut table = Table::new(self.id());
        (table.addresses, table.is_relay) = (vec![self.address], true);
        table.task_ranges = vec![(Ipv4Addr::new(10, 208, 0, 0), 12)];
        for other in others.iter().filter(|other| other.number != self.number) {
            let told = until("a key", || other.status().announcement);
            let mut peer = Peer::new(other.id(), told.key, other.settings.mac);
            (peer.addresses, peer.observed, peer.relays) = (vec![other.address], told.observed, told.relays);
            (peer.is_encrypted, peer.is_relay, peer.is_reachable) = (true, other.is_relay, other.is_relay);
            table.peers.push(peer);
        }
        table
    }

    /// Starts the tunnel, and gives the device its address and neighbours.
    pub fn start(&self) {
        self.tunnel.set_table(Some(self.table(&[])));
        until("the device", || self.status().device);
        self.set_up_device();
    }

    pub fn set_up_device(&self) {
        let neighbours = (1..=3).map(|n| format!("; neigh replace 10.208.0.{n} lladdr 02:00:00:00:00:0{n} dev tap"));
        self.net.ip(&format!("addr replace 10.208.0.{}/24 dev tap{}", self.number, neighbours.collect::<String>()));
    }

    /// Connects through the tunnel. Returns both ends.
    pub fn connect(&self, other: &Self) -> [TcpStream; 2] {
        let listener = other.net.run(|| TcpListener::bind((Ipv4Addr::new(10, 208, 0, other.number), 0)).unwrap());
        let near = self.net.run(|| TcpStream::connect_timeout(&listener.local_addr().unwrap(), PATIENCE).unwrap());
        [near, listener.accept().unwrap().0].map(|end| {
            end.set_read_timeout(Some(PATIENCE)).and(end.set_write_timeout(Some(PATIENCE))).unwrap();
            end
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.runtime.block_on(self.tunnel.stop());
    }
}

/// Tells each machine about the others.
pub fn introduce(all: &[&Machine]) {
    all.iter().for_each(|machine| machine.tunnel.set_table(Some(machine.table(all))));
}

/// Sends this many bytes in each direction, and compares what arrives.
pub fn transfer([near, far]: &[TcpStream; 2], length: usize) {
    let sent = b"The quick brown fox jumps over the lazy dog".repeat(length / 43 + 1);
    for (mut from, mut to) in [(near, far), (far, near)] {
        let mut received = vec![0; sent.len()];
        thread::scope(|scope| {
            scope.spawn(|| from.write_all(&sent).unwrap());
            to.read_exact(&mut received).inspect_err(|_| drop(near.shutdown(Shutdown::Both))).unwrap();
        });
        assert!(received == sent);
    }
}
