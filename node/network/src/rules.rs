//! Generates the nftables rules for network isolation, service addresses and published ports.
//!
//! The host routes all task traffic, so these rules see every packet. The source machine translates a service address
//! to a random task of the service. The machines at both ends decide whether the sender may reach that task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rialto_data::base::ids::PeerId;
use rialto_data::model::desired_network::{AppNet, MachineNet};
use rialto_data::model::ports::HostPorts;
use rialto_data::model::{Ranges, Subnet};

use super::client_address::{FORWARDED_PORTS, KEEP_CLIENT};
use super::confinement::{self, Separation};
use super::forwarding::CHAIN as ROUTING;
use super::ingress::{self, IDLE_PORTS, OTHER_PORTS};
use super::overflow::any_of;
use super::path::{VXLAN_NUMBER, VXLAN_PORT};
use super::ruleset::Ruleset;
use super::ufw::CHAIN as UFW;

/// The conntrack mark for connections to a published port. Any client that reaches the machine may make them.
pub const PUBLISHED_MARK: &str = "0x52000000";
/// The same mark as a number.
pub const PUBLISHED_BITS: u32 = 0x5200_0000;

/// The desired state from which the rules are generated.
pub struct Desired<'a> {
    pub range: Ranges,
    pub subnet: Subnet,
    pub machines: &'a [MachineNet],
    pub apps: &'a BTreeMap<String, AppNet>,
    /// The ports that this peer has bound.
    pub held: &'a BTreeSet<HostPorts>,
    /// This machine's own addresses.
    pub own: &'a [IpAddr],
    /// The subnets of the machines whose packets arrive only through the tunnel.
    pub sealed: &'a BTreeSet<Subnet>,
    /// The addresses of other members that belong to other hosts on this machine's segments.
    pub twins: &'a BTreeSet<(PeerId, Ipv4Addr)>,
    /// Present if the cluster separates namespaces.
    pub separation: Option<Separation<'a>>,
}

/// Returns the script that replaces the table with an empty one.
///
/// The chain `fitting` clamps the TCP MSS in both directions, because an external client may never learn that a packet
/// was too large for a tunnel. DNS queries to the gateway bypass published ports. The gateway address is restricted to
/// tasks; by default the kernel would answer it on any interface.
///
/// The chain `outward` repeats the destination's check at the source. Tasks on different machines thus stay isolated
/// while the rules of one machine are missing.
pub fn table(name: &str, bridge: &str, range: Ranges, subnet: Subnet) -> String {
    let slash = |(base, prefix): (Ipv4Addr, u8)| format!("{base}/{prefix}");
    let (tasks, services, range) = (any_of(range.tasks()), slash(range.services()), any_of(range.blocks()));
    let names = format!("ip daddr {} meta l4proto {{ tcp, udp }} th dport 53 accept", subnet.gateway());
    format!(
        r#"table ip {name}
delete table ip {name}
table ip {name} {{
  map services {{ type ipv4_addr : verdict; }}
  map doors {{ type inet_proto . inet_service : verdict; }}
  map guarded {{ type ipv4_addr : verdict; }}
  set machines {{ type ipv4_addr; }}
  set itself {{ type ipv4_addr . ipv4_addr; }}

  chain {OTHER_PORTS} {{
  }}
  chain {IDLE_PORTS} {{
  }}
  chain {KEEP_CLIENT} {{
  }}
  chain {FORWARDED_PORTS} {{
  }}
  chain {UFW} {{
  }}
  chain {ROUTING} {{
  }}
  chain incoming {{
    jump {UFW}
    goto published
  }}
  chain published {{
    meta l4proto . th dport vmap @doors
    goto {OTHER_PORTS}
  }}
  chain prerouting {{
    type nat hook prerouting priority -100; policy accept;
    ip daddr {services} ip daddr vmap @services
    {names}
    fib daddr type local goto incoming
  }}
  chain output {{
    type nat hook output priority -100; policy accept;
    ip daddr {services} ip daddr vmap @services
    {names}
    ip daddr != 127.0.0.0/8 fib daddr type local goto published
  }}
  chain postrouting {{
    type nat hook postrouting priority 100; policy accept;
    ip saddr . ip daddr @itself masquerade
    ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} ip daddr {tasks} oifname != "{bridge}" jump {KEEP_CLIENT}
    ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} ip daddr {tasks} oifname != "{bridge}" masquerade
    ip saddr {subnet} ip daddr != {range} oifname != "{bridge}" masquerade
  }}
  chain fitting {{
    type filter hook postrouting priority -150; policy accept;
    tcp flags & syn == syn ip saddr {tasks} tcp option maxseg size set rt mtu
    tcp flags & syn == syn ip daddr {tasks} tcp option maxseg size set rt mtu
  }}
  chain input {{
    type filter hook input priority 0; policy accept;
    ip daddr {subnet} iifname != {{ "lo", "{bridge}" }} ct state new drop
    ct state new iifname != {{ "lo", "{bridge}" }} jump {IDLE_PORTS}
  }}
  chain forward {{
    type filter hook forward priority 0; policy accept;
    ip daddr {services} jump nobody
    oifname "{bridge}" goto inward
    iifname "{bridge}" ip saddr != {subnet} drop
    iifname "{bridge}" ip daddr {tasks} goto outward
    goto {ROUTING}
  }}
  chain own {{
    type filter hook output priority 0; policy accept;
    ip daddr {services} jump nobody
  }}
  chain nobody {{
    meta l4proto tcp reject with tcp reset
    reject with icmp type host-unreachable
  }}
  chain outward {{
    ct state established,related accept
    ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} accept
    ip daddr @machines accept
    ip saddr vmap @guarded
  }}
  chain inward {{
    ct state established,related accept
    iifname "{bridge}" ip saddr != {subnet} drop
    ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} accept
    ip saddr @machines accept
    ip saddr {range} ip daddr vmap @guarded
    drop
  }}
}}
"#
    )
}

