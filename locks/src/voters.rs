//! The choice of voters: three, then five once enough peers are stable, spread over sites and racks, oldest first.
//!
//! The leader changes voters through the log, so every change needs a quorum. A report that a voter is down never
//! removes it by itself. A voter is removed only when another peer replaces it, when an operator removes its machine,
//! or when all voters are alive and their number is even. While all are alive, one may give way to a peer of another
//! site.
//!
//! A provider may reclaim all disposable peers at once. They therefore vote only where the others have a quorum without
//! them: one joins two permanent voters. A cluster without any permanent peer treats all alike.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long a peer must be alive to become one of the first three voters, in ms.
pub const ALIVE_MS_MIN: u64 = 2_000;
/// How long a peer must be alive to become one of five voters or to replace a voter, in ms.
pub const SETTLED_MS_MIN: u64 = 30_000;
/// How long a voter must be down before it is replaced, in ms.
pub const GRACE_MS: u64 = 60_000;
/// The maximum number of voters.
pub const VOTERS_MAX: usize = 5;
/// Precedes the site and the rack in [`Candidate::rack`]. No label contains it.
const SEPARATOR: char = '\0';
/// Ends the [`Candidate::rack`] of a disposable peer. A site and a rack together have only two separators.
const DISPOSABLE: &str = "\0\0\0";

/// A peer that could vote, as gossip describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub node: u64,
    pub standing: PeerStatus,
    /// When the peer's current incarnation began, in Unix ms on its own clock. A lower value means an older peer.
    pub since_ms: u64,
    /// The value of the peer's `rack` label. [`Candidate::in_site`] qualifies it with the site.
    pub rack: Option<String>,
}

/// A peer's status, with the time in ms for which the leader has observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerStatus {
    Alive(u64),
    /// The peer is alive and being drained, so it may leave soon.
    Draining(u64),
    Down(u64),
    /// The peer's machine was removed from the cluster or is leaving it.
    Departed,
}

impl Candidate {
    /// Puts the peer and its rack in a site.
    #[must_use]
    pub fn in_site(self, site: &str) -> Self {
        let rack = self.rack.map(|rack| format!("{SEPARATOR}{rack}")).unwrap_or_default();
        Self { rack: Some(format!("{SEPARATOR}{site}{rack}")), ..self }
    }

    /// Marks a peer whose machine may be deleted at any time, such as that of a pool. Call [`Self::in_site`] first.
    #[must_use]
    pub fn disposable(self) -> Self {
        Self { rack: Some(self.rack.unwrap_or_default() + DISPOSABLE), ..self }
    }

    fn is_disposable(&self) -> bool {
        self.rack.as_ref().is_some_and(|rack| rack.ends_with(DISPOSABLE))
    }

    /// Orders peers from the oldest to the newest. A disposable peer counts as newer than all others.
    fn seniority(&self) -> (bool, u64, u64) {
        (self.is_disposable(), self.since_ms, self.node)
    }

    /// The site and the rack.
    fn place(&self) -> (&str, Option<&str>) {
        let place = self.rack.as_deref().map(|place| place.strip_suffix(DISPOSABLE).unwrap_or(place));
        match place.and_then(|place| place.strip_prefix(SEPARATOR)) {
            Some(place) => place.split_once(SEPARATOR).map_or((place, None), |(site, rack)| (site, Some(rack))),
            None => ("", place),
        }
    }

    fn is_alive_for(&self, ms: u64) -> bool {
        matches!(self.standing, PeerStatus::Alive(for_ms) | PeerStatus::Draining(for_ms) if for_ms >= ms)
    }

    fn is_draining(&self) -> bool {
        matches!(self.standing, PeerStatus::Draining(_))
    }
}

/// Computes the desired voters from the current ones. Returns the same set if no change is needed.
pub fn desired(voters: &BTreeSet<u64>, candidates: &[Candidate]) -> BTreeSet<u64> {
    choose(voters, &without_disposable(voters, candidates))
}

