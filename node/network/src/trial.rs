//! Tries the task network in throw-away network namespaces, and names the kernel feature that is missing.
//!
//! The trial loads the real tables with a sample app. A rule that only a later deploy needs thus fails now.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Range;
use rialto_data::model::desired_network::{AppNet, ServiceNet, TaskNet, Tenancy};
use rialto_data::model::listeners::Listeners;
use rialto_data::model::ports::HostPorts;

use super::faults::{Part, as_piece};
use super::namespace::Namespace;
use super::netlink::Netlink;
use super::rules::{self, Desired};
use super::{Lacks, Names, Network, Separation, link_of, nft, tables};

const CLAIM: ClaimId = ClaimId([0; 16]);

/// An optional part of the kernel's nftables, and a chain that needs it.
struct Feature {
    name: &'static str,
    module: &'static str,
    option: &'static str,
    family: &'static str,
    chain: &'static str,
}

const fn feature(name: &'static str, module: &'static str, option: &'static str, chain: &'static str) -> Feature {
    Feature { name, module, option, family: "ip", chain }
}

/// Each chain needs only its own feature and earlier ones.
const FEATURES: [Feature; 8] = [
    feature("IPv4 tables", "nf_tables", "CONFIG_NF_TABLES_IPV4", "type filter hook input priority 0;"),
    feature("connection tracking", "nft_ct", "CONFIG_NFT_CT", "ct state new accept"),
    feature("conntrack marks", "nf_conntrack", "CONFIG_NF_CONNTRACK_MARK", "ct mark set 1"),
    feature("NAT", "nft_nat", "CONFIG_NFT_NAT", "type nat hook prerouting priority -100; dnat to 192.0.2.1"),
    feature("`masquerade`", "nft_masq", "CONFIG_NFT_MASQ", "type nat hook postrouting priority 100; masquerade"),
    feature("`fib`", "nft_fib_ipv4", "CONFIG_NFT_FIB_IPV4", "fib daddr type local accept"),
    feature("`numgen`", "nft_numgen", "CONFIG_NFT_NUMGEN", "numgen random mod 2 == 0 accept"),
    feature("`reject`", "nft_reject_ipv4", "CONFIG_NFT_REJECT", "reject with icmp type host-unreachable"),
];

const BRIDGE_FAMILY: Feature = Feature {
    name: "bridge tables",
    module: "nf_tables",
    option: "CONFIG_NF_TABLES_BRIDGE",
    family: "bridge",
    chain: "type filter hook prerouting priority -300;",
};

impl Network {
    /// Tries the task network for the first time. Its result is in [`Network::lacks`].
    pub async fn try_out(&self) {
        let Lacks { network, separation } = run(self.0.names.clone()).await;
        self.0.faults.note_after(Duration::ZERO, Part::NetworkTrial, network);
        self.0.faults.note_after(Duration::ZERO, Part::SeparationTrial, separation);
    }

    /// Repeats the trial. A part that has worked must now fail for a while before it counts.
    pub async fn try_again(&self) {
        let Lacks { network, separation } = run(self.0.names.clone()).await;
        self.0.faults.note(Part::NetworkTrial, network);
        self.0.faults.note(Part::SeparationTrial, separation);
    }
}

async fn run(names: Names) -> Lacks {
    let tried = async {
        let machine = Namespace::with_loopback().await.map_err(|error| no_namespace(&error))?;

        let (address, _) = sample_addresses();
        let gateway = Range::DEFAULT.subnet(1).gateway();
        let task = Namespace::with_link(&machine, &link_of(CLAIM), address, gateway).await;
        let _task = task.map_err(|error| no_device("veth", "CONFIG_VETH", &error))?;

        let tried = machine.configure(async move |netlink| Ok(try_machine(&netlink, &names).await)).await;
        tried.map_err(|error| no_namespace(&error))?
    };

    // Separation cannot be judged without a network, and one cause needs only one report.
    tried.await.unwrap_or_else(|reason| Lacks { network: Some(reason), separation: None })
}

/// Tries the bridge and the rules in the current network namespace. An error concerns the whole network.
async fn try_machine(netlink: &Netlink, names: &Names) -> Result<Lacks, String> {
    let no_bridge = |error: io::Error| no_device("bridge", "CONFIG_BRIDGE", &error);
    let bridge = netlink.bridge(&names.bridge, [2, 0, 0, 0, 0, 1]).await.map_err(no_bridge)?;
    let is_isolated = true;
    netlink.port(&link_of(CLAIM), bridge, names.group, is_isolated).await.map_err(no_bridge)?;

    // The rules with separation include all others, so a fit machine runs `nft` once.
    let separated = sample_script(names, true);
    if nft::run(&separated).await.is_ok() {
        return Ok(Lacks::default());
    }

    if let Err(error) = nft::run(&sample_script(names, false)).await {
        return Err(explain(&FEATURES, &error).await);
    }
    let separation = match nft::run(&separated).await {
        Ok(()) => None,
        Err(error) => Some(explain(&[BRIDGE_FAMILY], &error).await),
    };
    Ok(Lacks { network: None, separation })
}