/// Returns the script that replaces the tunnel's guard table.
///
/// The kernel accepts VXLAN packets from any sender, so the table drops those from unknown addresses. It matches the
/// VNI, because other software may use the same port.
pub fn tunnel<'a>(name: &str, machines: impl Iterator<Item = &'a MachineNet>) -> String {
    let advertised = machines.flat_map(|machine| &machine.addresses).filter_map(|address| ip_of(address));
    // Add the loopback addresses, which send nothing, because nftables rejects an empty set.
    let known = advertised.chain([IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)]);
    let (v4, v6): (BTreeSet<IpAddr>, BTreeSet<IpAddr>) = known.partition(IpAddr::is_ipv4);
    let list = |known: BTreeSet<IpAddr>| known.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
    let (v4, v6) = (list(v4), list(v6));
    let sent_there = format!("udp dport {VXLAN_PORT} @th,96,24 {VXLAN_NUMBER}");
    format!(
        "table inet {name}
delete table inet {name}
table inet {name} {{
  chain input {{
    type filter hook input priority 0; policy accept;
    {sent_there} ip saddr != {{ {v4} }} drop
    {sent_there} ip6 saddr != {{ {v6} }} drop
  }}
}}
"
    )
}

/// Returns the script that removes the tunnel's guard table, if it exists.
pub fn no_tunnel(name: &str) -> String {
    format!("table inet {name}\ndelete table inet {name}\n")
}

/// Returns the content of the table.
pub fn rules(wanted: &Desired<'_>) -> Ruleset {
    let mut rules = Ruleset::default();
    services(wanted, &mut rules);
    ingress::add(wanted, &mut rules);
    guards(wanted, &mut rules);
    super::internal::add(wanted, &mut rules);
    let machines = machines(wanted).iter().map(Ipv4Addr::to_string).collect();
    rules.sets.insert("machines".into(), ("ipv4_addr", machines));
    let here = wanted.apps.values().flat_map(|app| &app.here);
    let itself = here.map(|task| format!("{} . {}", task.address, task.address)).collect();
    rules.sets.insert("itself".into(), ("ipv4_addr . ipv4_addr", itself));
    if let Some(separation) = wanted.separation {
        confinement::add(wanted, separation, &mut rules);
    }
    rules
}