/// The candidates, with the disposable peers that must not vote marked as departed.
fn without_disposable(voters: &BTreeSet<u64>, candidates: &[Candidate]) -> Vec<Candidate> {
    let members = || candidates.iter().filter(|one| one.standing != PeerStatus::Departed);
    let permanent = || members().filter(|one| !one.is_disposable());
    let votes = |one: &Candidate| voters.contains(&one.node);
    let ready = permanent().filter(|one| votes(one) || one.is_alive_for(SETTLED_MS_MIN)).count();
    // Current voters leave only if the permanent ones can form the quorum now.
    let can_take_over =
        ready >= permanent().count().clamp(1, 3) && permanent().all(|one| !votes(one) || one.is_alive_for(0));
    let is_stale =
        |one: &Candidate| matches!(one.standing, PeerStatus::Down(for_ms) if for_ms >= GRACE_MS || !votes(one));
    let disposable = members().filter(|one| one.is_disposable() && !is_stale(one));
    let third = disposable.min_by_key(|one| (!votes(one), one.is_draining(), one.seniority()));
    let third = third.filter(|_| permanent().count() == 2).map(|one| one.node);
    let is_barred = |one: &Candidate| {
        one.is_disposable() && permanent().next().is_some() && Some(one.node) != third && (can_take_over || !votes(one))
    };
    let standing = |one: &Candidate| if is_barred(one) { PeerStatus::Departed } else { one.standing };
    candidates.iter().map(|one| Candidate { standing: standing(one), ..one.clone() }).collect()
}

fn choose(voters: &BTreeSet<u64>, candidates: &[Candidate]) -> BTreeSet<u64> {
    let known: BTreeMap<u64, &Candidate> = candidates.iter().map(|candidate| (candidate.node, candidate)).collect();
    let is_lost = |node: &u64| match known.get(node).map(|candidate| candidate.standing) {
        Some(PeerStatus::Down(for_ms)) => for_ms >= GRACE_MS,
        Some(PeerStatus::Departed) => true,
        // Gossip may lag, so an unknown peer does not count as lost.
        Some(PeerStatus::Alive(_) | PeerStatus::Draining(_)) | None => false,
    };
    let has_departed = |node: &u64| known.get(node).is_some_and(|one| one.standing == PeerStatus::Departed);
    let mut kept: BTreeSet<u64> = voters.iter().copied().filter(|node| !is_lost(node)).collect();
    let lost: Vec<u64> = voters.iter().copied().filter(is_lost).collect();

    let settled = candidates.iter().filter(|one| one.is_alive_for(SETTLED_MS_MIN)).count();
    let size = if voters.len() > 3 || settled >= VOTERS_MAX { VOTERS_MAX } else { 3 };
    // The first three voters are added quickly. Later ones must have been stable for longer.
    let alive_ms = if voters.len() < 3 { ALIVE_MS_MIN } else { SETTLED_MS_MIN };
    while kept.len() < size {
        let Some(next) = next(&kept, candidates, alive_ms) else { break };
        kept.insert(next);
    }
    // A lost voter without a replacement stays, as long as its machine is in the cluster.
    let places = size.saturating_sub(kept.len());
    kept.extend(lost.into_iter().filter(|node| !has_departed(node)).take(places));
    // An even number of voters tolerates no more failures than one fewer. The extra peer becomes a learner.
    if kept.len().is_multiple_of(2)
        && let Some(spare) = spare(&kept, voters, &known)
    {
        kept.remove(&spare);
    }
    if kept == *voters
        && let Some((leaving, joining)) = exchange(voters, candidates)
    {
        kept.remove(&leaving);
        kept.insert(joining);
    }
    if kept.is_empty() { voters.clone() } else { kept }
}

/// Computes the desired learners. While there are fewer than three voters, one peer learns, so that it can be promoted
/// at once. If no peer qualifies, the current learners stay, which avoids resending the whole state.
pub fn learners(desired: &BTreeSet<u64>, learners: &BTreeSet<u64>, candidates: &[Candidate]) -> BTreeSet<u64> {
    if desired.len() >= 3 {
        return BTreeSet::new();
    }
    if let Some(next) = next(desired, candidates, ALIVE_MS_MIN) {
        return BTreeSet::from([next]);
    }
    let departed = candidates.iter().filter(|one| one.standing == PeerStatus::Departed);
    let departed: BTreeSet<u64> = departed.map(|one| one.node).collect();
    learners - &departed
}

