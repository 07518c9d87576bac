//! Anti-entropy: repairs the losses of the push, with one random peer at a time.
//!
//! Two peers compare a few range hashes. For the ranges that differ they exchange per-owner digests. Each then sends
//! the records that the other lacks.

use std::collections::{BTreeMap, BTreeSet};

use super::Gossip;
use super::clock_report::announce_reports;
use super::receive::check_mark;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::brain::context::Context;
use crate::brain::env::{Env, Peers};
use crate::ledger::replica::EXCHANGE_BYTES_MAX;
use crate::ledger::sync::{Mark, OwnerDigest, Records};
use crate::membership;
use crate::wire::Message;

/// Maximum number of messages in one response. A peer's send queue holds a few hundred more.
const PARTS_MAX: usize = 256;
/// Average interval between exchanges with a random peer, in ms.
const COMPARE_MS: u64 = 10_000;
/// Minimum interval between exchanges with the same peer, in ms.
const COMPARE_AGAIN_MS: u64 = 250;
/// Number of remembered exchanges above which old ones are dropped.
const COMPARED_MAX: usize = 64;
/// Approximate maximum number of owners in one digest message, which is about 250 KiB.
const DIGEST_OWNERS_MAX: usize = 3_000;
/// Minimum interval between requests for one gap, in ms. It doubles while the gap stays open, up to the interval of
/// regular exchanges. A faulty member may leave a gap that no peer can fill, and each response contains everything that
/// the member wrote after it.
const PULL_AGAIN_MS: u64 = 300;
/// Minimum interval between requests to an owner for its own records, in ms. It is longer in large clusters; see
/// [`OWNER_QUERY_MS_PER_PEER`].
const OWNER_QUERY_MS: u64 = 1_000;
/// The same interval per cluster member, in ms. A lying peer can make every member send such a request.
const OWNER_QUERY_MS_PER_PEER: u64 = 20;
/// Maximum number of owners queried per second. A lying peer can claim to differ on all of them.
const OWNER_QUERIES_MAX: usize = 16;

/// The schedule of exchanges, and the requests sent recently.
#[derive(Debug)]
pub(super) struct AntiEntropy {
    random_ms: u64,
    /// Peers to synchronize with as soon as the rate limit allows.
    wanted: BTreeSet<PeerId>,
    /// The time of the last exchange with each peer.
    last: BTreeMap<PeerId, u64>,
    /// Owners with a gap that was requested.
    asked: BTreeMap<PeerId, Asked>,
    /// Owners that were asked for their own records, with the time of the request.
    owner_queries: BTreeMap<PeerId, u64>,
}

/// The last request for a gap.
#[derive(Clone, Copy, Debug)]
struct Asked {
    at_ms: u64,
    /// The sequence number through which the owner was complete at that time. The gap is open while this is unchanged.
    complete: u64,
    /// How long to wait for the response to fill the gap, in ms.
    wait_ms: u64,
}

impl Asked {
    fn until_ms(&self, complete: u64) -> u64 {
        self.at_ms + if self.complete == complete { self.wait_ms } else { PULL_AGAIN_MS }
    }
}

impl AntiEntropy {
    pub fn new(now_ms: u64, draw: u64) -> Self {
        let random_ms = now_ms + draw % COMPARE_MS;
        Self {
            random_ms,
            wanted: BTreeSet::new(),
            last: BTreeMap::new(),
            asked: BTreeMap::new(),
            owner_queries: BTreeMap::new(),
        }
    }

    pub fn deadline(&self) -> u64 {
        self.wanted.iter().map(|peer| self.again_ms(peer)).fold(self.random_ms, u64::min)
    }

    /// The earliest time of the next exchange with a peer.
    fn again_ms(&self, peer: &PeerId) -> u64 {
        self.last.get(peer).map_or(0, |last| last + COMPARE_AGAIN_MS)
    }

    fn take_due(&mut self, now_ms: u64) -> Vec<PeerId> {
        let due: Vec<PeerId> = self.wanted.iter().copied().filter(|peer| self.again_ms(peer) <= now_ms).collect();
        for peer in &due {
            self.wanted.remove(peer);
            self.last.insert(*peer, now_ms);
        }
        if self.last.len() > COMPARED_MAX {
            self.last.retain(|_, last| *last + COMPARE_AGAIN_MS > now_ms);
        }
        due
    }

    pub fn with(&mut self, peer: PeerId) {
        self.wanted.insert(peer);
    }

