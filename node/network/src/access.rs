//! Decides whether the rules would have admitted a tracked connection.
//!
//! The rules check only the first packet of a connection. Connections that began while the rules were missing are
//! therefore checked here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use rialto_data::model::{Ranges, Subnet};

use super::rules::{self, Desired, PUBLISHED_BITS};

/// The addresses of a tracked connection.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    /// The client's address.
    pub from: Ipv4Addr,
    /// The server's address, after translation.
    pub to: Ipv4Addr,
    /// Whether the client's address is translated.
    pub masqueraded: bool,
    pub mark: u32,
}

/// The isolation that the rules of this machine enforce.
#[derive(Clone, Debug)]
pub struct Access {
    range: Ranges,
    subnet: Subnet,
    machines: BTreeSet<Ipv4Addr>,
    /// The addresses of the tasks in each network.
    networks: BTreeMap<String, BTreeSet<Ipv4Addr>>,
}

impl Access {
    pub fn of(desired: &Desired<'_>) -> Self {
        let mut networks: BTreeMap<String, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let local = desired.apps.values().flat_map(|app| &app.here).flat_map(|task| &task.networks);
        networks.extend(local.map(|name| (name.clone(), BTreeSet::new())));
        for (name, addresses) in desired.apps.values().flat_map(|app| &app.members) {
            networks.get_mut(name).into_iter().for_each(|members| members.extend(addresses));
        }
        Self { range: desired.range, subnet: desired.subnet, machines: rules::machines(desired), networks }
    }

    /// Returns whether the rules would have dropped the connection or translated it differently.
    pub fn rejects(&self, Flow { from, to, masqueraded, mark }: Flow) -> bool {
        if self.range.is_service(to) {
            return true;
        }
        let is_local = |address| self.subnet.contains(address);
        if !is_local(from) && !is_local(to) || mark & PUBLISHED_BITS == PUBLISHED_BITS || self.machines.contains(&from)
        {
            return false;
        }
        if self.machines.contains(&to) {
            // Only local tasks may use the gateway address.
            return !is_local(from);
        }
        if !self.range.contains(to) {
            return !masqueraded;
        }
        !self.networks.values().any(|members| members.contains(&from) && members.contains(&to))
    }
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;

    use super::*;

    #[test]
    fn only_connections_that_the_rules_would_not_admit_are_rejected() {
        let ip = |text: &str| text.parse::<Ipv4Addr>().unwrap();
        let (web, db, remote_web) = ("10.208.4.2", "10.208.4.3", "10.208.8.2");
        let (other, remote_other) = ("10.208.4.9", "10.208.8.9");
        let (gateway, machine, outside, service) = ("10.208.4.1", "192.0.2.2", "198.51.100.7", "10.216.0.9");
        let access = Access {
            range: Range::DEFAULT.into(),
            subnet: Range::DEFAULT.subnet(1),
            machines: [gateway, machine].map(ip).into(),
            networks: BTreeMap::from([
                ("app shop".into(), [web, db, remote_web].map(ip).into()),
                ("app other".into(), [other, remote_other].map(ip).into()),
            ]),
        };
        for (from, to, masqueraded, mark, rejected) in [
            (web, db, false, 0, false),
            (remote_web, db, false, 0, false),
            (db, remote_web, false, 0, false),
            (other, db, false, 0, true),
            (remote_other, db, false, 0, true),
            (db, remote_other, false, 0, true),
            (other, web, false, PUBLISHED_BITS | 1, false),
            (outside, web, false, PUBLISHED_BITS, false),
            (outside, web, false, 0, true),
            (machine, web, false, 0, false),
            (web, gateway, false, 0, false),
            (outside, gateway, false, 0, true),
            (web, outside, true, 0, false),
            (web, outside, false, 0, true),
            (web, service, false, 0, true),
            (outside, machine, false, 0, false),
        ] {
            let flow = Flow { from: ip(from), to: ip(to), masqueraded, mark };
            assert_eq!(access.rejects(flow), rejected, "{flow:?}");
        }
    }
}
