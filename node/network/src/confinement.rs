//! Generates the nftables rules that keep tasks away from machines and from the service addresses of other namespaces.
//!
//! They are part of the main table while the cluster separates namespaces. A task that no set lists is confined. The
//! rules check every packet of a connection that a task opened, so a change of policy also affects open connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use rialto_data::model::PortBinding;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::desired_network::{HostPort, Tenancy};
use rialto_data::model::listeners::Listeners;
use rialto_data::model::namespace::unqualify;
use rialto_data::model::ports::HostPorts;

use super::Names;
use super::ingress::{chain_of, matching, to_published};
use super::path::{VXLAN_NUMBER, VXLAN_PORT};
use super::rules::{self, Desired, PUBLISHED_MARK};
use super::ruleset::Ruleset;

/// The type of a set of addresses, each with a protocol and a port.
const SOCKETS: &str = "ipv4_addr . inet_proto . inet_service";

/// The input of the rules that separate namespaces.
#[derive(Clone, Copy)]
pub struct Separation<'a> {
    pub tenancy: &'a Tenancy,
    /// The host ports of each app.
    pub host_ports: &'a BTreeMap<String, Vec<HostPort>>,
    /// This machine's listeners.
    pub listeners: &'a Listeners,
    /// The port of the etcd API at the gateway address.
    pub etcd: Option<u16>,
}

/// Returns the script that adds the fixed rules to the main table.
///
/// - `before_nat` leaves the service addresses of other namespaces untranslated, so that they refuse connections as
///   unused ones do. For confined tasks, it also translates the published ports of other machines here. Such a task
///   therefore never reaches another program that holds one of these ports there.
/// - `confine` accepts what a task may do, denies machine addresses, and returns for all others. No task may send
///   tunnel packets, which would carry any source address.
/// - `after_nat` keeps a task from taking the tunnel's port as its translated source. Tunnel packets would count as
///   replies to that task.
pub fn table(names: &Names, desired: &Desired<'_>, separation: Separation<'_>) -> String {
    let Names { table, bridge, .. } = names;
    let (gateway, (services, prefix)) = (desired.subnet.gateway(), desired.range.services());
    let etcd = separation.etcd.map(|port| format!("ip daddr {gateway} tcp dport {port} accept")).unwrap_or_default();
    let socket = "ip daddr . meta l4proto . th dport";
    format!(
        r#"table ip {table} {{
  set exempt {{ type ipv4_addr; }}
  set trusted {{ type ipv4_addr; }}
  set members {{ type ipv4_addr; }}
  set open_ports {{ type {SOCKETS}; }}
  set closed_ports {{ type {SOCKETS}; }}
  map namespaces {{ type ipv4_addr : verdict; }}
  map ingress_ports {{ type inet_proto . inet_service : verdict; }}
  map host_ports {{ type {SOCKETS} : verdict; }}

  chain denied {{
    reject with icmp type admin-prohibited
  }}
  chain member_ports {{
  }}
  chain before_nat {{
    ip daddr {services}/{prefix} ip saddr vmap @namespaces
    ip saddr @exempt return
    ip saddr @trusted return
    {socket} @open_ports return
    ip daddr @members meta l4proto . th dport vmap @ingress_ports
    ip daddr @members jump member_ports
    {socket} vmap @host_ports
  }}
  chain confine {{
    udp dport {VXLAN_PORT} @th,96,24 {VXLAN_NUMBER} drop
    ip saddr @exempt accept
    ct direction reply accept
    ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} accept
    ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 accept
    {etcd}
    {socket} @closed_ports goto denied
    ip saddr @trusted accept
    {socket} @open_ports accept
    ip daddr @members goto denied
    ip daddr 169.254.0.0/16 goto denied
    ct original ip daddr @machines goto denied
    ct original ip daddr 169.254.0.0/16 goto denied
  }}
  chain confine_input {{
    type filter hook input priority -10; policy accept;
    iifname "{bridge}" jump confine
    iifname "{bridge}" goto denied
  }}
  chain confine_forward {{
    type filter hook forward priority -10; policy accept;
    iifname "{bridge}" jump confine
  }}
  chain after_nat {{
    type filter hook postrouting priority 110; policy accept;
    udp sport {VXLAN_PORT} ip daddr @members ct direction original ct status snat drop
  }}
}}
insert rule ip {table} prerouting iifname "{bridge}" jump before_nat
"#
    )
}

