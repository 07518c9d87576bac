//! Reads the identifiers that tell this host from a clone of it. Only their hashes leave this module.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use nix::ifaddrs::getifaddrs;
use rialto_protocol::event::Description;
use rialto_protocol::model::hardware::Host;

use crate::machine::is_private_bridge;

/// Maximum number of MAC addresses in a hardware identity.
const MACS_MAX: usize = 32;
/// Name prefixes of virtual interfaces. Their addresses are random, or the same on every host.
const VIRTUAL: [&str; 12] =
    ["veth", "tap", "vnet", "vmnet", "vboxnet", "cali", "flannel", "cilium", "lxc", "lxd", "dummy", "zt"];

/// Describes the host of the peer that uses the data directory `data`.
pub fn host(data: &Path, description: &Description) -> Host {
    let mut host = Host::default();
    host.hardware.machine_id = hash_of_file("/etc/machine-id");
    host.hardware.product = hash_of_file("/sys/class/dmi/id/product_uuid");
    host.hardware.macs = macs();
    host.name.clone_from(&description.name);
    host.addresses.clone_from(&description.addresses);
    host.directory = directory(data);
    host.boot = hash_of_file("/proc/sys/kernel/random/boot_id");
    host
}

/// A keyed hash, as machine-id(5) asks for.
fn hash(bytes: &[u8]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = blake3::derive_key("rialto hardware 1", bytes);
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Returns `None` if the file is unreadable or holds a placeholder.
fn hash_of_file(path: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?.trim().to_ascii_lowercase();
    is_identifier(&text).then(|| hash(text.as_bytes()))
}

fn is_identifier(text: &str) -> bool {
    let digits = || text.chars().filter(|c| *c != '-');
    digits().all(|c| c.is_ascii_hexdigit()) && digits().any(|c| c != '0') && digits().any(|c| c != 'f')
}

/// The addresses of the network cards, whether or not they are configured yet. Unlike `/sys`, `getifaddrs` always shows
/// this process's network namespace.
fn macs() -> BTreeSet<u64> {
    let cards = getifaddrs().into_iter().flatten().filter(|interface| is_card(&interface.interface_name));
    let links = cards.filter_map(|interface| interface.address?.as_link_addr().copied());
    let macs = links.filter(|link| link.halen() == 6).filter_map(|link| link.addr()).filter(|mac| *mac != [0; 6]);
    macs.take(MACS_MAX).map(|mac| hash(&mac)).collect()
}

fn is_card(interface: &str) -> bool {
    let is_of_task = interface.strip_prefix("rt").is_some_and(|claim| claim.len() == 12 && is_identifier(claim));
    !is_of_task && !is_private_bridge(interface) && !VIRTUAL.iter().any(|prefix| interface.starts_with(prefix))
}

/// Identifies the directory itself. The device number is left out, because it can change at a reboot.
fn directory(data: &Path) -> Option<u64> {
    let metadata = fs::metadata(data).ok()?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Some(hash(format!("{} {}", metadata.ino(), created.as_nanos()).as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_and_virtual_interfaces_identify_no_hardware() {
        assert!(is_identifier("4c4c4544-0042-3510-8050-b7c04f4d3232"));
        let placeholders = ["", "uninitialized", "00000000-0000-0000-0000-000000000000", "ffffffff-ffff-ffff"];
        assert!(!placeholders.into_iter().any(is_identifier));
        assert!(["eth0", "enp3s0", "bond0", "wlan0"].into_iter().all(is_card));
        assert!(
            !["rialto-1a2b3c4d", "rialtox-1a2b3c4", "rt0123456789ab", "docker0", "veth12"].into_iter().any(is_card)
        );
    }

    #[test]
    fn a_renamed_directory_keeps_its_identity_and_a_new_one_does_not() {
        let parent = tempfile::tempdir().unwrap();
        let (first, second) = (parent.path().join("first"), parent.path().join("second"));
        fs::create_dir(&first).unwrap();
        let identity = directory(&first).unwrap();
        fs::rename(&first, &second).unwrap();
        fs::create_dir(&first).unwrap();
        assert_eq!(directory(&second), Some(identity));
        assert_ne!(directory(&first), Some(identity));
    }
}