/// Returns the initial content of a new table.
pub fn bare() -> Ruleset {
    let mut bare = Ruleset::default();
    bare.sets.insert("machines".into(), ("ipv4_addr", BTreeSet::new()));
    bare.sets.insert("itself".into(), ("ipv4_addr . ipv4_addr", BTreeSet::new()));
    let chains = [OTHER_PORTS, IDLE_PORTS, KEEP_CLIENT, FORWARDED_PORTS, UFW, ROUTING];
    bare.chains.extend(chains.map(|name| (name.into(), Vec::new())));
    bare
}

/// Returns the addresses of all machines, which may reach every task.
///
/// A sealed machine sends only from its subnet. Any host could claim its other addresses, or have them at this site.
pub fn machines(wanted: &Desired<'_>) -> BTreeSet<Ipv4Addr> {
    let others = wanted.machines.iter().flat_map(|machine| {
        let advertised = machine.addresses.iter().filter_map(|address| ip_of(address));
        let in_range = [machine.subnet.base(), machine.subnet.gateway()];
        let is_its_own =
            |ip: &Ipv4Addr| !wanted.sealed.contains(&machine.subnet) && !wanted.twins.contains(&(machine.peer, *ip));
        advertised
            .filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None })
            .filter(is_its_own)
            .chain(in_range)
    });
    let own = wanted.own.iter().filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None });
    let own = own.chain([wanted.subnet.base(), wanted.subnet.gateway()]);
    others.chain(own).filter(|ip| !ip.is_loopback()).collect()
}

/// Parses the address from `IP:PORT`.
pub fn ip_of(address: &str) -> Option<IpAddr> {
    address.parse::<std::net::SocketAddr>().ok().map(|address| address.ip())
}

/// Adds the rules for service addresses. If two services have the same address, the first by name gets it.
fn services(wanted: &Desired<'_>, rules: &mut Ruleset) {
    let mut map = BTreeMap::new();
    for service in wanted.apps.values().flat_map(|app| &app.services) {
        let Some(address) = service.address.filter(|address| wanted.range.is_service(*address)) else { continue };
        if service.tasks.is_empty() || map.contains_key(&address.to_string()) {
            continue;
        }
        let chain = format!("service_{:08x}", address.to_bits());
        let tasks: Vec<String> = service.tasks.iter().map(Ipv4Addr::to_string).collect();
        rules.chains.insert(chain.clone(), vec![to_one_of(&tasks)]);
        map.insert(address.to_string(), format!("goto {chain}"));
    }
    rules.maps.insert("services", map);
}

/// Returns the rule that sends a new connection to a random backend. Each backend is `ADDRESS` or `ADDRESS . PORT`.
pub fn to_one_of(tasks: &[String]) -> String {
    let with_port = if tasks.iter().any(|task| task.contains(" . ")) { "ip addr . port " } else { "" };
    match tasks {
        [one] => format!("dnat to {}", one.replace(" . ", ":")),
        all => {
            let numbered: Vec<String> = all.iter().enumerate().map(|(n, task)| format!("{n} : {task}")).collect();
            let count = all.len();
            format!("dnat {with_port}to numgen random mod {count} map {{ {} }}", numbered.join(", "))
        }
    }
}

/// Adds the isolation rules: a local task exchanges traffic only with tasks that share a network with it.
fn guards(wanted: &Desired<'_>, rules: &mut Ruleset) {
    let mut map = BTreeMap::new();
    let mut members: BTreeMap<&str, Vec<&BTreeSet<Ipv4Addr>>> = BTreeMap::new();
    for (network, addresses) in wanted.apps.values().flat_map(|app| &app.members) {
        members.entry(network).or_default().push(addresses);
    }
    for task in wanted.apps.values().flat_map(|app| &app.here) {
        let chain = format!("guard_{}", digest(&task.networks.join("\n")));
        map.insert(task.address.to_string(), format!("goto {chain}"));
        // Tasks with the same networks share a chain.
        if rules.chains.contains_key(&chain) {
            continue;
        }
        let mut allow = Vec::new();
        for network in &task.networks {
            let set = format!("network_{}", digest(network));
            allow.push(format!("ip saddr @{set} ip daddr @{set} accept"));
            let addresses = members.get(network.as_str()).into_iter().flatten().copied().flatten();
            rules.sets.entry(set).or_insert_with(|| ("ipv4_addr", addresses.map(Ipv4Addr::to_string).collect()));
        }
        allow.push("drop".into());
        rules.chains.insert(chain, allow);
    }
    rules.maps.insert("guarded", map);
}