/// Picks the peer to drop from an even set: a draining one, else one that does not vote yet, else the newest. A current
/// voter is dropped only if all are alive.
fn spare(kept: &BTreeSet<u64>, voters: &BTreeSet<u64>, known: &BTreeMap<u64, &Candidate>) -> Option<u64> {
    let all_live = kept.iter().all(|node| known.get(node).is_some_and(|one| one.is_alive_for(0)));
    let may_go = kept.iter().copied().filter(|node| all_live || !voters.contains(node));
    may_go.max_by_key(|node| {
        let one = known.get(node);
        (one.is_some_and(|one| one.is_draining()), !voters.contains(node), rank(one))
    })
}

/// A voter, and the peer of another site that should replace it. The first voters are chosen before the other sites
/// have joined, so the order of joining would otherwise decide whether the group survives the loss of a site.
///
/// The sites get equal numbers of voters, as far as they have peers. Of two sites, the larger one gets the majority.
fn exchange(voters: &BTreeSet<u64>, candidates: &[Candidate]) -> Option<(u64, u64)> {
    let site = candidates.first()?.place().0;
    if voters.len() < 3 || candidates.iter().all(|one| one.place().0 == site) {
        return None;
    }
    let voting: Vec<&Candidate> = candidates.iter().filter(|one| voters.contains(&one.node)).collect();
    if voting.len() < voters.len() || !voting.iter().all(|one| one.is_alive_for(SETTLED_MS_MIN)) {
        return None;
    }
    let sizes = site_sizes(candidates);
    let standing = |one: &Candidate| {
        let site = one.place().0;
        (voting.iter().filter(|other| other.place().0 == site).count(), Reverse(sizes.get(site).copied()))
    };
    let next = next(voters, candidates, SETTLED_MS_MIN)?;
    let joining = candidates.iter().find(|one| one.node == next && !one.is_draining())?;
    let leaving = voting.iter().max_by_key(|one| (standing(one), one.seniority()))?;
    let ((most, Reverse(from)), (fewest, Reverse(to))) = (standing(leaving), standing(joining));
    let moves_majority = most == fewest + 1 && 2 * most > voters.len() && to > from;
    (most > fewest + 1 || moves_majority).then_some((leaving.node, joining.node))
}

/// The number of members in each site.
fn site_sizes(candidates: &[Candidate]) -> BTreeMap<&str, usize> {
    let mut sizes = BTreeMap::new();
    for one in candidates.iter().filter(|one| one.standing != PeerStatus::Departed) {
        *sizes.entry(one.place().0).or_default() += 1;
    }
    sizes
}

/// Picks the best non-voter: one that is not draining, then in the site with the fewest voters, then in the largest
/// site, then on the rack with the fewest voters, then the oldest.
fn next(voters: &BTreeSet<u64>, candidates: &[Candidate], alive_ms: u64) -> Option<u64> {
    let voting: Vec<_> = candidates.iter().filter(|one| voters.contains(&one.node)).map(Candidate::place).collect();
    let sizes = site_sizes(candidates);
    let crowding = |one: &Candidate| {
        let (site, rack) = one.place();
        let in_site = || voting.iter().filter(|other| other.0 == site);
        // A machine without a rack label counts as its own rack.
        let on_rack = in_site().filter(|other| rack.is_some() && other.1 == rack).count();
        (in_site().count(), Reverse(sizes.get(site).copied()), on_rack)
    };
    let free = candidates.iter().filter(|one| !voters.contains(&one.node) && one.is_alive_for(alive_ms));
    free.min_by_key(|one| (one.is_draining(), crowding(one), one.seniority())).map(|one| one.node)
}

