//! Lets a task see the address of a client whose connection another machine has forwarded.
//!
//! The *ingress machine* translates only the destination. The task's replies must pass through it again, although they
//! are addressed to the client. The task's machine therefore recognises each ingress machine by its MAC address, marks
//! the connection, and routes the marked replies through a table whose only route leads to that machine.
//!
//! A client may use one source port towards two ingress machines. Each of them has its own conntrack zone, so the
//! kernel keeps the two connections apart and gives the second another source port.
//!
//! The ingress machine keeps the client's address only towards machines that answer `return_probe`. Towards all others
//! it masquerades, which works on any network.
//!
//! # Invariants
//!
//! - A machine forwards a connection with its client's address only to machines that answer its probe of the return
//!   path. It masquerades all others.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use rialto_data::model::desired_network::{MachineNet, Machines};
use rialto_data::model::ports::numbers_text;
use rialto_data::model::{Ranges, Subnet};
use tokio::sync::watch;

use super::netlink::{Mac, Route};
use super::overflow::any_of;
use super::return_probe::{self, PROBE_MARK};
use super::rules::{self, Desired, PUBLISHED_MARK};
use super::ruleset::Ruleset;
use super::{Names, Network, ingress, nft, path};

/// The mark of a connection from an ingress machine, whose zone fills the low bits. It includes the bits of
/// [`PUBLISHED_MARK`].
pub const FORWARDED_MARK: u32 = 0x5300_0000;
pub const FORWARDED_MASK: u32 = 0xff00_0000;
/// The chain that lists the ports to which other machines may forward connections.
pub const FORWARDED_PORTS: &str = "forwarded_ports";
/// The chain that exempts connections from masquerading.
pub const KEEP_CLIENT: &str = "keep_client";
/// How long a machine may fail to answer probes before `rialto status` reports it.
const REPORT_AFTER: Duration = Duration::from_secs(60);
/// Up to this many machines, the tunnel keeps all sessions open anyway.
const SEALED_PROBED_MAX: usize = 32;

/// The return paths of this machine, and what it knows about those of the others.
pub struct ClientAddresses {
    /// Whether the kernel has conntrack zones. `None` until it is tested.
    has_zones: Option<bool>,
    /// The route to each other machine.
    routes: BTreeMap<Subnet, Route>,
    /// The source MAC address of each machine to which a return path leads.
    macs: BTreeMap<Subnet, Mac>,
    /// Whether the MAC address of a directly routed machine is still unknown.
    is_incomplete: bool,
    probed: watch::Sender<BTreeSet<Subnet>>,
    answering: watch::Receiver<BTreeSet<Subnet>>,
    /// Since when each machine that does not answer has been silent.
    silent: BTreeMap<Subnet, Instant>,
}

impl ClientAddresses {
    /// Call it within a Tokio runtime.
    pub fn new(network: &Network) -> Self {
        let ((probed, targets), (results, answering)) =
            (watch::channel(BTreeSet::new()), watch::channel(BTreeSet::new()));
        return_probe::start(targets, results, network.0.hops.clone(), network.0.round_trip.clone());
        let (routes, macs, silent) = Default::default();
        Self { has_zones: None, routes, macs, is_incomplete: false, probed, answering, silent }
    }

    /// Returns a channel that changes when [`ClientAddresses::update`] has new results to apply.
    pub fn changes(&self) -> watch::Receiver<BTreeSet<Subnet>> {
        self.answering.clone()
    }

