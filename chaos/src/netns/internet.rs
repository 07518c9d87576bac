//! A small internet between sites: one router for each site, with or without NAT.
//!
//! The routers are linked to one namespace, which has no uplink. Public addresses come from the documentation ranges.
//! Every site behind NAT uses 192.168.1.0/24, as most homes do.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::allocation::Allocation;
use super::capture::Capture;
use super::command::{feed, in_namespace};
use super::delay_line::{self, DelayLine};
use super::{NetworkHandle, Result, processes, run};

/// Where a machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Site {
    /// It has a public address.
    Public,
    /// Its router maps one public address to it, which the peer advertises.
    Cloud,
    /// Its router keeps source ports, and admits only replies.
    Cone,
    /// Its router chooses a random port for each destination, and admits only replies.
    Symmetric,
    /// It is on the segment of the earlier machine with this index.
    Beside(usize),
}

/// The routers, and the links between them.
#[derive(Debug)]
pub struct Internet {
    delay_line: Option<DelayLine>,
    backbone: String,
    routers: Vec<Router>,
    /// The index of each machine's router.
    router_of: Vec<usize>,
}

#[derive(Debug)]
struct Router {
    site: Site,
    number: u8,
    netns: String,
    /// The number of times that its public address has changed.
    moves: u8,
}

impl Router {
    /// The provider's address and the router's own on the link between them.
    fn uplink(&self) -> [Ipv4Addr; 2] {
        [1, 2].map(|host| Ipv4Addr::new(198, 51, 100, 16 * self.number + 4 * (self.moves % 4) + host))
    }

    /// An address of the site's segment. The router is host 1.
    fn inner(&self, host: u8) -> Ipv4Addr {
        match self.site {
            Site::Public => Ipv4Addr::new(203, 0, 113, 32 * self.number + host),
            Site::Cloud => Ipv4Addr::new(10, 0, 0, host),
            _ => Ipv4Addr::new(192, 168, 1, host),
        }
    }

    fn prefix(&self) -> u8 {
        if self.site == Site::Public { 27 } else { 24 }
    }

    /// Without the input chain, an early packet from outside would take the port that a machine is about to get.
    fn nat_rules(&self, machine: Ipv4Addr) -> String {
        let ports = if self.site == Site::Symmetric { "fully-random" } else { "" };
        let inbound = if self.site == Site::Cloud { format!("iifname wan dnat to {machine};") } else { String::new() };
        format!(
            "table ip nat {{
               chain outbound {{ type nat hook postrouting priority srcnat; oifname wan masquerade {ports}; }}
               chain inbound {{ type nat hook prerouting priority dstnat; {inbound} }}
               chain forward {{ type filter hook forward priority 0; iifname wan ct state new ct status ! dnat drop; }}
               chain input {{ type filter hook input priority 0; iifname wan drop; }}
             }}\n"
        )
    }
}

impl Internet {
    /// Creates a router for each site, and links it to the namespace `backbone`.
    pub(super) fn build(allocation: &Allocation, backbone: &str, machines: &[Site]) -> Result<Self> {
        let mut internet = Self { delay_line: None, backbone: backbone.into(), routers: vec![], router_of: vec![] };
        enable_routing(backbone)?;
        in_namespace(backbone, "route add blackhole default\n")?;
        for (index, site) in machines.iter().copied().enumerate() {
            if let Site::Beside(other) = site {
                internet.router_of.push(internet.router_of[other]);
                continue;
            }
            let number = internet.routers.len();
            let netns = allocation.netns(&format!("router{number}"));
            internet.routers.push(Router { site, number: number as u8, netns, moves: 0 });
            internet.router_of.push(number);
            internet.connect(index)?;
        }
        Ok(internet)
    }

    fn connect(&self, machine: usize) -> Result<()> {
        let router = self.router(machine);
        let (Router { netns, number, .. }, gateway, prefix) = (router, router.inner(1), router.prefix());
        run("ip", &["netns", "add", netns])?;
        enable_routing(netns)?;
        let link = format!("link add site{number} up type veth peer name wan netns {netns}\n");
        in_namespace(&self.backbone, &link)?;
        let segment = format!("link add br0 up type bridge stp_state 0\naddr add {gateway}/{prefix} dev br0\n");
        in_namespace(netns, &format!("link set lo up\nlink set wan up\n{segment}"))?;
        self.assign_uplink(router)?;
        if router.site == Site::Public {
            let route = format!("route add {}/{prefix} via {}\n", router.inner(0), router.uplink()[1]);
            return in_namespace(&self.backbone, &route);
        }
        nft(netns, &router.nat_rules(self.address(machine).0))
    }

