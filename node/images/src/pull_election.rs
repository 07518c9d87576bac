//! Elects the machine that pulls a blob from its registry.
//!
//! The first machine that needs a blob pulls it, and the others stream it from that machine, even during the download.
//! One machine of each site keeps the record for each blob. No machine therefore needs to know where or when other
//! tasks of the image were placed.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_data::base::ids::PeerId;

use super::blob::Digest;
use super::gate::Gate;

/// An election expires after this long without a request for the blob.
const KEPT: Duration = Duration::from_secs(600);
/// The most blobs to track. Beyond that, the least recently requested one is dropped.
const ELECTIONS_MAX: usize = 10_000;

/// The pulls that this machine coordinates for its site.
#[derive(Default)]
pub struct PullElection {
    /// For each blob, the elected peer and the time of the last request.
    elections: Mutex<BTreeMap<Digest, (PeerId, Instant)>>,
    gate: Gate,
}

impl PullElection {
    /// The cluster's gate for the registries that are assigned to this machine.
    #[doc(hidden)]
    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Returns the peer that pulls a blob for `asker`. It elects `asker` if no peer is elected or if the elected peer
    /// is `failed`.
    pub fn take(&self, digest: &Digest, asker: PeerId, failed: Option<PeerId>) -> PeerId {
        let mut elections = self.elections.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let held = elections.get(digest).filter(|(_, at)| now.duration_since(*at) < KEPT);
        let fetcher = held.map(|(peer, _)| *peer).filter(|peer| Some(*peer) != failed).unwrap_or(asker);
        elections.insert(digest.clone(), (fetcher, now));
        if elections.len() > ELECTIONS_MAX {
            elections.retain(|_, (_, at)| now.duration_since(*at) < KEPT);
            let oldest = elections.iter().min_by_key(|(_, (_, at))| *at).map(|(digest, _)| digest.clone());
            oldest.filter(|_| elections.len() > ELECTIONS_MAX).and_then(|digest| elections.remove(&digest));
        }
        fetcher
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_requester_is_elected_until_it_fails() {
        let (elections, blob, other) = (PullElection::default(), Digest::of(b"1"), Digest::of(b"2"));
        let [a, b, c] = [1, 2, 3].map(|n| PeerId([n; 32]));
        assert_eq!(elections.take(&blob, a, None), a);
        assert_eq!(elections.take(&blob, b, None), a);
        assert_eq!(elections.take(&other, b, None), b, "each blob has its own election");
        assert_eq!(elections.take(&blob, c, Some(a)), c);
        assert_eq!(elections.take(&blob, b, Some(a)), c, "a late failure report returns the new winner");
        assert_eq!(elections.take(&blob, a, None), c);
    }

    #[test]
    fn the_number_of_elections_is_bounded() {
        let elections = PullElection::default();
        for n in 0..=ELECTIONS_MAX {
            elections.take(&Digest::of(&n.to_le_bytes()), PeerId([1; 32]), None);
        }
        assert_eq!(elections.elections.lock().unwrap().len(), ELECTIONS_MAX);
        let first = Digest::of(&0_usize.to_le_bytes());
        assert_eq!(elections.take(&first, PeerId([2; 32]), None), PeerId([2; 32]), "the oldest entry was dropped");
    }
}