    /// Records the routes to the other machines. The next update installs their return paths.
    pub fn set_routes<'a>(&mut self, routes: impl Iterator<Item = &'a Route>) {
        self.routes = routes.map(|route| (Subnet::of(route.to), *route)).collect();
        self.is_incomplete = true;
    }

    /// Installs the return paths. A failure leaves the other machines masquerading.
    pub async fn update(&mut self, network: &Network, subnet: Subnet, others: &[MachineNet]) {
        if std::mem::take(&mut self.is_incomplete)
            && let Err(error) = self.install(network, subnet, others).await
        {
            tracing::debug!(%error, "cannot install the return paths to other machines");
        }
    }

    /// Returns the machines that have not answered for `time`.
    pub fn silent_for(&self, time: Duration) -> BTreeSet<Subnet> {
        let answering = self.answering.borrow();
        let silent =
            self.silent.iter().filter(|(subnet, since)| since.elapsed() >= time && !answering.contains(*subnet));
        silent.map(|(subnet, _)| *subnet).collect()
    }

    /// Probes the machines to which routes lead. Call it after the rules are loaded.
    ///
    /// A probe keeps a session of the tunnel open. Among many `sealed` machines, only those with `published` tasks get one.
    pub fn probe(&mut self, sealed: &BTreeSet<Subnet>, published: &BTreeSet<Subnet>) {
        let is_due = |subnet: &&Subnet| {
            sealed.len() <= SEALED_PROBED_MAX || !sealed.contains(subnet) || published.contains(subnet)
        };
        let subnets: BTreeSet<Subnet> = self.routes.keys().filter(is_due).copied().collect();
        let silent: BTreeSet<Subnet> = subnets.difference(&self.answering.borrow()).copied().collect();
        self.silent.retain(|subnet, _| silent.contains(subnet));
        for subnet in silent {
            self.silent.entry(subnet).or_insert_with(Instant::now);
        }
        self.probed.send_if_modified(|before| std::mem::replace(before, subnets) != *before);
    }

    async fn install(&mut self, network: &Network, subnet: Subnet, others: &[MachineNet]) -> io::Result<()> {
        let (netlink, names) = (&network.0.netlink, &network.0.names);
        if self.has_zones.is_none() && !self.routes.is_empty() {
            self.has_zones = Some(has_zones(names).await);
        }
        // Policy rules belong to the host, so peers that share it would remove each other's.
        if self.has_zones != Some(true) || network.shares_host().await? {
            self.macs.clear();
            return Ok(());
        }
        let neighbours = netlink.neighbours().await?;
        let (mut macs, mut links) = (BTreeMap::new(), BTreeSet::new());
        for machine in others {
            let Some(route) = self.routes.get(&machine.subnet) else { continue };
            let found = match route.link {
                Some(tunnel) => Some((tunnel, path::mac(&machine.peer))),
                None => route.via.and_then(|via| neighbours.get(&via).copied()),
            };
            links.extend(found.map(|(link, _)| link));
            // The kernel forgets idle neighbours.
            match found.map(|(_, mac)| mac).or_else(|| self.macs.get(&machine.subnet).copied()) {
                Some(mac) => macs.entry(mac).or_insert_with(Vec::new).push(machine.subnet),
                None => self.is_incomplete = true,
            }
        }
        // Machines that appear behind one MAC address cannot be told apart.
        let distinct = macs.into_iter().filter(|(_, subnets)| subnets.len() == 1);
        let macs: BTreeMap<Subnet, Mac> = distinct.map(|(mac, subnets)| (subnets[0], mac)).collect();
        let range = network.ranges();
        let tables = self.routes.iter().map(|(other, route)| (mark_of(range, *other), *route)).collect();
        netlink.set_return_paths(subnet, (FORWARDED_MARK, FORWARDED_MASK), &tables).await?;
        for link in netlink.links_among(links).await? {
            accept_foreign_sources(&link.name, link.name == names.tunnel || link.name == names.tap);
        }
        self.macs = macs;
        Ok(())
    }

    /// Adds the content of the chains and the map that [`table`] declares.
    pub fn add_rules(&self, desired: &Desired<'_>, machines: &Machines, rules: &mut Ruleset) {
        let (mut map, answering) = (BTreeMap::new(), self.answering.borrow());
        let mut keep: Vec<String> = desired.range.blocks().map(|block| format!("ip saddr {block} return")).collect();
        keep.push("fib saddr type local return".into());
        for machine in desired.machines {
            let advertised = machine.addresses.iter().filter_map(|address| rules::ip_of(address));
            let advertised = advertised.filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None });
            let mut own: BTreeSet<Ipv4Addr> = advertised.chain([machine.subnet.base()]).collect();
            if let Some(mac) = self.macs.get(&machine.subnet) {
                let zone = zone(desired.range, machine.subnet);
                let chain = format!("ingress_{zone}");
                map.insert(mac.map(|byte| format!("{byte:02x}")).join(":"), format!("goto {chain}"));
                let marking = format!("ct original zone set {zone} meta mark set {:#x}", FORWARDED_MARK | zone);
                // The machine's own and its masqueraded connections need no return path.
                rules.chains.insert(chain, vec![format!("ip saddr {} accept", set_of(&own)), marking]);
            }
            if let Some(all) = machines.addresses.get(&machine.peer).filter(|_| answering.contains(&machine.subnet)) {
                // A machine drops packets that come from its own addresses.
                own.extend(all);
                keep.push(format!("ip daddr {} ip saddr != {} accept", machine.subnet, set_of(&own)));
            }
        }
        rules.maps.insert("ingress_machines", map);
        rules.chains.insert(KEEP_CLIENT.into(), keep);
        rules.chains.insert(FORWARDED_PORTS.into(), forwarded_ports(desired));
    }

    /// Returns a warning if tasks behind an ingress port do not see their clients' addresses.
    pub fn trouble(&self, desired: &Desired<'_>) -> Option<String> {
        const NAMES_MAX: usize = 5;
        let services = desired.apps.values().flat_map(|app| &app.services);
        let published =
            services.filter(|one| ingress::of_service(one).any(|(ports, _)| ingress::is_translated(&ports)));
        let silent = self.silent_for(REPORT_AFTER);
        let is_reported = |subnet: &Subnet| silent.contains(subnet);
        let used: BTreeSet<Subnet> =
            published.flat_map(|one| &one.tasks).map(|task| Subnet::of(*task)).filter(is_reported).collect();
        let machines = desired.machines.iter().filter(|machine| used.contains(&machine.subnet));
        let names: Vec<&str> = machines.map(|machine| machine.name.as_str()).take(NAMES_MAX).collect();
        (!names.is_empty()).then(|| {
            format!(
                "tasks on {} see this machine's address instead of the clients of its published ports; upgrade rialtod \
                 there, or allow ICMP echo requests from the task range",
                names.join(", ")
            )
        })
    }
}