    /// Whether to request the gap after sequence number `complete` now. If so, records the request.
    fn ask(&mut self, now_ms: u64, owner: PeerId, complete: u64) -> bool {
        let before = self.asked.get(&owner).copied();
        if before.is_some_and(|asked| now_ms < asked.until_ms(complete)) {
            return false;
        }
        let fruitless = before.filter(|asked| asked.complete == complete);
        let wait_ms = fruitless.map_or(PULL_AGAIN_MS, |asked| (asked.wait_ms * 2).min(COMPARE_MS));
        self.asked.retain(|_, asked| now_ms < asked.at_ms + 2 * asked.wait_ms);
        self.asked.insert(owner, Asked { at_ms: now_ms, complete, wait_ms });
        true
    }

    /// Selects the owners to ask for their own records now, and records the requests. `members` is the cluster size.
    fn ask_owners_directly(
        &mut self,
        now_ms: u64,
        members: usize,
        owners: impl Iterator<Item = PeerId>,
    ) -> Vec<PeerId> {
        let again_ms = OWNER_QUERY_MS.max(members as u64 * OWNER_QUERY_MS_PER_PEER);
        self.owner_queries.retain(|_, asked_ms| now_ms < *asked_ms + again_ms);
        let lately = self.owner_queries.values().filter(|asked_ms| now_ms < **asked_ms + OWNER_QUERY_MS).count();
        let others = owners.filter(|owner| !self.owner_queries.contains_key(owner));
        let asked: Vec<PeerId> = others.take(OWNER_QUERIES_MAX.saturating_sub(lately)).collect();
        self.owner_queries.extend(asked.iter().map(|owner| (*owner, now_ms)));
        asked
    }

    /// Whether several recent requests failed to fill this gap.
    pub fn is_unfillable(&self, now_ms: u64, owner: &PeerId, complete: u64) -> bool {
        let asked = self.asked.get(owner);
        asked.is_some_and(|asked| asked.wait_ms > PULL_AGAIN_MS && now_ms < asked.until_ms(complete))
    }

    /// Schedules an exchange over a new link, regardless of the rate limit.
    pub fn request_now(&mut self, peer: PeerId) {
        self.wanted.insert(peer);
        self.last.remove(&peer);
    }
}

impl Gossip {
    /// Asks owners for their own records when two peers hold different sets without an apparent gap. One of the peers
    /// was lied to, or missed a tombstone that has since been purged. Only the owner can settle it.
    fn ask_owners(&mut self, cx: &mut Context, peers: &Peers, from: PeerId, owners: &BTreeSet<PeerId>) {
        let members = peers.members();
        let there =
            owners.iter().copied().filter(|owner| *owner != from && members.state(owner) == membership::State::Alive);
        for owner in self.anti_entropy.ask_owners_directly(cx.now().ms, members.live_count(), there) {
            cx.send(owner, Message::Pull { after: vec![(owner, 0)], on: false });
        }
    }

    /// Continues a response that was too long for one exchange. A full listing resumes where it ended, and any other
    /// response triggers a new comparison. Both require progress, so a peer cannot be kept requesting in vain.
    pub(super) fn pull_rest(&mut self, cx: &mut Context, from: PeerId, answer: &Records, brought: bool) {
        let is_list = answer.replaces_below > 0;
        if answer.cut && is_list && answer.through > answer.after && !answer.records.is_empty() {
            cx.send(from, Message::Pull { after: vec![(answer.owner, answer.through)], on: true });
        } else if brought && (answer.cut || (is_list && !answer.more)) {
            self.anti_entropy.with(from);
        }
    }

    pub(super) fn pull_gap(&mut self, env: &mut Env, from: PeerId, owner: PeerId) {
        let (now, complete) = (env.cx.now().ms, env.state.complete(&owner));
        let asked = self.anti_entropy.asked.get(&owner).filter(|asked| asked.complete == complete);
        let is_in_transit = asked.is_some_and(|asked| now < asked.at_ms + env.wait_for_ms(&from, 0, 3));
        if !is_in_transit && !self.budgets.is_spent(now, &owner) && self.anti_entropy.ask(now, owner, complete) {
            env.cx.send(from, Message::Pull { after: vec![(owner, complete)], on: false });
        }
    }

    pub(super) fn anti_entropy_tick(&mut self, env: &mut Env) {
        if self.anti_entropy.random_ms <= env.cx.now().ms {
            let again_ms = COMPARE_MS * 4 / 5 + env.cx.draw() % (COMPARE_MS * 2 / 5);
            self.anti_entropy.random_ms = env.cx.now().ms + again_ms;
            if let Some(peer) = env.peers.members().random(env.cx.draw()) {
                self.anti_entropy.with(peer);
            }
        }
        if self.anti_entropy.wanted.is_empty() {
            return;
        }
        let due = self.anti_entropy.take_due(env.cx.now().ms);
        let sums = if due.is_empty() { Vec::new() } else { env.state.ledger().sums() };
        for peer in due {
            let yours = env.state.ledger().mark(&peer);
            env.cx.send(peer, Message::Compare { sums: sums.clone(), yours });
            announce_reports(env, peer);
        }
    }

