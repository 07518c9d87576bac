//! A lab: a set of machines and the network between them.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use nix::unistd::geteuid;

use super::allocation::Allocation;
use super::command::in_namespace;
use super::faults::port;
use super::{
    Binaries, Datacentre, Faults, Internet, LabError, Machine, Provider, Result, Site, cleanup, command, processes,
    run, until,
};

/// The timeout until every peer of a new cluster sees all others.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The programs that a lab needs.
const PROGRAMS: [&str; 6] = ["ip", "nft", "nsenter", "unshare", "dig", "hostname"];
/// A machine's index must fit into the last byte of its address.
const MACHINES_MAX: usize = 250;

/// Machines on one bridge, or in several sites. Dropping the lab removes everything, also after a panic.
#[derive(Debug)]
pub struct Lab {
    // Field order matters: the machines must be dropped before the allocation.
    machines: Vec<Machine>,
    faults: Faults,
    /// The namespace of the bridge. It is `None` for a lab on the loopback interface.
    bridge: Option<String>,
    /// Present if the machines are in sites. Each site then has its own bridge.
    internet: Option<Internet>,
    /// Present if the machines are rented servers, which share no bridge.
    datacentre: Option<Datacentre>,
    allocation: Allocation,
}

/// How the machines of a lab are connected.
#[derive(Clone, Copy)]
enum Layout<'a> {
    Bridge,
    Sites(&'a [Site]),
    Rented(Provider),
}

/// Checks whether this host can run a lab of namespaces, and returns the reason if not.
pub fn can_build() -> std::result::Result<(), String> {
    static CAN: OnceLock<std::result::Result<(), String>> = OnceLock::new();
    CAN.get_or_init(|| {
        if !geteuid().is_root() {
            return Err("creating network namespaces needs root".into());
        }
        let search = std::env::var_os("PATH").unwrap_or_default();
        for program in PROGRAMS {
            if !std::env::split_paths(&search).any(|folder| folder.join(program).is_file()) {
                return Err(format!("the program {program} is missing"));
            }
        }
        let mut lab = Lab::bare(2).map_err(|error| error.to_string())?;
        lab.cut(0, 1).map_err(|error| error.to_string())
    })
    .clone()
}

impl Lab {
    /// Creates the machines `m1` to `mN`, booted and connected, with no peer running.
    pub fn new(machines: usize) -> Result<Self> {
        Self::with(machines, Binaries::find()?, Layout::Bridge)
    }

    /// Like [`Lab::new`], with one machine for each of at most eight entries. The peers listen on all addresses, as they
    /// do by default. Network faults are those of [`Lab::internet`].
    pub fn in_sites(sites: &[Site]) -> Result<Self> {
        Self::with(sites.len(), Binaries::find()?, Layout::Sites(sites))
    }

    /// Like [`Lab::new`], with at most 30 servers of a provider. The peers get no flag about the network. Network
    /// faults are those of [`Lab::datacentre`].
    pub fn at(provider: Provider, machines: usize) -> Result<Self> {
        Self::with(machines, Binaries::find()?, Layout::Rented(provider))
    }

    /// Creates machines that cannot start a peer. This tests the network alone and needs no binaries.
    pub fn bare(machines: usize) -> Result<Self> {
        Self::with(machines, Binaries { rialtod: "/nonexistent".into(), rialto: "/nonexistent".into() }, Layout::Bridge)
    }

    fn with(machines: usize, binaries: Binaries, layout: Layout<'_>) -> Result<Self> {
        let allocation = Allocation::take()?;
        let bridge = allocation.netns("net");
        run("ip", &["netns", "add", &bridge])?;
        in_namespace(&bridge, "link set lo up\nlink add br0 type bridge stp_state 0\nlink set br0 up\n")?;
        let (internet, datacentre) = match layout {
            Layout::Bridge => (None, None),
            Layout::Sites(sites) => (Some(Internet::build(&allocation, &bridge, sites)?), None),
            Layout::Rented(provider) => (None, Some(Datacentre::build(&allocation, &bridge, provider, machines)?)),
        };
        let mut lab = Lab {
            machines: Vec::new(),
            faults: Faults::default(),
            bridge: Some(bridge),
            internet,
            datacentre,
            allocation,
        };
        for index in 0..machines.min(MACHINES_MAX) {
            let folder = lab.allocation.folder().join(port(index));
            let mut machine = Machine::new(port(index), lab.allocation.address(index), folder, binaries.clone())?;
            if let Some(datacentre) = &lab.datacentre {
                (machine.address, machine.has_default_addresses) = (datacentre.address(index), true);
            }
            if let (Some(internet), Layout::Sites(sites)) = (&lab.internet, layout) {
                (machine.address, machine.has_default_addresses) = (internet.address(index).0, true);
                if sites[index] == Site::Cloud {
                    machine.set_flags(&["--advertise", &internet.public_address(index).to_string()]);
                }
            }
            lab.machines.push(machine);
            lab.connect_and_power_on(index)?;
        }
        lab.enforce()?;
        Ok(lab)
    }