fn rank(candidate: Option<&&Candidate>) -> (bool, u64, u64) {
    candidate.map_or((true, u64::MAX, 0), |one| one.seniority())
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use PeerStatus as Standing;
#[doc(hidden)]
pub use desired as wanted;

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(node: u64, standing: PeerStatus, rack: &str) -> Candidate {
        let rack = (!rack.is_empty()).then(|| rack.to_string());
        Candidate { node, standing, since_ms: node, rack }
    }

    fn alive(nodes: std::ops::RangeInclusive<u64>, ms: u64) -> Vec<Candidate> {
        nodes.map(|node| peer(node, PeerStatus::Alive(ms), "")).collect()
    }

    fn set(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().copied().collect()
    }

    #[test]
    fn disposable_peers_vote_only_where_the_others_keep_the_quorum() {
        let cluster = |permanent: u64| -> Vec<Candidate> {
            let place = |one: Candidate| match one.node <= permanent {
                true => one.in_site("office"),
                false => one.in_site("cloud").disposable(),
            };
            alive(1..=7, 99_000).into_iter().map(place).collect()
        };
        for (permanent, wanted) in [(1, &[1][..]), (2, &[1, 2, 3]), (3, &[1, 2, 3]), (5, &[1, 2, 3, 4, 5])] {
            for before in [&[1][..], &[1, 2, 5, 6, 7]] {
                let voters = (0..3).fold(set(before), |voters, _| desired(&voters, &cluster(permanent)));
                assert_eq!(voters.len(), wanted.len(), "{permanent} permanent peers after {before:?}: {voters:?}");
                assert!(voters.is_superset(&(1..=permanent).collect()), "{permanent} permanent peers: {voters:?}");
            }
        }
        assert_eq!(desired(&set(&[1]), &cluster(0)).len(), 5);
        let mut degraded = cluster(1);
        degraded[0].standing = PeerStatus::Down(1_000);
        assert_eq!(desired(&set(&[1, 5, 6]), &degraded), set(&[1, 5, 6]), "the only permanent peer is down");
    }

    #[test]
    fn one_then_three_then_five() {
        assert_eq!(desired(&set(&[1]), &alive(1..=1, 99_000)), set(&[1]));
        assert_eq!(
            desired(&set(&[1]), &alive(1..=2, 99_000)),
            set(&[1]),
            "two voters tolerate no more failures than one"
        );
        assert_eq!(desired(&set(&[1]), &alive(1..=3, 2_000)), set(&[1, 2, 3]));
        assert_eq!(desired(&set(&[1]), &alive(1..=3, 1_999)), set(&[1]));
        assert_eq!(desired(&set(&[1, 2, 3]), &alive(1..=5, 29_999)), set(&[1, 2, 3]));
        assert_eq!(desired(&set(&[1, 2, 3]), &alive(1..=4, 30_000)), set(&[1, 2, 3]));
        assert_eq!(desired(&set(&[1, 2, 3]), &alive(1..=9, 30_000)), set(&[1, 2, 3, 4, 5]));
    }

    #[test]
    fn a_learner_stays_until_it_is_replaced_or_departs() {
        let cases = [
            (vec![1], vec![], PeerStatus::Alive(2_000), vec![2]),
            (vec![1], vec![], PeerStatus::Alive(1_999), vec![]),
            (vec![1], vec![3], PeerStatus::Alive(2_000), vec![2]),
            (vec![1], vec![2], PeerStatus::Down(99_000), vec![2]),
            (vec![1], vec![2], PeerStatus::Departed, vec![]),
            (vec![1, 3, 4], vec![2], PeerStatus::Alive(2_000), vec![]),
        ];
        for (desired, learning, standing, expected) in cases {
            let peers = [peer(1, PeerStatus::Alive(99_000), ""), peer(2, standing, "")];
            let learning = learners(&set(&desired), &set(&learning), &peers);
            assert_eq!(learning, set(&expected), "{desired:?} {standing:?}");
        }
    }

    #[test]
    fn a_down_voter_stays_until_it_has_a_replacement() {
        let mut peers = alive(1..=4, 40_000);
        peers[1].standing = PeerStatus::Down(59_999);
        assert_eq!(desired(&set(&[1, 2, 3]), &peers), set(&[1, 2, 3]));
        peers[1].standing = PeerStatus::Down(60_000);
        assert_eq!(desired(&set(&[1, 2, 3]), &peers), set(&[1, 3, 4]));
        peers[3].standing = PeerStatus::Alive(1_000);
        assert_eq!(desired(&set(&[1, 2, 3]), &peers), set(&[1, 2, 3]), "no replacement is stable yet");
        peers[2].standing = PeerStatus::Down(600_000);
        assert_eq!(desired(&set(&[1, 2, 3]), &peers[..3]), set(&[1, 2, 3]), "gossip never shrinks the group");
    }

    #[test]
    fn a_removed_machine_stops_voting() {
        let mut peers = alive(1..=3, 40_000);
        peers[2].standing = PeerStatus::Departed;
        assert_eq!(desired(&set(&[1, 2, 3]), &peers), set(&[1]), "two voters tolerate no more failures than one");
        peers[1].standing = PeerStatus::Down(1_000);
        assert_eq!(desired(&set(&[1, 2, 3]), &peers), set(&[1, 2]), "a down report removes no voter");
        peers[1].standing = PeerStatus::Alive(0);
        peers[0].standing = PeerStatus::Departed;
        assert_eq!(desired(&set(&[1, 2, 3]), &peers), set(&[2]));
    }

    #[test]
    fn a_draining_peer_keeps_voting_unless_it_would_be_the_only_voter() {
        let mut peers = alive(1..=3, 40_000);
        peers[0].standing = PeerStatus::Draining(40_000);
        let cases: [(&[u64], usize, &[u64]); 6] = [
            (&[1], 1, &[1]),
            (&[1], 2, &[2]),
            // Both peers vote during the handover.
            (&[1, 2], 2, &[2]),
            (&[2], 2, &[2]),
            (&[1], 3, &[1, 2, 3]),
            (&[1, 2, 3], 3, &[1, 2, 3]),
        ];
        for (voters, known, expected) in cases {
            assert_eq!(desired(&set(voters), &peers[..known]), set(expected), "{voters:?} of {known}");
        }
    }

    #[test]
    fn racks_come_before_age() {
        let at = |node, rack| peer(node, PeerStatus::Alive(40_000), rack);
        let peers = [at(1, "a"), at(2, "a"), at(3, "b"), at(4, "b"), at(5, "c")];
        assert_eq!(desired(&set(&[1]), &peers[..4]), set(&[1, 2, 3]));
        let peers = [at(1, "a"), at(2, "a"), at(3, "b"), at(4, "c")];
        assert_eq!(desired(&set(&[1]), &peers), set(&[1, 3, 4]));
    }

    /// Settled peers, each in the site that its letter names.
    fn in_sites(sites: &str) -> Vec<Candidate> {
        let at = |(node, site): (u64, char)| peer(node, PeerStatus::Alive(40_000), "").in_site(&site.to_string());
        (1..).zip(sites.chars()).map(at).collect()
    }

    #[test]
    fn voters_spread_over_sites_whatever_the_order_of_joining() {
        for (sites, expected) in
            [("aaab", "aab"), ("aabc", "abc"), ("aaaaabbcc", "aabbc"), ("aaaaab", "aaaab"), ("aaabbbb", "aabbb")]
        {
            let (peers, mut voters) = (in_sites(sites), set(&[1]));
            for known in (1..=peers.len()).chain([peers.len(); 3]) {
                voters = desired(&voters, &peers[..known]);
            }
            let found: String = voters.iter().map(|node| peers[*node as usize - 1].place().0).collect();
            assert_eq!(found, expected, "{sites}");
            assert!(voters.contains(&1) && desired(&voters, &peers) == voters, "{sites}: {voters:?}");
        }
    }

    #[test]
    fn a_voter_gives_way_to_another_site_only_while_all_are_settled() {
        let voters = set(&[1, 2, 3]);
        assert_eq!(desired(&voters, &in_sites("aabc")), set(&[1, 3, 4]));
        for (at, standing) in [(2, PeerStatus::Down(1)), (3, PeerStatus::Alive(1)), (3, PeerStatus::Draining(40_000))] {
            let mut peers = in_sites("aabc");
            peers[at].standing = standing;
            assert_eq!(desired(&voters, &peers), voters, "{standing:?}");
        }
    }

    #[test]
    fn racks_count_within_a_site() {
        let at = |node, rack| peer(node, PeerStatus::Alive(40_000), rack).in_site("a");
        assert_eq!(desired(&set(&[1]), &[at(1, "x"), at(2, "x"), at(3, ""), at(4, "")]), set(&[1, 3, 4]));
    }
}