/// Adds the content of the fixed rules' sets and maps to the content of the main table.
pub fn add(desired: &Desired<'_>, separation: Separation<'_>, rules: &mut Ruleset) {
    tasks(desired, separation.tenancy, rules);
    machines(desired, separation, rules);
    let mut ingress = BTreeMap::new();
    for (port, protocol, _) in desired.apps.values().flat_map(|app| &app.services).flat_map(|one| &one.ingress) {
        let key = format!("{protocol} . {port}");
        ingress.extend(rules.maps.get("doors").and_then(|doors| doors.get(&key)).map(|to| (key, to.clone())));
    }
    rules.maps.insert("ingress_ports", ingress);
    let others = desired.apps.values().flat_map(|app| &app.services).flat_map(|one| &one.other_ingress);
    let to_chain = |ports: HostPorts| {
        let chain = Some(chain_of(&ports)).filter(|chain| rules.chains.contains_key(chain))?;
        Some(format!("{} goto {chain}", matching(&ports, &[&ports])))
    };
    let member_ports = others.map(PortBinding::host_ports).filter_map(to_chain).collect();
    rules.chains.insert("member_ports".into(), member_ports);
}

/// Lists the rights of each local task, and the service addresses of the namespaces that have local tasks.
fn tasks(desired: &Desired<'_>, tenancy: &Tenancy, rules: &mut Ruleset) {
    let (mut exempt, mut trusted, mut chains) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    let mut services: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (key, app) in desired.apps.iter().filter(|(_, app)| !app.here.is_empty()) {
        let (namespace, _) = unqualify(key);
        let addresses = app.here.iter().map(|task| task.address.to_string());
        if tenancy.namespaces.get(namespace).is_some_and(|net| net.reaches_machines) {
            let set = if namespace == NAMESPACE { &mut exempt } else { &mut trusted };
            set.extend(addresses.clone());
        }
        let jump = format!("jump namespace_{}", rules::digest(namespace));
        chains.extend(addresses.map(|address| (address, jump.clone())));
        services.entry(namespace).or_default();
    }
    for (key, app) in desired.apps {
        if let Some(own) = services.get_mut(unqualify(key).0) {
            own.extend(app.services.iter().filter_map(|service| Some(service.address?.to_string())));
        }
    }
    for (namespace, own) in services {
        let id = rules::digest(namespace);
        rules.chains.insert(format!("namespace_{id}"), vec![format!("ip daddr != @services_{id} accept")]);
        rules.sets.insert(format!("services_{id}"), ("ipv4_addr", own));
    }
    rules.sets.insert("exempt".into(), ("ipv4_addr", exempt));
    rules.sets.insert("trusted".into(), ("ipv4_addr", trusted));
    rules.maps.insert("namespaces", chains);
}

