//! Plain paths that drop large packets and fragments without an ICMP error.

use rialto_chaos::netns::{Lab, until};

use super::host_changes::shell;
use super::{Connection, LONG, deploy_on, form};
use crate::require_lab;

/// A virtual card passes batches of TCP packets in one piece, unless `gso_max_segs` forbids it.
const NARROW: &str = "ip link set eth0 gso_max_segs 1; nft 'add table netdev narrow;
  add chain netdev narrow in { type filter hook ingress device eth0 priority 0; };
  add rule netdev narrow in ip length > 1400 drop; add rule netdev narrow in ip frag-off & 0x3fff != 0 drop'";

#[test]
fn routes_get_the_measured_mtu() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.machines().iter().for_each(|machine| _ = shell(machine, NARROW));
    form(&mut lab, 2);
    deploy_on(&lab, &["m2"]);
    for (flags, mtu) in [(&[][..], 1_400), (&["--overlay", "always"], 1_350), (&["--mtu", "1000"], 1_000)] {
        for at in (0..2).filter(|_| !flags.is_empty()) {
            lab.machine_mut(at).stop(LONG).unwrap();
            lab.machine_mut(at).start(flags).unwrap();
        }
        for machine in lab.machines() {
            let routes = || shell(machine, "ip route show proto 82");
            let lacking = || Some(routes()).filter(|routes| !routes.contains(&format!(" mtu {mtu}")));
            until(&format!("an MTU of {mtu}"), LONG, || lacking().map_or(Ok(()), Err)).unwrap();
        }
        Connection::open(lab.machine(0), "m2");
    }
}