    fn assign_uplink(&self, router: &Router) -> Result<()> {
        let ([provider, own], number) = (router.uplink(), router.number);
        in_namespace(&self.backbone, &format!("addr replace {provider}/30 dev site{number}\n"))?;
        let lines = format!("addr flush dev wan\naddr add {own}/30 dev wan\nroute replace default via {provider}\n");
        in_namespace(&router.netns, &lines)
    }

    fn router(&self, machine: usize) -> &Router {
        &self.routers[self.router_of[machine]]
    }

    /// The namespace with the bridge of a machine's segment.
    pub(super) fn segment(&self, machine: usize) -> &str {
        &self.router(machine).netns
    }

    /// A machine's address, its prefix length and its gateway.
    pub(super) fn address(&self, machine: usize) -> (Ipv4Addr, u8, Ipv4Addr) {
        let router = self.router(machine);
        (router.inner(10 + machine as u8), router.prefix(), router.inner(1))
    }

    /// The address from which other sites get a machine's packets.
    pub fn public_address(&self, machine: usize) -> Ipv4Addr {
        let router = self.router(machine);
        if router.site == Site::Public { self.address(machine).0 } else { router.uplink()[1] }
    }

    /// Gives the NAT router of a machine another public address, as a provider does overnight.
    pub fn change_address(&mut self, machine: usize) -> Result<()> {
        self.routers[self.router_of[machine]].moves += 1;
        self.assign_uplink(self.router(machine))
    }

    /// Makes a machine's router drop the forwarded packets that match an nftables expression, such as
    /// `meta l4proto udp`. This replaces its earlier filter, and `None` removes it.
    pub fn filter(&self, machine: usize, dropped: Option<&str>) -> Result<()> {
        let rule = dropped.map(|dropped| format!("{dropped} drop;")).unwrap_or_default();
        let table = format!("table ip wall {{ chain wall {{ type filter hook forward priority -1; {rule} }}; }}");
        nft(&self.router(machine).netns, &format!("table ip wall\ndelete table ip wall\n{table}\n"))
    }

    /// Sets the MTU of the link of a machine's router. The router sends no ICMP errors, so larger packets that must not
    /// be fragmented vanish.
    pub fn limit_mtu(&self, machine: usize, mtu: u32) -> Result<()> {
        let router = self.router(machine);
        let silent = "table ip silent { chain out { type filter hook output priority 0; meta l4proto icmp drop; }; }\n";
        for (netns, link) in [(&router.netns, "wan".to_owned()), (&self.backbone, format!("site{}", router.number))] {
            nft(netns, silent)?;
            in_namespace(netns, &format!("link set {link} mtu {mtu}\n"))?;
        }
        Ok(())
    }

    /// Gives every pair of sites this round trip, and drops the share `loss` of the packets in each direction. Call it
    /// once. A thread then copies every packet, so do not measure throughput afterwards.
    pub fn slow_down(&mut self, round_trip: Duration, loss: f64) -> Result<()> {
        self.delay_line = Some(DelayLine::start(&self.entrance(), round_trip / 2, loss)?);
        let device = delay_line::DEVICE;
        let mut lines = format!("link set {device} txqueuelen 10000 up\nroute add default dev {device} table 100\n");
        lines.extend(self.routers.iter().map(|router| format!("rule add iif site{} lookup 100\n", router.number)));
        in_namespace(&self.backbone, &lines)
    }

    /// Starts to record the packets between sites.
    pub fn capture(&self) -> Result<Capture> {
        Capture::start(&self.entrance())
    }

    /// A handle to the namespace between the sites, whose programs are strangers to all of them.
    pub fn entrance(&self) -> NetworkHandle {
        NetworkHandle::of(&self.backbone)
    }
}

pub(super) fn enable_routing(netns: &str) -> Result<()> {
    let script =
        "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 >conf/all/rp_filter; echo 0 >conf/default/rp_filter";
    run("nsenter", &[&enter(netns), "sh", "-ec", script]).map(drop)
}

pub(super) fn nft(netns: &str, script: &str) -> Result<()> {
    feed("nsenter", &[&enter(netns), "nft", "-f", "-"], script)
}

pub(super) fn enter(netns: &str) -> String {
    format!("--net={}", processes::netns_path(netns).display())
}