/// Lists the addresses of the other members, and the ports of all machines that are open or closed to every task.
fn machines(desired: &Desired<'_>, separation: Separation<'_>, rules: &mut Ruleset) {
    let own = desired.own.iter().filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None });
    let own: Vec<Ipv4Addr> = own.chain([desired.subnet.gateway()]).filter(|ip| !ip.is_loopback()).collect();
    // An address that this machine also has never leads to the other one.
    let is_remote = |ip: &Ipv4Addr| !ip.is_loopback() && !own.contains(ip);
    let mut machines = BTreeMap::new();
    for (peer, listeners) in &separation.tenancy.machines {
        let is_its_own = |ip: &Ipv4Addr| is_remote(ip) && !desired.twins.contains(&(*peer, *ip));
        let addresses: Vec<Ipv4Addr> = listeners.addresses.iter().copied().filter(is_its_own).collect();
        machines.insert(Some(*peer), (addresses, listeners));
    }
    // The name of a task on the host network of a sealed machine leads to that machine's gateway address.
    for machine in desired.machines.iter().filter(|machine| desired.sealed.contains(&machine.subnet)) {
        machines.entry(Some(machine.peer)).and_modify(|(addresses, _)| addresses.push(machine.subnet.gateway()));
    }
    let Tenancy { floating, holders, .. } = separation.tenancy;
    let members = machines.values().flat_map(|(addresses, _)| addresses).chain(floating);
    let members = members.map(Ipv4Addr::to_string).collect();
    machines.insert(None, (own, separation.listeners));
    for (address, holder) in holders {
        machines.entry(*holder).and_modify(|(addresses, _)| addresses.push(*address));
    }

    let (mut open, mut closed, mut host_ports) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    for (addresses, listeners) in machines.values() {
        open.extend(sockets(&listeners.open, addresses, "tcp"));
        // A floating address can move to any machine before this one learns of it.
        let reached = [addresses.as_slice(), floating.as_slice()].concat();
        closed.extend(["tcp", "udp"].into_iter().flat_map(|protocol| sockets(&listeners.closed, &reached, protocol)));
    }
    for HostPort { machine, port, protocol, backend, ip, following, .. } in separation.host_ports.values().flatten() {
        let Some((addresses, _)) = machines.get(machine) else { continue };
        let mut ports = HostPorts::one(*port, protocol);
        ports.following = *following;
        let addresses = addresses.iter().filter(|address| ip.is_none_or(|ip| ip == **address));
        let keys =
            addresses.flat_map(|address| ports.numbers().map(move |port| format!("{address} . {protocol} . {port}")));
        match (backend, machine) {
            (None, _) => open.extend(keys),
            (Some((task, target)), Some(_)) => {
                let chain = format!("remote_{:08x}_{protocol}_{port}", task.to_bits());
                host_ports.extend(keys.map(|key| (key, format!("goto {chain}"))));
                rules.chains.insert(chain, to_published(&ports, &[(*task, *target)]));
            }
            // The main rules translate this machine's ports.
            (Some(_), None) => {}
        }
    }
    rules.sets.insert("members".into(), ("ipv4_addr", members));
    rules.sets.insert("open_ports".into(), (SOCKETS, open));
    rules.sets.insert("closed_ports".into(), (SOCKETS, closed));
    rules.maps.insert("host_ports", host_ports);
}

/// Returns a set element for each of a machine's `addresses` at which one of its `listeners` can be reached.
fn sockets(listeners: &[SocketAddrV4], addresses: &[Ipv4Addr], protocol: &str) -> Vec<String> {
    let mut elements = Vec::new();
    for listener in listeners {
        let served = addresses.iter().filter(|address| listener.ip().is_unspecified() || listener.ip() == *address);
        elements.extend(served.map(|address| format!("{address} . {protocol} . {}", listener.port())));
    }
    elements
}

#[cfg(test)]
mod tests {
    use rialto_data::base::ids::{ClaimId, PeerId};
    use rialto_data::model::Range;
    use rialto_data::model::desired_network::NamespaceNet;
    use rialto_data::model::desired_network::{AppNet, TaskNet};
    use rialto_data::model::namespace::qualify;

    use super::*;

    /// A member at another site. A host on this machine's segment has its address.
    const TWIN: PeerId = PeerId([9; 32]);

    fn app(number: u8) -> AppNet {
        let address = Ipv4Addr::new(10, 208, 4, number);
        let task = TaskNet { claim: ClaimId([number; 16]), address, networks: Vec::new(), lent: Vec::new() };
        AppNet { here: vec![task], ..AppNet::default() }
    }