/// Names the first of `features` that the kernel refuses, or else repeats the error of the whole script.
async fn explain(features: &[Feature], error: &io::Error) -> String {
    let unexplained = || {
        let cure = "check that `nft --version` is 0.9.8 or later, and that the running kernel's modules are installed";
        format!("the nftables rules do not load: {}; {cure}", as_piece(error))
    };

    // If `nft` cannot even run an empty script, no feature is to blame.
    if nft::run("\n").await.is_err() {
        return unexplained();
    }

    for Feature { name, module, option, family, chain } in features {
        let script = format!("table {family} feature {{\n  chain c {{\n    {chain}\n  }}\n}}\n");
        if nft::run(&format!("{script}delete table {family} feature\n")).await.is_err() {
            return format!("the kernel's nftables lacks {name}; {}", cure(module, option));
        }
    }
    unexplained()
}

/// Explains why an interface of this kind cannot be created. The kernel's module has the same name.
pub(super) fn no_device(kind: &str, option: &str, error: &io::Error) -> String {
    if error.raw_os_error() == Some(nix::libc::EOPNOTSUPP) {
        return format!("the kernel has no {kind} interfaces; {}", cure(kind, option));
    }
    format!("cannot create a {kind} interface: {}; look for the cause in `dmesg`", as_piece(error))
}

fn no_namespace(error: &io::Error) -> String {
    let cure = "raise the sysctl user.max_net_namespaces, or boot a kernel with CONFIG_NET_NS";
    format!("cannot create a network namespace: {}; {cure}", as_piece(error))
}

fn cure(module: &str, option: &str) -> String {
    format!("run `modprobe {module}`, or boot a kernel with {option}")
}

/// The addresses of a local and of a remote task.
fn sample_addresses() -> (Ipv4Addr, Ipv4Addr) {
    let first_task = |number| Ipv4Addr::from_bits(Range::DEFAULT.subnet(number).gateway().to_bits() + 1);
    (first_task(1), first_task(2))
}

/// Returns the script that loads the tables for a service with two tasks and a published port.
fn sample_script(names: &Names, is_separated: bool) -> String {
    let range = Range::DEFAULT;
    let (local, remote) = sample_addresses();
    let service = ServiceNet {
        name: "web".into(),
        address: Some(range.service(1)),
        tasks: vec![local, remote],
        ingress: vec![(80, "tcp".into(), 80)],
        other_ingress: Vec::new(),
    };
    let app = AppNet {
        services: vec![service],
        members: BTreeMap::from([("sample".into(), BTreeSet::from([local, remote]))]),
        here: vec![TaskNet { claim: CLAIM, address: local, networks: vec!["sample".into()], lent: Vec::new() }],
    };

    let separation = Separation {
        tenancy: &Tenancy::default(),
        host_ports: &BTreeMap::new(),
        listeners: &Listeners::default(),
        etcd: None,
    };
    let desired = Desired {
        range: range.into(),
        subnet: range.subnet(1),
        machines: &[],
        apps: &BTreeMap::from([("sample".into(), app)]),
        held: &BTreeSet::from([HostPorts::one(80, "tcp")]),
        own: &[],
        sealed: &BTreeSet::new(),
        twins: &BTreeSet::new(),
        separation: is_separated.then_some(separation),
    };

    // The chains that other modules fill stay empty.
    let mut content = rules::rules(&desired);
    for name in rules::bare().chains.into_keys() {
        content.chains.entry(name).or_default();
    }
    tables::whole_script(names, &desired, content)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> Names {
        Names::of(rialto_data::base::ids::PeerId([1; 32]))
    }

    #[test]
    fn the_sample_uses_the_features_of_later_deploys() {
        let (plain, separated) = (sample_script(&names(), false), sample_script(&names(), true));
        for word in ["numgen", "fib ", "dnat", "masquerade", "reject", "ct mark"] {
            assert!(plain.contains(word), "{word}");
        }
        assert!(!plain.contains("table bridge") && separated.contains("table bridge"));
    }

    #[tokio::test]
    async fn a_fit_kernel_passes_and_no_feature_is_blamed() {
        if !rialto_test_support::require_root() || !rialto_test_support::require_program("nft") {
            return;
        }
        assert_eq!(run(names()).await, Lacks::default());

        let namespace = Namespace::with_loopback().await.unwrap();
        let explained = namespace.configure(async |_| {
            let error = io::Error::other("unknown");
            Ok([explain(&FEATURES, &error).await, explain(&[BRIDGE_FAMILY], &error).await])
        });
        for text in explained.await.unwrap() {
            assert!(text.starts_with("the nftables rules do not load: unknown; "), "{text}");
        }
    }
}
