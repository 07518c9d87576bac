//! Tracks open connections. A link keeps its connection open. To any other peer, the mesh opens a connection on demand
//! and closes it when it is idle.

use std::collections::{BTreeSet, HashMap};

use rialto_protocol::wire::{CONNECTION_IDLE_MS, STREAM_IDLE_MS};

/// The idle timeout of a connection without a link: first its streams time out, then the connection.
const IDLE_US: u64 = (STREAM_IDLE_MS + CONNECTION_IDLE_MS) * 1000;

/// The time of the last message, in µs, on each connection without a link. The lower peer index comes first.
#[derive(Debug, Default)]
pub struct Connections(HashMap<(u32, u32), u64>);

impl Connections {
    /// Records a message between two peers.
    pub fn touch(&mut self, one: u32, other: u32, now_us: u64) {
        self.0.insert((one.min(other), one.max(other)), now_us);
    }

    /// Closes the connections whose idle timeout has passed.
    pub fn close_idle(&mut self, now_us: u64) {
        self.0.retain(|_, last_us| *last_us + IDLE_US > now_us);
    }

    /// Counts each peer's connections. `links` holds the peers to which each has a link.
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
        assert_eq!(connections.counts(&links), [2, 1, 1], "one of the pairs also has a link");
        connections.touch(2, 0, 5);
        connections.close_idle(IDLE_US);
        assert_eq!(connections.counts(&links), [2, 1, 1], "the response reset the idle timer");
        connections.close_idle(IDLE_US + 5);
        assert_eq!(connections.counts(&links), [1, 1, 0]);
    }
}