    /// Creates machines that are only addresses in 127.0.0.0/8, with the null executor. This needs no root, but it
    /// supports no network faults and runs no containers.
    pub fn on_loopback(machines: usize) -> Result<Self> {
        let allocation = Allocation::take()?;
        let binaries = Binaries::find()?;
        let mut lab = Lab {
            machines: Vec::new(),
            faults: Faults::default(),
            bridge: None,
            internet: None,
            datacentre: None,
            allocation,
        };
        for index in 0..machines.min(MACHINES_MAX) {
            let folder = lab.allocation.folder().join(port(index));
            let mut machine =
                Machine::new(port(index), lab.allocation.loopback_address(index), folder, binaries.clone())?;
            machine.flags = vec!["--executor".into(), "null".into()];
            lab.machines.push(machine);
        }
        Ok(lab)
    }

    /// Whether the machines have network namespaces, which faults and containers need.
    pub fn has_wires(&self) -> bool {
        self.bridge.is_some()
    }

    /// The network between the sites. Panics unless the lab comes from [`Lab::in_sites`].
    pub fn internet(&mut self) -> &mut Internet {
        self.internet.as_mut().expect("a lab with sites")
    }

    /// The provider's network. Panics unless the lab comes from [`Lab::at`].
    pub fn datacentre(&self) -> &Datacentre {
        self.datacentre.as_ref().expect("a lab at a provider")
    }

    /// The namespace of the bridge or the router to which a machine is linked.
    fn bridge_of(&self, index: usize) -> Option<&str> {
        let of_site = self.internet.as_ref().map(|internet| internet.segment(index));
        of_site.or(self.datacentre.as_ref().map(Datacentre::uplinks)).or(self.bridge.as_deref())
    }

    /// Adds flags to every later start of every peer.
    pub fn set_flags(&mut self, flags: &[&str]) {
        for machine in &mut self.machines {
            machine.set_flags(flags);
        }
    }

    /// The lab's directory, which is deleted with the lab.
    pub fn folder(&self) -> std::path::PathBuf {
        self.allocation.folder()
    }

    /// The name of one of the lab's network namespaces; `net` has the bridge. The lab removes all with such a name.
    pub fn netns(&self, who: &str) -> String {
        self.allocation.netns(who)
    }

    /// Makes the lab remove the top-level cgroup `name`, which a program on its machines is about to create. Fails if
    /// that cgroup exists.
    pub fn reserve_cgroup(&self, name: &str) -> Result<()> {
        cleanup::reserve_cgroup(&self.folder(), name)
    }

    /// Prints the last lines of each peer's log.
    pub fn tell_logs(&self) {
        for machine in &self.machines {
            eprintln!("--- end of {}'s log:\n{}", machine.name(), machine.last_words(40));
        }
    }

    /// The number of machines.
    pub fn len(&self) -> usize {
        self.machines.len()
    }

    /// Whether the lab has no machines.
    pub fn is_empty(&self) -> bool {
        self.machines.is_empty()
    }

    /// The machine with this zero-based index. Panics if there is none.
    pub fn machine(&self, index: usize) -> &Machine {
        &self.machines[index]
    }

    /// Mutable access to a machine, for starting and stopping its peer.
    pub fn machine_mut(&mut self, index: usize) -> &mut Machine {
        &mut self.machines[index]
    }

    /// All machines.
    pub fn machines(&self) -> &[Machine] {
        &self.machines
    }

