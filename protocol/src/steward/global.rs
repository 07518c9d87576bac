//! Global services, which have one task per machine. Each slot is named after its machine.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;

/// The slot of each machine.
///
/// If several machines have the same name, all but one get the start of their ID as a suffix. A machine keeps a slot
/// that it runs or has finished according to `runs`, so that another machine of that name cannot displace its task.
pub fn slots<'a>(
    machines: impl Iterator<Item = (PeerId, &'a str)>,
    runs: impl Fn(&PeerId, &str) -> bool,
) -> BTreeMap<String, PeerId> {
    let named = machines.map(|(peer, name)| (peer, name.replace('.', "-")));
    let mut all: Vec<(bool, PeerId, String)> = named.map(|(peer, bare)| (!runs(&peer, &bare), peer, bare)).collect();
    all.sort_unstable();
    let mut slots = BTreeMap::new();
    for (is_new, peer, bare) in all {
        let apart = format!("{bare}-{}", &peer.hex()[..6]);
        let is_apart = slots.contains_key(&bare) || is_new && runs(&peer, &apart);
        let slot = if is_apart { apart } else { bare };
        slots.insert(slot, peer);
    }
    slots
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_with_the_same_name_get_distinct_stable_slots() {
        type Slot = (&'static str, u8);
        let cases: [(&[Slot], &[u8], &[Slot]); 5] = [
            (&[], &[1, 2, 3], &[("db-east", 3), ("m1", 1), ("m1-020202", 2)]),
            // The first machine joins and leaves while the second runs its task.
            (&[("m1", 2)], &[1, 2], &[("m1", 2), ("m1-010101", 1)]),
            (&[("m1", 1), ("m1-020202", 2)], &[2], &[("m1-020202", 2)]),
            // A machine that runs two slots keeps one of them.
            (&[("m1", 2), ("m1-020202", 2)], &[2], &[("m1", 2)]),
            (&[("m1", 1), ("m1", 2), ("m1-020202", 2)], &[1, 2], &[("m1", 1), ("m1-020202", 2)]),
        ];
        for (running, machines, want) in cases {
            let machines = machines.iter().map(|peer| (PeerId([*peer; 32]), if *peer == 3 { "db.east" } else { "m1" }));
            let slots = slots(machines, |peer, slot| running.contains(&(slot, peer.0[0])));
            let names: Vec<(&str, u8)> = slots.iter().map(|(slot, peer)| (slot.as_str(), peer.0[0])).collect();
            assert_eq!(names, want, "while these run: {running:?}");
        }
    }
}
