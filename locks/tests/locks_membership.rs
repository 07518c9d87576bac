//! Tests membership changes: forcing a new group after the loss of a quorum, the return of old voters, and the
//! replacement of voters that are unresponsive, lose their disk or leave. Also tests the repair of a corrupt store,
//! and the rest of an unused group.

use std::collections::{BTreeMap, VecDeque};

use rialto_locks::consensus::{Saved, TICK_MS};
use rialto_locks::injected_bug::InjectedBug;
use rialto_locks::kv::{Op, Put, RequestError};
use rialto_locks::replica::HASH_CHECK_MS;
use rialto_locks::voters::{Candidate, GRACE_MS, PeerStatus};
use rialto_locks::wire::Request;
use rialto_locks::{Config, Input, Output, Replica, Store};

const FIRST_EPOCH: u64 = 1;
/// Alive long enough to be one of three voters, but not one of five.
const ALIVE: PeerStatus = PeerStatus::Alive(5_000);

/// Replicas with instant disks and an instant network.
#[derive(Default)]
struct TestGroup {
    now_ms: u64,
    replicas: BTreeMap<u64, Replica>,
    disks: BTreeMap<u64, (u64, Saved)>,
    messages: VecDeque<(u64, u64, Vec<u8>)>,
    answers: BTreeMap<u64, Result<(), RequestError>>,
    /// Overrides for the status that gossip reports. Other nodes are reported truthfully.
    gossip: BTreeMap<u64, PeerStatus>,
}

impl TestGroup {
    fn start(&mut self, node: u64) {
        let (epoch, saved) = self.disks.entry(node).or_insert_with(|| {
            let founds = node == 1;
            (FIRST_EPOCH, if founds { Replica::founding(1, &Store::default()) } else { Saved::default() })
        });
        let config = Config { node, epoch: *epoch, seed: node * 7919 + self.now_ms };
        self.replicas.insert(node, Replica::restore(config, saved).unwrap());
    }

