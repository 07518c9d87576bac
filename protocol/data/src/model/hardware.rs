//! The hardware identity of a machine, which tells a machine from its clones.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The name of the weakest identifier. Some network cards get a random address at each boot.
const MAC_ADDRESS: &str = "MAC address";

/// Hashes of the identifiers that a hypervisor or a provisioning tool changes in a clone. Any of them may be unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Hardware {
    /// The contents of `/etc/machine-id`.
    pub machine_id: Option<u64>,
    /// The DMI product UUID.
    pub product: Option<u64>,
    /// The MAC addresses of the network cards.
    pub macs: BTreeSet<u64>,
}

impl Hardware {
    /// The identifier that shows this to be other hardware than `known`, if there is one.
    ///
    /// An identifier that is unknown on either side proves nothing. One shared MAC address is a match, so cards can be
    /// added and removed.
    pub(crate) fn change_from(&self, known: &Hardware) -> Option<&'static str> {
        let differ = |one: Option<u64>, other: Option<u64>| one.zip(other).is_some_and(|(one, other)| one != other);
        if differ(self.product, known.product) {
            Some("product UUID")
        } else if differ(self.machine_id, known.machine_id) {
            Some("machine ID")
        } else if !self.macs.is_empty() && !known.macs.is_empty() && self.macs.is_disjoint(&known.macs) {
            Some(MAC_ADDRESS)
        } else {
            None
        }
    }

    /// Fills the unknown identifiers from `known`.
    #[doc(hidden)]
    pub fn or(&self, known: &Hardware) -> Hardware {
        Hardware {
            machine_id: self.machine_id.or(known.machine_id),
            product: self.product.or(known.product),
            macs: if self.macs.is_empty() { &known.macs } else { &self.macs }.clone(),
        }
    }
}

/// Where a peer runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct Host {
    pub hardware: Hardware,
    pub name: String,
    pub addresses: Vec<String>,
    /// A hash of the data directory's inode number and creation time. It changes when the files are copied.
    pub directory: Option<u64>,
    /// A hash of the kernel's boot ID. It is never stored.
    #[serde(skip)]
    pub boot: Option<u64>,
}

impl Host {
    /// Like [`Hardware::change_from`], but new MAC addresses alone count only with another sign of a copy. The address
    /// is no such sign for the only machine of a cluster, because DHCP gives a new MAC address a new lease.
    #[doc(hidden)]
    pub fn change_from(&self, known: &Host, is_alone: bool) -> Option<&'static str> {
        let is_readdressed = is_alone && !self.shares_address(known);
        let is_same = self.differences_from(known) == u64::from(is_readdressed);
        self.hardware.change_from(&known.hardware).filter(|changed| *changed != MAC_ADDRESS || !is_same)
    }

    /// Whether this host has the name of `known` and one of its addresses.
    #[doc(hidden)]
    pub fn stands_in_for(&self, known: &Host) -> bool {
        self.name == known.name && self.shares_address(known)
    }

    /// The number of differences from `known` that suggest a copy but do not prove one.
    #[doc(hidden)]
    pub fn differences_from(&self, known: &Host) -> u64 {
        let is_copied = self.directory.zip(known.directory).is_some_and(|(one, other)| one != other);
        u64::from(self.name != known.name) + u64::from(!self.shares_address(known)) + u64::from(is_copied)
    }

    fn shares_address(&self, other: &Host) -> bool {
        self.addresses.iter().any(|address| other.addresses.contains(address))
    }
}

/// The value of a `hardware` record. Only the machine itself writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct HardwareRecord {
    /// The last host with confirmed hardware.
    pub host: Host,
    /// The number of hardware changes that were confirmed.
    pub generation: u32,
    /// The identifier that changed, while the change is not confirmed.
    pub changed: Option<String>,
    /// When the machine last prevailed over a copy, in ms since the Unix epoch. 0 if it never did.
    pub prevailed_at: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hardware(machine_id: Option<u64>, product: Option<u64>, macs: &[u64]) -> Hardware {
        Hardware { machine_id, product, macs: macs.iter().copied().collect() }
    }

    #[test]
    fn only_identifiers_known_on_both_sides_show_a_change() {
        let known = hardware(Some(1), Some(2), &[3, 4]);
        assert_eq!(hardware(Some(1), Some(9), &[3, 4]).change_from(&known), Some("product UUID"));
        assert_eq!(hardware(Some(9), Some(2), &[3, 4]).change_from(&known), Some("machine ID"));
        assert_eq!(hardware(Some(1), Some(2), &[8, 9]).change_from(&known), Some("MAC address"));
        assert_eq!(hardware(Some(1), Some(2), &[4, 9]).change_from(&known), None, "one card was replaced");
        assert_eq!(Hardware::default().change_from(&known), None);
        assert_eq!(known.change_from(&Hardware::default()), None);
        assert_eq!(Hardware::default().or(&known), known, "a failed read must not erase what is known");
    }

    #[test]
    fn a_new_mac_address_is_a_change_only_with_another_sign_of_a_copy() {
        let host = |product, mac, name: &str, address: &str, directory| Host {
            hardware: hardware(Some(1), Some(product), &[mac]),
            name: name.into(),
            addresses: vec![address.into()],
            directory: Some(directory),
            boot: None,
        };
        let (known, mac) = (host(2, 3, "m1", "a", 4), Some(MAC_ADDRESS));
        for (now, in_cluster, alone) in [
            (host(2, 9, "m1", "a", 4), None, None),
            (host(2, 9, "m1", "b", 4), mac, None),
            (host(2, 9, "m2", "a", 4), mac, mac),
            (host(2, 9, "m1", "a", 5), mac, mac),
            (host(2, 9, "m1", "b", 5), mac, mac),
            (host(9, 9, "m1", "a", 4), Some("product UUID"), Some("product UUID")),
        ] {
            assert_eq!((now.change_from(&known, false), now.change_from(&known, true)), (in_cluster, alone), "{now:?}");
        }
    }
}
