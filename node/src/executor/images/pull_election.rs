//! Whose turn it is to ask a registry for a blob. Of all the machines that need it now the first fetches it, and the others
//! have it from there, also while it comes. For each blob one machine of the cluster keeps account of that, so nobody need
//! know who else was given tasks of an image, nor when.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_protocol::ids::PeerId;

use super::blob::Digest;

/// A blob that nobody has asked for during so long is on its way to nobody.
const KEPT: Duration = Duration::from_secs(600);
/// The most blobs of which account is kept; of more the one that was asked for longest ago is forgotten.
const TURNS_MAX: usize = 10_000;

/// The blobs of which this machine keeps account, each with who fetches it and when it was last asked for.
#[derive(Default)]
pub struct Turns(Mutex<BTreeMap<Digest, (PeerId, Instant)>>);

impl Turns {
    /// Who fetches a blob that `asker` needs: itself where nobody does, or where it has `failed` to get it from whoever does.
    pub fn take(&self, digest: &Digest, asker: PeerId, failed: Option<PeerId>) -> PeerId {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let held = turns.get(digest).filter(|(_, at)| now.duration_since(*at) < KEPT);
        let fetcher = held.map(|(peer, _)| *peer).filter(|peer| Some(*peer) != failed).unwrap_or(asker);
        turns.insert(digest.clone(), (fetcher, now));
        if turns.len() > TURNS_MAX {
            turns.retain(|_, (_, at)| now.duration_since(*at) < KEPT);
            let oldest = turns.iter().min_by_key(|(_, (_, at))| *at).map(|(digest, _)| digest.clone());
            oldest.filter(|_| turns.len() > TURNS_MAX).and_then(|digest| turns.remove(&digest));
        }
        fetcher
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fetches_until_somebody_gets_nothing_from_it() {
        let (turns, blob, other) = (Turns::default(), Digest::of(b"1"), Digest::of(b"2"));
        let [a, b, c] = [1, 2, 3].map(|n| PeerId([n; 32]));
        assert_eq!(turns.take(&blob, a, None), a);
        assert_eq!(turns.take(&blob, b, None), a);
        assert_eq!(turns.take(&other, b, None), b, "another blob is another's");
        assert_eq!(turns.take(&blob, c, Some(a)), c);
        assert_eq!(turns.take(&blob, b, Some(a)), c, "who fails later has a new one to ask");
        assert_eq!(turns.take(&blob, a, None), c);
    }

    #[test]
    fn account_is_kept_of_so_many_and_no_more() {
        let turns = Turns::default();
        for n in 0..=TURNS_MAX {
            turns.take(&Digest::of(&n.to_le_bytes()), PeerId([1; 32]), None);
        }
        assert_eq!(turns.0.lock().unwrap().len(), TURNS_MAX);
        let first = Digest::of(&0_usize.to_le_bytes());
        assert_eq!(turns.take(&first, PeerId([2; 32]), None), PeerId([2; 32]), "the oldest went");
    }
}