    fn input(&mut self, node: u64, input: Input) {
        let Some(replica) = self.replicas.get_mut(&node) else { return };
        replica.handle(self.now_ms, input);
        for output in replica.flush(self.now_ms) {
            match output {
                Output::Send { to, bytes } => self.messages.push_back((node, to, bytes)),
                Output::Answer { ticket, answer } => drop(self.answers.insert(ticket, answer.map(drop))),
                Output::Replace { epoch, saved } => drop(self.disks.insert(node, (epoch, saved))),
                Output::Write(writes) => {
                    let (epoch, disk) = self.disks.get_mut(&node).unwrap();
                    disk.write(&writes);
                    let (epoch, number) = (*epoch, writes.number);
                    self.input(node, Input::Persisted { epoch, number });
                }
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            for node in self.replicas.keys().copied().collect::<Vec<_>>() {
                self.input(node, Input::Candidates(self.gossip_at(node)));
                self.input(node, Input::Tick);
            }
            while let Some((from, to, bytes)) = self.messages.pop_front() {
                self.input(to, Input::Parcel { from, bytes });
            }
        }
    }

    fn gossip_at(&self, here: u64) -> Vec<Candidate> {
        let candidate = |node: u64| {
            let is_so = if self.replicas.contains_key(&node) { ALIVE } else { PeerStatus::Down(5_000) };
            let standing = self.gossip.get(&node).copied().unwrap_or(is_so);
            // Each node considers itself the newest.
            let since_ms = if node == here { u64::MAX } else { node };
            Candidate { node, standing, since_ms, rack: None }
        };
        (1..=5).map(candidate).collect()
    }

    /// Writes a key and returns the outcome.
    fn put(&mut self, node: u64, ticket: u64) -> Option<Result<(), RequestError>> {
        let put = Op::Put(Put { key: b"key".to_vec(), value: ticket.to_string().into_bytes(), ..Put::default() });
        self.input(node, Input::Ask { ticket, ask: Request::Write(put) });
        self.pass(6_000);
        self.answers.remove(&ticket)
    }

    fn resting(&self) -> usize {
        self.replicas.values().filter(|replica| replica.rests_until_ms().is_some()).count()
    }

    fn voters(&self, node: u64) -> Vec<u64> {
        self.replicas[&node].group().voters.into_iter().collect()
    }
}

#[test]
fn the_only_voter_follows_the_group_that_its_learner_has_forced() {
    let mut group = TestGroup::default();
    for node in 1..=2 {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!(group.voters(2), [1]);
    group.replicas.remove(&1);
    group.input(2, Input::ForceNew);
    assert_eq!(group.put(2, 1), Some(Ok(())));
    group.start(1);
    group.pass(5_000);
    assert_eq!((group.replicas[&1].epoch(), group.voters(1)), (group.replicas[&2].epoch(), vec![2]));
}

#[test]
fn several_voters_ignore_the_group_that_a_learner_has_forced() {
    let mut group = TestGroup::default();
    for node in 1..=4 {
        group.start(node);
    }
    group.pass(10_000);
    let (voters, epoch) = (group.voters(1), group.replicas[&1].epoch());
    assert_eq!(voters.len(), 3);
    group.input((1..=4).find(|node| !voters.contains(node)).unwrap(), Input::ForceNew);
    group.pass(5_000);
    assert!(voters.iter().all(|voter| group.replicas[voter].epoch() == epoch));
}

#[test]
fn a_forced_new_group_grows_again_and_returning_voters_follow_it() {
    let mut group = TestGroup::default();
    for node in 1..=3 {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!(group.voters(1), [1, 2, 3]);
    for node in 4..=5 {
        group.start(node);
    }
    assert_eq!(group.put(2, 1), Some(Ok(())));
    // A node outside the group cannot force a new one.
    group.input(4, Input::ForceNew);
    assert!(group.voters(4).is_empty() && group.replicas[&4].epoch() == FIRST_EPOCH);

    for node in [2, 3] {
        group.replicas.remove(&node);
    }
    assert!(matches!(group.put(1, 2), Some(Err(RequestError::NoLeader | RequestError::Unknown))));
    let revision = group.replicas[&1].store().revision();
    group.input(1, Input::ForceNew);
    assert_eq!(group.put(1, 3), Some(Ok(())));
    assert_eq!(group.voters(1), [1, 4, 5], "other peers replace the lost voters");
    assert_eq!((group.voters(4), group.voters(5)), (vec![1, 4, 5], vec![1, 4, 5]));
    assert!(group.replicas[&1].store().revision() > revision + 1, "revisions continue far above the old ones");
    let epoch = group.replicas[&1].epoch();
    assert!(epoch > FIRST_EPOCH && group.replicas[&4].epoch() == epoch);
    // The new group survives a failure and a restart from disk.
    group.start(4);
    group.replicas.remove(&5);
    assert_eq!(group.put(4, 4), Some(Ok(())));
    group.start(5);

    // A majority of the old group returns. It could form a quorum of its own.
    for node in [2, 3] {
        group.start(node);
    }
    group.pass(5_000);
    for node in [2, 3] {
        assert_eq!((group.replicas[&node].epoch(), group.voters(node)), (epoch, Vec::new()), "{node}");
        group.start(node);
        assert_eq!(group.replicas[&node].epoch(), epoch, "{node} restores the epoch from its disk");
    }
    group.pass(2_000);
    assert_eq!(group.put(5, 5), Some(Ok(())));
    assert_eq!(group.voters(1), [1, 4, 5]);
    // A higher epoch from a non-member is ignored.
    group.input(1, Input::Parcel { from: 9, bytes: anew(u64::MAX) });
    assert_eq!(group.replicas[&1].epoch(), epoch);
}

fn anew(epoch: u64) -> Vec<u8> {
    rialto_locks::wire::Envelope { epoch, body: rialto_locks::wire::Body::Anew }.encode()
}

/// Gossip may report a peer as alive although no message reaches it.
#[test]
fn a_peer_that_never_responded_does_not_become_a_voter() {
    let mut group = TestGroup { gossip: [(2, ALIVE), (3, ALIVE)].into(), ..TestGroup::default() };
    group.start(1);
    group.pass(5_000);
    assert_eq!(group.put(1, 1), Some(Ok(())));
    assert_eq!(group.voters(1), [1]);
    for node in [2, 3] {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!(group.voters(1), [1, 2, 3]);
}

#[test]
fn an_unresponsive_peer_does_not_block_other_voters() {
    let mut group = TestGroup { gossip: [(2, ALIVE)].into(), ..TestGroup::default() };
    for node in [1, 3, 4] {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!(group.voters(1), [1], "the leader waits for node 2");
    group.pass(GRACE_MS);
    assert_eq!(group.voters(1), [1, 3, 4]);
}

#[test]
fn a_voter_that_lost_its_disk_votes_only_after_it_has_caught_up() {
    let mut group = TestGroup::default();
    for node in 1..=3 {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!(group.put(1, 1), Some(Ok(())));
    group.disks.remove(&2);
    group.start(2);
    // The group rests, so the next heartbeat takes a while.
    group.pass(4_500);
    assert_eq!(group.voters(2), [1, 2, 3], "the leader resends the state unprompted");

    // The entries that node 2 acknowledged are unknown, so its vote must not elect node 3.
    group.replicas.remove(&1);
    group.disks.remove(&2);
    group.start(2);
    group.pass(5_000);
    assert_eq!(group.replicas[&3].group().leader, 0);
    group.start(1);
    group.pass(5_000);
    assert_eq!(group.put(2, 2), Some(Ok(())));
    assert_eq!(group.voters(2), [1, 2, 3]);
}

#[test]
fn a_voter_whose_disk_was_rolled_back_gets_the_missing_entries() {
    let mut group = TestGroup::default();
    for node in 1..=3 {
        group.start(node);
    }
    group.pass(5_000);
    let old = group.disks[&2].clone();
    assert_eq!(group.put(1, 1), Some(Ok(())));
    group.disks.insert(2, old);
    group.start(2);
    group.pass(1_000);
    assert_eq!(group.replicas[&2].store().revision(), group.replicas[&1].store().revision());
}

#[test]
fn the_leader_stays_when_two_voters_shrink_to_one() {
    let mut group = TestGroup::default();
    for node in 1..=3 {
        group.start(node);
    }
    group.pass(5_000);
    group.replicas.remove(&3);
    group.gossip.insert(3, PeerStatus::Departed);
    group.pass(5_000);
    assert_eq!((group.voters(1), group.replicas[&1].group().leader), (vec![1], 1));
}

#[test]
fn a_learner_notices_that_the_only_voter_is_gone() {
    let mut group = TestGroup::default();
    for node in 1..=2 {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!((group.voters(2), group.replicas[&2].group().leader), (vec![1], 1));
    group.replicas.remove(&1);
    group.pass(1_000);
    assert_eq!((group.voters(2), group.replicas[&2].group().leader), (vec![1], 0));
}

#[test]
fn the_only_voter_hands_over_before_it_leaves() {
    let mut group = TestGroup::default();
    for node in 1..=2 {
        group.start(node);
    }
    group.pass(5_000);
    assert_eq!(group.put(1, 1), Some(Ok(())));
    assert_eq!(group.voters(1), [1]);
    group.gossip.insert(1, PeerStatus::Draining(5_000));
    group.pass(5_000);
    assert_eq!(group.voters(2), [2]);
    group.replicas.remove(&1);
    assert_eq!(group.put(2, 2), Some(Ok(())));
}

/// Returns a group of `voters` replicas that hold one key. Replica 1 leads.
fn with_a_key(voters: u64) -> TestGroup {
    let settled = (1..=voters).map(|node| (node, PeerStatus::Alive(60_000)));
    let mut group = TestGroup { gossip: settled.collect(), ..TestGroup::default() };
    (1..=voters).for_each(|node| group.start(node));
    group.pass(5_000);
    assert_eq!((group.voters(1).len() as u64, group.put(1, 1)), (voters, Some(Ok(()))));
    group
}

impl TestGroup {
    fn replica(&mut self, node: u64) -> &mut Replica {
        self.replicas.get_mut(&node).unwrap()
    }

    /// Corrupts a replica's store and waits until the replica has noticed.
    fn diverge(&mut self, node: u64) {
        self.replica(node).corrupt(b"key");
        let deadline = self.now_ms + 3 * HASH_CHECK_MS;
        while !self.replica(node).has_diverged() {
            assert!(self.now_ms < deadline, "replica {node} did not notice");
            self.pass(TICK_MS);
        }
    }
}

#[test]
fn a_corrupt_follower_or_leader_stops_serving_and_is_repaired() {
    for (node, other) in [(2, 1), (1, 2)] {
        let mut group = with_a_key(3);
        group.diverge(node);
        assert!(!group.voters(node).contains(&node) && !group.replica(node).group().is_leader);
        group.input(node, Input::Ask { ticket: 9, ask: Request::Renew(1) });
        assert_eq!(group.answers.remove(&9), Some(Err(RequestError::NoLeader)));

        group.pass(2_000);
        let integrity = group.replica(node).integrity();
        assert_eq!((integrity.diverged, integrity.repairs, group.replica(other).integrity().repairs), (false, 1, 0));
        assert_eq!(group.replicas[&node].store(), group.replicas[&other].store());
        assert_eq!(group.put(node, 2), Some(Ok(())));
        group.start(node);
        group.pass(2_000);
        assert_eq!(group.replicas[&node].store(), group.replicas[&other].store(), "the disk is repaired too");
    }
}

#[test]
fn a_difference_without_a_majority_is_only_reported() {
    let mut group = with_a_key(3);
    group.replica(1).plant(InjectedBug::IgnoreHashes);
    group.replica(2).corrupt(b"key");
    group.pass(3 * HASH_CHECK_MS);
    for node in [2, 3] {
        let integrity = group.replica(node).integrity();
        assert!(integrity.disputed && !integrity.diverged, "{node}: {integrity:?}");
    }
    // The third voter is upgraded, and its hash decides.
    group.start(1);
    group.pass(3 * HASH_CHECK_MS);
    assert_eq!([1, 2, 3].map(|node| group.replica(node).integrity().repairs), [0, 1, 0]);
    assert!([1, 2, 3].iter().all(|node| !group.replicas[node].integrity().disputed));
}

#[test]
fn a_diverged_replica_takes_no_snapshot_from_a_leader_that_sent_no_hash() {
    let mut group = with_a_key(5);
    group.replica(1).plant(InjectedBug::IgnoreHashes);
    group.diverge(2);
    assert_eq!(group.put(3, 2), Some(Ok(())));
    assert!(group.replica(2).has_diverged());
    group.replicas.remove(&1);
    group.pass(5_000);
    assert_eq!(group.replicas[&2].store(), group.replicas[&3].store());
    assert_eq!(group.put(2, 3), Some(Ok(())));
}

/// Starts three voters and leaves them unused until they rest.
fn resting_group() -> TestGroup {
    let mut group = TestGroup::default();
    (1..=3).for_each(|node| group.start(node));
    group.pass(10_000);
    assert_eq!((group.voters(1), group.resting()), (vec![1, 2, 3], 3));
    group
}

#[test]
fn an_unused_group_rests_until_a_request_arrives() {
    let mut group = resting_group();
    let term = group.replicas[&1].group().term;
    // Hash checks do not end the rest.
    for _ in 0..3 * HASH_CHECK_MS / TICK_MS {
        group.pass(TICK_MS);
        assert_eq!(group.resting(), 3);
    }
    group.input(
        2,
        Input::Ask { ticket: 1, ask: Request::Write(Op::Put(Put { key: b"key".to_vec(), ..Put::default() })) },
    );
    group.pass(TICK_MS);
    assert_eq!((group.answers.remove(&1), group.resting()), (Some(Ok(())), 0));
    group.pass(6_000);
    assert_eq!((group.resting(), group.replicas[&1].group().term), (3, term));
}

#[test]
fn a_resting_group_replaces_its_leader() {
    for (has_request, within_ms) in [(true, 1_400), (false, 6_000)] {
        let mut group = resting_group();
        // Gossip has not noticed the failure yet.
        group.gossip.insert(1, ALIVE);
        group.replicas.remove(&1);
        if has_request {
            group.input(2, Input::Ask { ticket: 1, ask: Request::Look(1) });
        }
        group.pass(within_ms);
        assert!([2, 3].contains(&group.replicas[&2].group().leader), "with a request: {has_request}");
        group.pass(10_000);
        assert_eq!(group.resting(), 0, "a member is missing");
    }
}

#[test]
fn a_group_with_a_lease_does_not_rest() {
    let mut group = resting_group();
    group.input(1, Input::Ask { ticket: 1, ask: Request::Write(Op::Grant { id: 7, ttl_seconds: 20 }) });
    group.pass(19_000);
    assert_eq!((group.answers.remove(&1), group.resting()), (Some(Ok(())), 0));
    group.pass(7_000);
    assert_eq!(group.resting(), 3, "the lease has expired");
}