    /// Exchanges the differences in both directions. Normally these are the records after a sequence number. If the
    /// numbers match but the contents differ, all of the owner's records are exchanged.
    pub(in crate::brain) fn take_digest(
        &mut self,
        env: &mut Env,
        from: PeerId,
        of: u16,
        ranges: &[u16],
        theirs: &[(PeerId, OwnerDigest)],
    ) {
        // Comparing contents would also repair a skipped gap and hide that injected bug.
        let numbers_alone = env.cx.has(InjectedBug::NumbersAlone) || env.cx.has(InjectedBug::JumpGaps);
        let disagree = |one: &OwnerDigest, other: &OwnerDigest| {
            !numbers_alone && (one.complete, one.loose) == (other.complete, other.loose) && one.held != other.held
        };
        let (mut pull, mut apart) = (Vec::new(), BTreeSet::new());
        for (owner, stand) in theirs {
            if *owner == env.cx.me() {
                // A sequence number alone proves nothing, so request the signed record. Equal numbers with different
                // contents can mean that a restored disk reused a number.
                let own = env.state.ledger().owner(owner).map(|held| held.stand());
                if stand.complete > env.cx.writer().last() {
                    pull.push((env.cx.me(), env.cx.writer().last()));
                } else if own.is_some_and(|own| disagree(stand, &own)) {
                    pull.push((env.cx.me(), 0));
                }
                continue;
            }
            let Some(held) = env.state.ledger().owner(owner).filter(|held| held.admitted) else { continue };
            // Do not request records that the budget would reject.
            if self.budgets.is_spent(env.cx.now().ms, owner) {
                continue;
            }
            if held.lacks(stand.complete) || (stand.loose != 0 && stand.loose != held.loose()) {
                pull.push((*owner, held.complete));
            } else if disagree(stand, &held.stand()) {
                pull.push((*owner, 0));
                apart.insert(*owner);
            }
        }
        if !pull.is_empty() {
            env.cx.send(from, Message::Pull { after: pull, on: false });
        }
        self.ask_owners(&mut env.cx, &env.peers, from, &apart);
        let theirs: BTreeMap<PeerId, OwnerDigest> = theirs.iter().copied().collect();
        // Deduplicate the ranges.
        let ranges: BTreeSet<u16> = ranges.iter().copied().filter(|range| *range < of).collect();
        let ranges: Vec<u16> = ranges.into_iter().collect();
        let mut behind: Vec<(PeerId, u64)> = Vec::new();
        for (owner, stand) in env.state.ledger().digest(&ranges, of).into_iter().filter(|(owner, _)| *owner != from) {
            let their = theirs.get(&owner).copied().unwrap_or_default();
            if their.complete < stand.complete || (stand.loose != 0 && stand.loose != their.loose) {
                behind.push((owner, their.complete));
            } else if disagree(&stand, &their) {
                behind.push((owner, 0));
            }
        }
        answer_pull(env, from, &behind, false);
    }
}

pub(in crate::brain) fn take_compare(env: &mut Env, from: PeerId, theirs: &[u64], yours: Mark) {
    check_mark(env, from, yours);
    let ranges = env.state.ledger().differing(theirs);
    if ranges.is_empty() {
        return;
    }
    // A peer that knows few owners uses few ranges, and the digest of one such range may not fit in a message.
    let finer = (env.state.ledger().sums().len() / theirs.len()).max(1) as u16;
    let of = theirs.len() as u16 * finer;
    let ranges: Vec<u16> = ranges.iter().flat_map(|range| range * finer..(range + 1) * finer).collect();
    // Owners are distributed evenly over the ring.
    let together = DIGEST_OWNERS_MAX * usize::from(of) / env.state.ledger().owner_count().max(1);
    for some in ranges.chunks(together.max(1)) {
        let owners = env.state.ledger().digest(some, of);
        env.cx.send(from, Message::Digest { of, ranges: some.to_vec(), owners });
    }
}

