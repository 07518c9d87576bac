//! Which connections are open. Standing links keep theirs; to anybody else the mesh opens one when there is
//! something to say, and closes it when it has been idle for a while.

use std::collections::{BTreeSet, HashMap};

use rialto_protocol::wire::{CONNECTION_IDLE_MS, STREAM_IDLE_MS};

/// What no standing link keeps is closed so long after the last message either way: first its streams, then itself.
const IDLE_US: u64 = (STREAM_IDLE_MS + CONNECTION_IDLE_MS) * 1000;

/// Connections that no standing link keeps: between whom, the lower first, and when the last message went, µs.
#[derive(Debug, Default)]
pub struct Connections(HashMap<(u32, u32), u64>);

impl Connections {
    /// A message goes from one to the other.
    pub fn touch(&mut self, one: u32, other: u32, now_us: u64) {
        self.0.insert((one.min(other), one.max(other)), now_us);
    }

    /// Closes those that have been idle for long enough.
    pub fn close_idle(&mut self, now_us: u64) {
        self.0.retain(|_, last_us| *last_us + IDLE_US > now_us);
    }

    /// With how many others each peer is connected; `links` are those with whom each has a standing link.
    pub fn counts(&self, links: &[&BTreeSet<u32>]) -> Vec<usize> {
        let mut counts: Vec<usize> = links.iter().map(|linked| linked.len()).collect();
        for (one, other) in self.0.keys() {
            if !links[*one as usize].contains(other) {
                counts[*one as usize] += 1;
                counts[*other as usize] += 1;
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_once_at_either_end_until_it_has_been_idle() {
        let linked = [BTreeSet::from([1]), BTreeSet::from([0]), BTreeSet::new()];
        let links: Vec<&BTreeSet<u32>> = linked.iter().collect();
        let mut connections = Connections::default();
        connections.touch(0, 1, 0);
        connections.touch(0, 2, 0);
        assert_eq!(connections.counts(&links), [2, 1, 1], "one of them has a standing link, too");
        connections.touch(2, 0, 5);
        connections.close_idle(IDLE_US);
        assert_eq!(connections.counts(&links), [2, 1, 1], "the answer came later");
        connections.close_idle(IDLE_US + 5);
        assert_eq!(connections.counts(&links), [1, 1, 0]);
    }
}
