//! Reads the host's capacity, addresses and CPU load from the kernel.

use std::collections::HashSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::socket::SockaddrStorage;
use nix::unistd::Pid;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::delegation::parent_cgroup;
use rialto_node_base::sys::memory::MemoryMeter;
use rialto_protocol::model::Resources;
use rialto_protocol::model::floating::is_floating_label;
use rialto_protocol::model::resources::DISK_BYTES;

pub use rialto_node_base::host::host_name;

use crate::config::Config;

/// The host keeps a tenth of its memory for itself, up to this limit.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// A tenth of the disk is reserved for images and other data, up to this limit.
const DISK_RESERVE_BYTES_MAX: u64 = 10 << 30;
/// Name prefixes of the bridges of container engines, including Rialto's. Their addresses are not reachable from other
/// machines.
const PRIVATE_BRIDGES: [&str; 5] = ["docker", "virbr", "cni", "podman", "rialto"];
/// Maximum number of detected addresses that a machine advertises.
const ADDRESSES_MAX: usize = 8;

/// Returns the capacity that this machine offers: the configured values, or else the detected ones.
pub fn capacity(config: &Config) -> Resources {
    let mut capacity = config.resources.clone();
    let cpu_millis = config.cpu_millis.unwrap_or_else(cpu_millis_for_tasks);
    capacity.add(&Resources::of(cpu_millis, config.memory_bytes.unwrap_or_else(memory_for_tasks)));
    capacity.set(DISK_BYTES, config.disk_bytes.unwrap_or_else(|| disk_bytes(&config.data)));
    capacity
}

/// The machine's cores, within the quota of the tasks' cgroup. A quota on the daemon's own unit does not limit tasks.
fn cpu_millis_for_tasks() -> u64 {
    let allowed = sched_getaffinity(Pid::from_raw(0));
    let cores = allowed.map_or(1, |set| (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu) == Ok(true)).count());
    let limit = Hierarchies::find().ok().and_then(|hierarchies| hierarchies.cpu_limit_above(&parent_cgroup()));
    limit.unwrap_or(u64::MAX).min(cores as u64 * 1_000)
}

/// The machine's memory less a reserve for the host, within the limit of the tasks' cgroup.
fn memory_for_tasks() -> u64 {
    let total = memory_bytes();
    let meter = Hierarchies::find().ok().and_then(|hierarchies| MemoryMeter::of(&hierarchies));
    let limit = meter.and_then(|meter| meter.limit_above(&parent_cgroup()));
    limit.unwrap_or(u64::MAX).min(total - (total / 10).min(RESERVE_BYTES_MAX))
}

/// Returns the disk capacity for tasks on the data directory's file system. It ignores current free space, which
/// changes with every image; a full disk is reported separately.
fn disk_bytes(data: &Path) -> u64 {
    // The directory does not exist before the first start.
    let disk = data.ancestors().find_map(|dir| nix::sys::statvfs::statvfs(dir).ok());
    let all = disk.map_or(0, |disk| disk.blocks() * disk.fragment_size());
    all - (all / 10).min(DISK_RESERVE_BYTES_MAX)
}

/// Returns the host's total memory.
fn memory_bytes() -> u64 {
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

/// Whether the process runs as root.
pub fn is_root() -> bool {
    nix::unistd::Uid::effective().is_root()
}

/// Returns the wildcard address to listen on: IPv4, unless the host has only IPv6 addresses.
pub fn everywhere() -> IpAddr {
    all_of(&interface_addresses(true))
}

fn all_of(own: &[IpAddr]) -> IpAddr {
    if own.is_empty() || own.iter().any(IpAddr::is_ipv4) {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

/// Returns the addresses to advertise: the configured ones, or else the listen address, or else all of the host's
/// addresses with the most likely first. `listen` carries the bound port.
pub fn addresses(config: &Config, listen: SocketAddr) -> Vec<String> {
    let with_port = |ip: IpAddr| SocketAddr::new(ip, listen.port()).to_string();
    if !config.advertise.is_empty() {
        let whole = |a: &crate::config::Advertise| SocketAddr::new(a.ip, a.port.unwrap_or(listen.port())).to_string();
        return config.advertise.iter().map(whole).collect();
    }
    if !listen.ip().is_unspecified() {
        return vec![with_port(listen.ip())];
    }
    let mut own = interface_addresses(listen.is_ipv6());
    if let Some(first) = outgoing_address() {
        // The sort is stable: the default route's address moves to the front, and the others keep their order.
        own.sort_by_key(|ip| *ip != first);
    }
    if own.is_empty() {
        own.push(Ipv4Addr::LOCALHOST.into());
    }
    own.into_iter().take(ADDRESSES_MAX).map(with_port).collect()
}

/// Returns the addresses of interfaces that are up, excluding loopback, link-local, floating and container bridge
/// addresses.
pub(crate) fn interface_addresses(with_v6: bool) -> Vec<IpAddr> {
    let Ok(interfaces) = getifaddrs() else { return Vec::new() };
    let mut seen = HashSet::new();
    interfaces
        .filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP))
        .filter(|interface| !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK))
        .filter(|interface| !is_private_bridge(&interface.interface_name))
        .filter(|interface| !is_floating_label(&interface.interface_name))
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|a| IpAddr::from(a.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::from(a.ip())))
        })
        .filter(|ip| match ip {
            IpAddr::V4(ip) => !ip.is_link_local() && !ip.is_loopback(),
            IpAddr::V6(ip) => with_v6 && !ip.is_unicast_link_local() && !ip.is_loopback(),
        })
        .filter(|ip| seen.insert(*ip))
        .collect()
}