/// Hashes a long name into a short one.
pub fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..12].to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_data::base::ids::ClaimId;
    use rialto_data::model::desired_network::{ServiceNet, TaskNet};
    use rialto_data::model::{PortBinding, Range};

    fn ip(text: &str) -> Ipv4Addr {
        text.parse().unwrap()
    }

    fn app(name: &str, tasks: &[&str], here: &[&str]) -> AppNet {
        let tasks: Vec<Ipv4Addr> = tasks.iter().map(|task| ip(task)).collect();
        let networks = vec![format!("app {name}")];
        let port = PortBinding { host: 20_000, container: 80, protocol: "tcp".into(), ..Default::default() };
        AppNet {
            services: vec![ServiceNet {
                name: "web".into(),
                address: Some(ip("10.216.0.9")),
                tasks: tasks.clone(),
                ingress: vec![(8080, "tcp".into(), 80)],
                other_ingress: Vec::new(),
            }],
            members: BTreeMap::from([(networks[0].clone(), tasks.into_iter().collect())]),
            here: here
                .iter()
                .map(|task| TaskNet {
                    claim: ClaimId([1; 16]),
                    address: ip(task),
                    networks: networks.clone(),
                    lent: vec![port.clone()],
                })
                .collect(),
        }
    }

    fn other(addresses: &[&str]) -> MachineNet {
        MachineNet {
            peer: PeerId([2; 32]),
            name: "m2".into(),
            subnet: Range::DEFAULT.subnet(2),
            addresses: addresses.iter().map(|address| address.to_string()).collect(),
        }
    }

    fn rules_of(apps: &BTreeMap<String, AppNet>, held: &[u16]) -> Ruleset {
        let range = Range::DEFAULT;
        let held = held.iter().map(|port| HostPorts::one(*port, "tcp")).collect();
        let machines = [other(&["192.0.2.2:7400"])];
        rules(&Desired {
            range: range.into(),
            subnet: range.subnet(1),
            machines: &machines,
            apps,
            held: &held,
            own: &[],
            sealed: &BTreeSet::new(),
            twins: &BTreeSet::new(),
            separation: None,
        })
    }

    #[test]
    fn a_service_balances_over_its_tasks_and_local_tasks_are_isolated() {
        let apps = BTreeMap::from([("shop".to_string(), app("shop", &["10.208.4.2", "10.208.8.2"], &["10.208.4.2"]))]);
        let rules = rules_of(&apps, &[8080, 20_000]);
        assert_eq!(
            rules.chains["service_0ad80009"],
            ["dnat to numgen random mod 2 map { 0 : 10.208.4.2, 1 : 10.208.8.2 }"]
        );
        let listener = "meta l4proto tcp dnat ip addr . port to numgen random mod 2 map { 0 : 10.208.4.2 . 80, 1 : 10.208.8.2 . 80 }";
        assert_eq!(rules.chains["door_tcp_8080"][1], listener);
        assert_eq!(rules.chains["door_tcp_20000"][1], "meta l4proto tcp dnat to 10.208.4.2:80");
        assert_eq!(rules.maps["services"]["10.216.0.9"], "goto service_0ad80009");
        let guard = rules.maps["guarded"]["10.208.4.2"].strip_prefix("goto ").unwrap();
        let [allow, drop] = &rules.chains[guard][..] else { panic!("{rules:?}") };
        let set = allow.strip_prefix("ip saddr @").and_then(|rest| rest.split(' ').next()).unwrap();
        assert_eq!(*allow, format!("ip saddr @{set} ip daddr @{set} accept"));
        assert_eq!(PUBLISHED_MARK, format!("{PUBLISHED_BITS:#x}"));
        assert_eq!((rules.sets[set].1.len(), drop.as_str()), (2, "drop"));
        assert_eq!(rules.maps["guarded"].len(), 1);
        assert!(rules.sets["machines"].1.contains("192.0.2.2"));
    }

    #[test]
    fn a_host_with_the_address_of_a_machine_at_another_site_is_no_machine() {
        let (range, machines) = (Range::DEFAULT, [other(&["192.168.1.11:7400", "100.101.0.2:7400"])]);
        let of = |sealed: &[Subnet], twins: &[(PeerId, Ipv4Addr)]| {
            let all = super::machines(&Desired {
                range: range.into(),
                subnet: range.subnet(1),
                machines: &machines,
                apps: &BTreeMap::new(),
                held: &BTreeSet::new(),
                own: &[],
                sealed: &sealed.iter().copied().collect(),
                twins: &twins.iter().copied().collect(),
                separation: None,
            });
            ["192.168.1.11", "100.101.0.2", "10.208.8.0"].map(|address| all.contains(&ip(address)))
        };
        assert_eq!(of(&[], &[]), [true; 3]);
        assert_eq!(of(&[], &[(machines[0].peer, ip("192.168.1.11"))]), [false, true, true]);
        assert_eq!(of(&[machines[0].subnet], &[]), [false, false, true]);
    }

    #[test]
    fn a_published_port_does_not_capture_dns_queries_of_tasks() {
        let table = table("t", "b", Range::DEFAULT.into(), Range::DEFAULT.subnet(1));
        for published_ports in ["fib daddr type local", "ip daddr != 127.0.0.0/8 fib daddr type local"] {
            let names = "ip daddr 10.208.4.1 meta l4proto { tcp, udp } th dport 53 accept";
            assert!(table.contains(&format!("    {names}\n    {published_ports} ")), "{table}");
        }
    }

    #[test]
    fn the_gateway_address_is_reachable_only_from_tasks() {
        let table = table("t", "b", Range::DEFAULT.into(), Range::DEFAULT.subnet(1));
        let rule = r#"ip daddr 10.208.4.0/22 iifname != { "lo", "b" } ct state new drop"#;
        assert!(table.contains(rule), "{table}");
    }

    #[test]
    fn the_tunnel_accepts_only_cluster_machines() {
        let cases: [(&[&str], &str, &str); 3] = [
            (&[], "127.0.0.1", "::1"),
            (&["192.0.2.2:7400", "10.9.0.2:7400"], "10.9.0.2, 127.0.0.1, 192.0.2.2", "::1"),
            (&["[2001:db8::2]:7400", "no address"], "127.0.0.1", "::1, 2001:db8::2"),
        ];
        for (addresses, v4, v6) in cases {
            let table = tunnel("t", [other(addresses)].iter());
            for (family, known) in [("ip", v4), ("ip6", v6)] {
                let rule = format!("    udp dport 4789 @th,96,24 21065 {family} saddr != {{ {known} }} drop\n");
                assert!(table.contains(&rule), "{table}");
            }
        }
    }

    #[test]
    fn taken_ports_and_empty_services_get_no_rules() {
        let apps = BTreeMap::from([
            ("a".to_string(), app("a", &["10.208.4.2"], &[])),
            ("b".to_string(), app("b", &["10.208.4.3"], &[])),
            ("c".to_string(), AppNet::default()),
        ]);
        let rules = rules_of(&apps, &[]);
        assert_eq!(rules.maps["doors"].len(), 0, "the peer has not bound the port");
        assert_eq!(rules.chains["service_0ad80009"], ["dnat to 10.208.4.2"], "the first app gets the address");
        let none = BTreeMap::from([("a".to_string(), app("a", &[], &[]))]);
        assert!(rules_of(&none, &[8080]).maps.values().all(BTreeMap::is_empty));
    }
}