    /// The index of the machine called `name`.
    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.machines.iter().position(|machine| machine.name() == name)
    }

    /// Creates a cluster on the first machine and joins the others to it. Returns the time until every peer sees all
    /// others.
    pub fn found(&mut self) -> Result<Duration> {
        self.found_with(self.machines.len())
    }

    /// Like [`Lab::found`], with only the first `count` machines.
    pub fn found_with(&mut self, count: usize) -> Result<Duration> {
        let began = Instant::now();
        let (founder, others) = self.machines[..count].split_at_mut(1);
        founder[0].start(&[])?;
        if !others.is_empty() {
            let token = founder[0].invite(&["--uses", &others.len().to_string()])?;
            for machine in others.iter_mut() {
                machine.spawn(&["--join", &token])?;
            }
            for machine in others {
                machine.ready()?;
            }
        }
        for machine in &self.machines[..count] {
            machine.sees(count as u32, JOIN_TIMEOUT)?;
        }
        Ok(began.elapsed())
    }

    /// Simulates a power failure. The link goes down first, so that no packet announces the failure, and then all
    /// processes are killed. The disk is kept.
    pub fn die(&mut self, index: usize) -> Result<()> {
        if let (Some(bridge), Some(_)) = (self.bridge_of(index), &self.machines[index].netns) {
            in_namespace(bridge, &format!("link set {} down\n", port(index)))?;
        }
        self.machines[index].power_off();
        match self.machines[index].netns.take() {
            Some(netns) => run("ip", &["netns", "del", &netns]).map(drop),
            None => Ok(()),
        }
    }

    /// Boots a failed machine with its old disk and a new boot id, starts its peer, and waits until it is ready.
    pub fn revive(&mut self, index: usize) -> Result<()> {
        self.boot(index)?;
        self.machines[index].start(&[]).map(drop)
    }

    /// Creates a machine's namespaces and link without starting its peer.
    pub fn boot(&mut self, index: usize) -> Result<()> {
        let Some(bridge) = self.bridge_of(index) else { return Ok(()) };
        let port = port(index);
        let netns = self.allocation.netns(&port);
        // The old namespace lives until its last socket closes. Its bridge port must be gone before the name can be
        // reused.
        if processes::netns_path(&netns).exists() {
            run("ip", &["netns", "del", &netns])?;
        }
        until("the removal of the old link", Duration::from_secs(5), || {
            // A connection with unsent data can keep the namespace alive for minutes.
            run("ip", &["-n", bridge, "link", "del", &port]).ok();
            match run("ip", &["-n", bridge, "link", "show", &port]) {
                Ok(_) => Err("the link still exists".into()),
                Err(_) => Ok(()),
            }
        })?;
        self.connect_and_power_on(index)
    }

    /// Boots a machine that has neither namespaces nor a link.
    fn connect_and_power_on(&mut self, index: usize) -> Result<()> {
        let Some(bridge) = self.bridge_of(index) else { return Ok(()) };
        let port = port(index);
        let netns = self.allocation.netns(&port);
        let mac = self.machines[index].mac();
        run("ip", &["netns", "add", &netns])?;
        let link = format!("link add name {port} type veth peer name eth0 address {mac} netns {netns}\n");
        if let Some(datacentre) = &self.datacentre {
            in_namespace(bridge, &link)?;
            in_namespace(&netns, "link set lo up\n")?;
            datacentre.connect(index, &netns)?;
            return self.machines[index].power_on(netns);
        }
        in_namespace(bridge, &format!("{link}link set {port} master br0\nlink set {port} up\n"))?;
        let addressing = match self.internet.as_ref().map(|internet| internet.address(index)) {
            Some((address, prefix, via)) => {
                format!("addr add {address}/{prefix} dev eth0\nroute add default via {via}")
            }
            None => format!("addr add {}/24 dev eth0", self.allocation.address(index)),
        };
        in_namespace(&netns, &format!("link set lo up\nlink set eth0 up\n{addressing}\n"))?;
        self.machines[index].power_on(netns)
    }

    /// Drops all packets between two machines.
    pub fn cut(&mut self, a: usize, b: usize) -> Result<()> {
        self.faults.cut(a, b);
        self.enforce()
    }

    /// Drops all packets from one machine to another. The reverse direction stays open.
    pub fn cut_one_way(&mut self, from: usize, to: usize) -> Result<()> {
        self.faults.cut_one_way(from, to);
        self.enforce()
    }

    /// Drops all packets between one machine and all others.
    pub fn isolate(&mut self, index: usize) -> Result<()> {
        for other in (0..self.machines.len()).filter(|other| *other != index) {
            self.faults.cut(index, other);
        }
        self.enforce()
    }

    /// Drops `percent` of all packets between all machines.
    pub fn lose_everywhere(&mut self, percent: u8) -> Result<()> {
        for from in 0..self.machines.len() {
            for to in (0..self.machines.len()).filter(|to| *to != from) {
                self.faults.lose(from, to, percent);
            }
        }
        self.enforce()
    }

    /// Drops IP fragments between all machines.
    pub fn lose_fragments(&mut self) -> Result<()> {
        self.faults.lose_fragments();
        self.enforce()
    }

    /// Drops the directly routed packets of tasks between two machines.
    pub fn filter_sources(&mut self, a: usize, b: usize) -> Result<()> {
        self.faults.filter_sources(a, b);
        self.enforce()
    }

    /// Removes all network faults.
    pub fn heal(&mut self) -> Result<()> {
        self.faults = Faults::default();
        self.enforce()
    }

    /// Loads the current faults into the bridge.
    fn enforce(&self) -> Result<()> {
        let Some(bridge) = &self.bridge else {
            return Err(LabError::Impossible(
                "network faults need namespaces, and this lab uses the loopback interface".into(),
            ));
        };
        let net = format!("--net={}", processes::netns_path(bridge).display());
        command::feed("nsenter", &[&net, "nft", "-f", "-"], &self.faults.rules())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.tell_logs();
        }
        // All machines end at once, so that none spends time on the failure of another. The allocation removes the
        // cgroups and the namespaces afterwards.
        let namespaces: Vec<String> = self.machines.iter_mut().filter_map(|machine| machine.netns.take()).collect();
        processes::kill_all(&namespaces);
        for machine in &mut self.machines {
            machine.power_off();
        }
    }
}