/// An address of this machine on a network segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefix {
    pub ip: IpAddr,
    /// The length of the prefix.
    pub bits: u8,
    /// Whether the interface is the bridge of a container engine, which many machines have with the same prefix.
    pub is_engine_bridge: bool,
}

/// Returns the addresses that can have neighbours, excluding loopback, link-local and floating ones. A point-to-point
/// interface is no segment, because its other end may be anywhere.
pub(crate) fn prefixes() -> Vec<Prefix> {
    let ip_of = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::from(a.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::from(a.ip())))
    };
    let prefixes = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let (ip, name) = (ip_of(interface.address?)?, &interface.interface_name);
        let (bits, is_usable) = match (ip, ip_of(interface.netmask?)?) {
            (IpAddr::V4(ip), IpAddr::V4(mask)) => {
                (mask.to_bits().count_ones(), !ip.is_link_local() && !mask.is_broadcast())
            }
            (IpAddr::V6(ip), IpAddr::V6(mask)) => {
                (mask.to_bits().count_ones(), !ip.is_unicast_link_local() && mask.to_bits() != u128::MAX)
            }
            _ => return None,
        };
        let is_lan = interface.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_BROADCAST);
        let prefix = Prefix { ip, bits: bits as u8, is_engine_bridge: is_private_bridge(name) };
        (is_usable && is_lan && !is_floating_label(name)).then_some(prefix)
    });
    prefixes.collect()
}

/// Returns the private IPv4 addresses without a prefix, as routed networks of providers have them. The address of a
/// point-to-point interface belongs to a VPN, and is left out.
pub(crate) fn routed_addresses() -> Vec<IpAddr> {
    let addresses = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let (ip, mask) = (interface.address?.as_sockaddr_in()?.ip(), interface.netmask?.as_sockaddr_in()?.ip());
        let is_lan = interface.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_BROADCAST);
        let is_own = !is_private_bridge(&interface.interface_name) && !is_floating_label(&interface.interface_name);
        (is_lan && is_own && ip.is_private() && mask.is_broadcast()).then_some(ip.into())
    });
    addresses.collect()
}

pub(crate) fn is_private_bridge(interface: &str) -> bool {
    // Docker names its bridges after network ids. Names such as `br-lan` belong to the host.
    let is_id = |rest: &str| rest.len() == 12 && rest.bytes().all(|byte| byte.is_ascii_hexdigit());
    PRIVATE_BRIDGES.iter().any(|name| interface.starts_with(name)) || interface.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the source address of the default route. No packet is sent.
fn outgoing_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(("192.0.2.1", 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|ip| !ip.is_unspecified())
}

/// Measures the host's CPU usage between samples.
#[derive(Debug, Default)]
pub struct Load {
    meter: rialto_node_base::sys::load::CpuMeter,
}

impl Load {
    /// Returns the CPU usage since the last call, in thousandths of a core. The first call returns 0.
    pub fn look(&mut self) -> u64 {
        self.meter.read()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_without_ipv4_is_reached_by_ipv6() {
        let (four, six): (IpAddr, IpAddr) = ("192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap());
        for (own, all) in [(&[][..], "0.0.0.0"), (&[four], "0.0.0.0"), (&[six, four], "0.0.0.0"), (&[six], "::")] {
            assert_eq!(all_of(own).to_string(), all, "{own:?}");
        }
    }

    #[test]
    fn only_bridges_of_container_engines_are_private() {
        for name in ["docker0", "br-0123456789ab", "virbr0", "cni0", "podman1", "rialto0"] {
            assert!(is_private_bridge(name), "{name}");
        }
        for name in ["br-mgmt", "br-ex", "br-lan", "br-headquarters", "br0", "eth0"] {
            assert!(!is_private_bridge(name), "{name}");
        }
    }

    #[test]
    fn this_machine_has_memory_and_an_address() {
        assert!(memory_bytes() > 16 << 20);
        assert!(interface_addresses(true).iter().all(|ip| !ip.is_loopback()));
        let mut load = Load::default();
        assert_eq!(load.look(), 0);
    }
}
