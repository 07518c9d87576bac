//! The networks in which providers put rented servers. The namespace that stands for the internet has no uplink.

use std::net::Ipv4Addr;

use super::allocation::Allocation;
use super::capture::Capture;
use super::command::in_namespace;
use super::faults::port;
use super::internet::{enable_routing, enter, nft};
use super::{NetworkHandle, Result, run};

/// The router of every public `/32` address.
const PUBLIC_GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 31, 255, 1);

/// How a provider connects its servers. Each private network is routed, and carries only the servers' own addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provider {
    /// A public `/32` address on `eth0`, and a private one on `eth1`, whose MTU is 1,450.
    Hetzner,
    /// A private `/32` address behind 1:1 NAT, with an MTU of 1,460. It is one of Berlin, within the default task
    /// range.
    Google,
    /// A private address behind 1:1 NAT. Each zone has two servers in a `/20` subnet, whose router answers all ARP.
    Aws,
}

/// A provider's private network, and its link to the internet.
#[derive(Debug)]
pub struct Datacentre {
    provider: Provider,
    internet: String,
    /// The namespace of the private network's router.
    router: String,
}

impl Datacentre {
    pub(super) fn build(allocation: &Allocation, internet: &str, provider: Provider, machines: usize) -> Result<Self> {
        let centre = Self { provider, internet: internet.into(), router: allocation.netns("router") };
        run("ip", &["netns", "add", &centre.router])?;
        [internet, &centre.router].into_iter().try_for_each(enable_routing)?;
        in_namespace(internet, &format!("route add blackhole default\naddr add {PUBLIC_GATEWAY}/32 dev lo\n"))?;
        if provider != Provider::Hetzner {
            centre.translate(machines)?;
        }
        Ok(centre)
    }

    /// Links the router to the internet, and maps one public address to each machine.
    fn translate(&self, machines: usize) -> Result<()> {
        let link = format!("link add cloud up type veth peer name wan netns {}\n", self.router);
        in_namespace(&self.internet, &format!("{link}addr add 198.51.100.1/30 dev cloud\n"))?;
        let uplink = "link set wan up\naddr add 198.51.100.2/30 dev wan\nroute add default via 198.51.100.1\n";
        in_namespace(&self.router, uplink)?;
        in_namespace(&self.internet, "route add 203.0.113.0/24 via 198.51.100.2\n")?;
        let pairs = || (0..machines).map(|at| (self.public_address(at), self.private_address(at)));
        let inbound = pairs().map(|(public, private)| format!("ip daddr {public} dnat to {private};"));
        let outbound = pairs().map(|(public, private)| format!("oifname wan ip saddr {private} snat to {public};"));
        let (inbound, outbound) = (String::from_iter(inbound), String::from_iter(outbound));
        let rules = format!(
            "table ip nat {{
               chain inbound {{ type nat hook prerouting priority dstnat; {inbound} }}
               chain outbound {{ type nat hook postrouting priority srcnat; {outbound} }}
             }}\n"
        );
        nft(&self.router, &rules)
    }

    /// The namespace with the other end of each machine's `eth0`.
    pub(super) fn uplinks(&self) -> &str {
        if self.provider == Provider::Hetzner { &self.internet } else { &self.router }
    }

    /// Gives a machine its addresses and routes. Its `eth0` must exist.
    pub(super) fn connect(&self, machine: usize, netns: &str) -> Result<()> {
        let (port, private) = (port(machine), self.private_address(machine));
        let (device, bits, mtu, routed) = match self.provider {
            Provider::Hetzner => ("eth1", 32, 1_450, "10.0.0.0/16"),
            Provider::Google => ("eth0", 32, 1_460, "default"),
            Provider::Aws => ("eth0", 20, 1_500, "default"),
        };
        if self.provider == Provider::Hetzner {
            let public = self.public_address(machine);
            in_namespace(&self.internet, &format!("link set {port} up\nroute add {public} dev {port}\n"))?;
            in_namespace(netns, &addressing("eth0", (public, 32), PUBLIC_GATEWAY, "default"))?;
            // An earlier boot may have left the link.
            run("ip", &["-n", &self.router, "link", "del", &port]).ok();
            in_namespace(&self.router, &format!("link add {port} type veth peer name eth1 netns {netns}\n"))?;
        }
        let gateway = Ipv4Addr::from_bits(private.to_bits() & !0xff | 1);
        let own = format!("link set {port} mtu {mtu} up\naddr add {gateway}/32 dev {port}\n");
        in_namespace(&self.router, &format!("{own}route add {private} dev {port}\n"))?;
        let settings = format!(
            "cd /proc/sys/net/ipv4; echo 1 >conf/{port}/rp_filter; echo 1 >conf/{port}/proxy_arp; \
             echo 0 >neigh/{port}/proxy_delay"
        );
        run("nsenter", &[&enter(&self.router), "sh", "-ec", &settings])?;
        let addressing = addressing(device, (private, bits), gateway, routed);
        in_namespace(netns, &format!("link set {device} mtu {mtu}\n{addressing}"))
    }

    /// The address of a machine's `eth0`.
    pub(super) fn address(&self, machine: usize) -> Ipv4Addr {
        if self.provider == Provider::Hetzner { self.public_address(machine) } else { self.private_address(machine) }
    }

    pub fn public_address(&self, machine: usize) -> Ipv4Addr {
        Ipv4Addr::new(203, 0, 113, 10 + machine as u8)
    }

    pub fn private_address(&self, machine: usize) -> Ipv4Addr {
        let host = 10 + machine as u8;
        match self.provider {
            Provider::Hetzner => Ipv4Addr::new(10, 0, 0, host),
            Provider::Google => Ipv4Addr::new(10, 214, 0, host),
            Provider::Aws => Ipv4Addr::new(172, 31, 16 * (machine as u8 / 2), host),
        }
    }

    /// Makes the private network drop the packets that match an nftables expression, as a security group does.
    pub fn filter(&self, dropped: &str) -> Result<()> {
        let chain = format!("chain wall {{ type filter hook forward priority -1; {dropped} drop; }}");
        nft(&self.router, &format!("table ip wall {{ {chain}; }}\n"))
    }

    /// Starts to record the packets on the public side.
    pub fn capture(&self) -> Result<Capture> {
        Capture::start(&self.entrance())
    }

    /// A handle to the namespace that stands for the internet.
    pub fn entrance(&self) -> NetworkHandle {
        NetworkHandle::of(&self.internet)
    }
}

/// The commands of `ip` that give a device its address, and a route through a gateway outside of its prefix.
fn addressing(device: &str, (address, bits): (Ipv4Addr, u8), gateway: Ipv4Addr, routed: &str) -> String {
    format!(
        "link set {device} up\naddr add {address}/{bits} dev {device}\nroute add {gateway} dev {device}\n\
         route add {routed} via {gateway}\n"
    )
}