/// Returns the script that adds the fixed rules to the main table.
///
/// - `ingress_zones` runs before conntrack, and identifies the ingress machine.
/// - `return_paths` marks a new connection to a published port as forwarded, which the isolation rules accept. It then
///   marks the replies for their routing table.
/// - `probe_replies` does the same for the machine's own replies to probes.
/// - `transit` keeps other hosts from using this machine as a router to the tasks of others.
pub fn table(names: &Names, range: Ranges, subnet: Subnet) -> String {
    let Names { table, bridge, .. } = names;
    let (tasks, (probe, _), range) = (any_of(range.tasks()), range.services(), any_of(range.blocks()));
    let (base, gateway) = (subnet.base(), subnet.gateway());
    let forwarded = format!("mark and {FORWARDED_MASK:#x} == {FORWARDED_MARK:#x}");
    let is_probe = format!("ip saddr {probe} ip daddr {gateway} icmp type echo-request");
    format!(
        r#"table ip {table} {{
  map ingress_machines {{ type ether_addr : verdict; }}

  chain ingress_zones {{
    type filter hook prerouting priority -300; policy accept;
    ip daddr {base} accept
    ip daddr {subnet} ip saddr != {tasks} iifname != "{bridge}" ether saddr vmap @ingress_machines
  }}
  chain return_paths {{
    type filter hook prerouting priority -150; policy accept;
    ip saddr {subnet} ct direction reply ct {forwarded} meta mark set ct mark accept
    meta {forwarded} {is_probe} ct mark set meta mark accept
    meta {forwarded} ct state new jump {FORWARDED_PORTS}
  }}
  chain probe_replies {{
    type route hook output priority -150; policy accept;
    ip daddr {probe} ct {forwarded} meta mark set ct mark
  }}
  chain transit {{
    type filter hook postrouting priority 120; policy accept;
    ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} accept
    ct state new ip daddr {tasks} ip saddr != {range} ip saddr != @machines fib saddr type != local drop
  }}
}}
insert rule ip {table} postrouting meta mark {PROBE_MARK:#x} ip daddr {tasks} snat to {probe}
insert rule ip {table} input {is_probe} ct {forwarded} accept
insert rule ip {table} own ip daddr {probe} ct {forwarded} accept
"#
    )
}