pub(in crate::brain) fn answer_pull(env: &mut Env, to: PeerId, wanted: &[(PeerId, u64)], on: bool) {
    let mut bytes = EXCHANGE_BYTES_MAX;
    // Serve the owners with the fewest missing records first, so that a heavy writer cannot starve the others.
    let above = |(owner, after): &(PeerId, u64)| env.state.ledger().owner(owner).map_or(0, |held| held.above(*after));
    // Deduplicate the owners.
    let wanted: BTreeMap<PeerId, u64> = wanted.iter().copied().collect();
    let mut wanted: Vec<(PeerId, u64)> = wanted.into_iter().collect();
    wanted.order_by_cached_key(above);
    let mut parts: Vec<Records> = Vec::new();
    for (owner, after) in wanted {
        if parts.len() >= PARTS_MAX {
            bytes = 0;
            break;
        }
        parts.extend(env.state.ledger().answer(&owner, after, on, &mut bytes));
    }
    // Other owners may have more records. The end of a full listing already makes the receiver ask again if it
    // brought anything new.
    if let Some(last) = parts.last_mut().filter(|last| bytes == 0 && last.replaces_below == 0) {
        last.cut = true;
    }
    parts.into_iter().for_each(|part| env.cx.send(to, Message::Records(part)));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::codec::{MESSAGE_BYTES_MAX, encode};
    use crate::brain::Brain;
    use crate::brain::test_support::founder;
    use crate::effect::Effect;
    use crate::ledger::Ledger;
    use crate::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Signature};

    /// Takes the messages that a brain has emitted.
    fn sent(brain: &mut Brain) -> Vec<Message> {
        let message = |effect| if let Effect::Send { message, .. } = effect { Some(message) } else { None };
        brain.env.cx.take_effects().into_iter().filter_map(message).collect()
    }

    #[test]
    fn digest_of_many_owners_is_split_to_fit_the_message_limit() {
        let mut brain = founder();
        for n in 0..20_000u64 {
            brain.ledger_mut().restore_owner(PeerId(*blake3::hash(&n.to_le_bytes()).as_bytes()), 1_000_000 + n, 0);
        }
        take_compare(&mut brain.env, PeerId([2; 32]), &Ledger::default().sums(), Mark::default());
        let (mut listed, mut named) = (0, BTreeSet::new());
        for message in sent(&mut brain) {
            assert!(encode(&message).len() < MESSAGE_BYTES_MAX / 2);
            let Message::Digest { of, ranges, owners } = message else { panic!("expected a digest") };
            assert_eq!(brain.env.state.ledger().digest(&ranges, of), owners);
            listed += owners.len();
            named.extend(ranges.into_iter().map(|range| (of, range)));
        }
        assert_eq!((listed, named.len()), (20_000, 256), "each owner and range appears once");
    }

    #[test]
    fn truncated_response_is_marked_as_cut() {
        let mut brain = founder();
        let owners: Vec<PeerId> = (2..50).map(|n| PeerId([n; 32])).collect();
        for owner in owners.iter().copied() {
            let key = RecordKey { kind: Kind::EVENT, id: "1".into() };
            let record = Record { owner, key, seq: 1, stamp: 0, schema: SCHEMA, value: Some(vec![0; 60_000]) };
            let draft = Draft { owner, prev: 0, records: vec![Arc::new(record)] };
            draft.seal(Signature([0; 64])).1.into_iter().for_each(|one| drop(brain.ledger_mut().restore(one)));
            brain.ledger_mut().restore_owner(owner, 1, 0);
        }
        for (lacks, is_cut) in [(10, false), (owners.len(), true)] {
            let wanted: Vec<(PeerId, u64)> = owners.iter().take(lacks).map(|owner| (*owner, 0)).collect();
            answer_pull(&mut brain.env, PeerId([99; 32]), &wanted, false);
            let last = sent(&mut brain).pop();
            assert!(matches!(&last, Some(Message::Records(part)) if part.cut == is_cut), "{lacks} owners");
        }
    }

    #[test]
    fn requests_to_owners_are_rate_limited() {
        for (members, asked) in [(3, [16, 0, 16, 0, 16]), (1_000, [16, 0, 4, 0, 16])] {
            let mut anti_entropy = AntiEntropy::new(0, 1);
            let owners = || (0..20).map(|n| PeerId([n; 32]));
            let asks = |now_ms| anti_entropy.ask_owners_directly(now_ms, members, owners()).len();
            assert_eq!([0, 999, 1_000, 1_999, 20_000].map(asks), asked, "{members} members");
        }
    }

    #[test]
    fn requests_for_an_unfilled_gap_back_off() {
        let (mut anti_entropy, owner) = (AntiEntropy::new(0, 1), PeerId([1; 32]));
        let asks = |anti_entropy: &mut AntiEntropy, from_ms: u64, complete| -> Vec<u64> {
            (from_ms..from_ms + 30_000).step_by(100).filter(|ms| anti_entropy.ask(*ms, owner, complete)).collect()
        };
        assert_eq!(asks(&mut anti_entropy, 0, 7), [0, 300, 900, 2_100, 4_500, 9_300, 18_900, 28_900]);
        assert!(anti_entropy.is_unfillable(30_000, &owner, 7) && !anti_entropy.is_unfillable(30_000, &owner, 8));
        // A new gap resets the backoff.
        assert_eq!(asks(&mut anti_entropy, 30_000, 8)[..3], [30_000, 30_300, 30_900]);
    }
}