    fn rules_of(apps: &BTreeMap<String, AppNet>, tenancy: &Tenancy) -> Ruleset {
        let (range, held, host_ports) = (Range::DEFAULT, BTreeSet::new(), BTreeMap::new());
        let separation =
            Some(Separation { tenancy, host_ports: &host_ports, listeners: &Listeners::default(), etcd: None });
        let own = [IpAddr::from([192, 0, 2, 1])];
        rules::rules(&Desired {
            range: range.into(),
            subnet: range.subnet(1),
            machines: &[],
            apps,
            held: &held,
            own: &own,
            sealed: &BTreeSet::new(),
            twins: &[(TWIN, Ipv4Addr::new(192, 0, 2, 9))].into(),
            separation,
        })
    }

    #[test]
    fn a_policy_change_among_many_namespaces_updates_one_element() {
        let apps: BTreeMap<_, _> =
            (2..102).map(|number| (qualify(&format!("n{number}"), "shop"), app(number))).collect();
        let mut tenancy = Tenancy::default();
        let before = rules_of(&apps, &tenancy);
        assert!(before.sets["trusted"].1.is_empty(), "the tasks of an unknown namespace are confined");
        let mut allowed = NamespaceNet::default();
        allowed.reaches_machines = true;
        tenancy.namespaces.insert("n7".into(), allowed);
        assert_eq!(rules_of(&apps, &tenancy).script("ip t", &before), "add element ip t trusted { 10.208.4.7 }\n");
    }

    #[test]
    fn a_floating_address_is_a_machine_address_with_the_open_ports_of_its_holder() {
        let (mut tenancy, address) = (Tenancy::default(), Ipv4Addr::new(192, 0, 2, 10));
        for number in [2, 3] {
            let mut listeners = Listeners::default();
            listeners.open = vec![SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, number.into())];
            listeners.closed = vec![SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 50 + u16::from(number))];
            tenancy.machines.insert(PeerId([number; 32]), listeners);
        }
        (tenancy.floating, tenancy.holders) = (vec![address], [(address, Some(PeerId([2; 32])))].into());
        let sets = rules_of(&BTreeMap::new(), &tenancy).sets;
        assert!(sets["members"].1.contains("192.0.2.10") && sets["closed_ports"].1.contains("192.0.2.10 . tcp . 53"));
        assert_eq!(Vec::from_iter(&sets["open_ports"].1), ["192.0.2.10 . tcp . 2"]);
    }

    #[test]
    fn a_member_at_another_site_neither_opens_nor_closes_a_local_host() {
        let (mut tenancy, mut listeners) = (Tenancy::default(), Listeners::default());
        listeners.addresses = vec![Ipv4Addr::new(192, 0, 2, 9), Ipv4Addr::new(198, 51, 100, 9)];
        listeners.open = vec![SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 22)];
        tenancy.machines.insert(TWIN, listeners);
        let sets = rules_of(&BTreeMap::new(), &tenancy).sets;
        assert_eq!(Vec::from_iter(&sets["members"].1), ["198.51.100.9"]);
        assert_eq!(Vec::from_iter(&sets["open_ports"].1), ["198.51.100.9 . tcp . 22"]);
    }

    #[test]
    fn a_listener_counts_only_at_the_addresses_that_it_serves() {
        let mut listeners = Listeners::default();
        listeners.addresses = ["192.0.2.1", "192.0.2.2", "198.51.100.2"].map(|ip| ip.parse().unwrap()).into();
        listeners.open = ["0.0.0.0:1", "192.0.2.2:2", "127.0.0.1:3"].map(|at| at.parse().unwrap()).into();
        let mut tenancy = Tenancy::default();
        tenancy.machines.insert(PeerId([2; 32]), listeners);
        let rules = rules_of(&BTreeMap::new(), &tenancy);
        let open: Vec<&String> = rules.sets["open_ports"].1.iter().collect();
        assert_eq!(open, ["192.0.2.2 . tcp . 1", "192.0.2.2 . tcp . 2", "198.51.100.2 . tcp . 1"]);
    }
}