/// Returns a rule for each ingress port of the apps that have local tasks.
fn forwarded_ports(desired: &Desired<'_>) -> Vec<String> {
    let mut rules = Vec::new();
    for app in desired.apps.values().filter(|app| !app.here.is_empty()) {
        let ports =
            app.services.iter().flat_map(ingress::of_service).filter(|(ports, _)| ingress::is_translated(ports));
        for (ports, target) in ports {
            // Other machines may still forward to a task that has just left the load balancing.
            let tasks = set_of(&app.here.iter().map(|task| task.address).collect());
            let (protocol, numbers) = (&ports.protocol, numbers_text(target, ports.following));
            rules.push(format!("{protocol} dport {numbers} ip daddr {tasks} ct mark set meta mark accept"));
        }
    }
    rules
}

/// The conntrack zone of an ingress machine: the position of its subnet in the ranges, from 1.
fn zone(range: Ranges, subnet: Subnet) -> u32 {
    range.position(subnet) + 1
}

/// The mark of the connections that this ingress machine has forwarded, and the number of their routing table.
pub fn mark_of(range: Ranges, subnet: Subnet) -> u32 {
    FORWARDED_MARK | zone(range, subnet)
}

fn set_of(addresses: &BTreeSet<Ipv4Addr>) -> String {
    format!("{{ {} }}", addresses.iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(", "))
}

async fn has_zones(names: &Names) -> bool {
    let table = format!("ip {}_test", names.table);
    let script = format!("table {table} {{\n chain c {{\n ct original zone set 1\n }}\n}}\ndelete table {table}\n");
    nft::run(&script).await.inspect_err(|error| tracing::warn!(%error, "cannot use conntrack zones")).is_ok()
}

/// Lets the reverse path filter of an interface use the return paths, if it would otherwise drop forwarded packets.
///
/// The setting also affects the marks of other programs, so an interface of the host keeps it off where possible.
fn accept_foreign_sources(link: &str, is_tunnel: bool) {
    let path = |link: &str, setting: &str| format!("/proc/sys/net/ipv4/conf/{link}/{setting}");
    let filter_of = |link: &str| fs::read_to_string(path(link, "rp_filter")).ok()?.trim().parse::<u8>().ok();
    let is_needed = match filter_of("all").max(filter_of(link)) {
        None | Some(0) => false,
        // A loose filter accepts every source to which any route leads.
        Some(2) => !has_default_route(),
        Some(_) => true,
    };
    if (is_needed || is_tunnel)
        && let Err(error) = fs::write(path(link, "src_valid_mark"), "1")
    {
        tracing::debug!(%error, link, "cannot set src_valid_mark");
    }
}

fn has_default_route() -> bool {
    let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
    // The eighth column is the mask.
    routes.lines().any(|route| route.split_whitespace().nth(7) == Some("00000000"))
}
