//! Tests of link handling and of the validation of incoming admission records.

use super::*;
use crate::Restored;
use crate::base::codec::encode;
use crate::base::ids::ClusterId;
use crate::brain::Brain;
use crate::brain::test_support::founder;
use crate::ledger::index::Admission;
use crate::ledger::record::{Draft, Record, SCHEMA, Signature};
use crate::ledger::sync::Records;

const MEMBER: PeerId = PeerId([2; 32]);
const OTHER: PeerId = PeerId([3; 32]);
const NEXT: PeerId = PeerId([4; 32]);

/// The link closes as a result of the removal, so the link event arrives after the departure record.
#[test]
fn removed_peer_leaves_the_broadcast_tree_when_its_link_closes() {
    let (mut brain, removed) = (founder(), PeerId([2; 32]));
    brain.gossip.linked(&mut brain.env, removed, true);
    assert_eq!(brain.gossip.links().count(), 1);
    brain.index_mut().departed.insert(removed, None);
    brain.gossip.linked(&mut brain.env, removed, false);
    assert_eq!(brain.gossip.links().count(), 0);
}

fn admission(peer: PeerId, nonce: Option<[u8; 16]>) -> Admission {
    Admission { peer, cluster: founder().config().cluster, invitation: None, nonce, at: 0 }
}

/// The record that `owner` writes under the key of its admission of `peer`.
fn written(owner: PeerId, seq: u64, peer: PeerId, value: Option<&Admission>) -> (Frame, Vec<Arc<Stored>>) {
    let key = RecordKey { kind: Kind::ADMISSION, id: peer.hex().into() };
    let record = Record { owner, key, seq, stamp: 0, schema: SCHEMA, value: value.map(encode) };
    Draft { owner, prev: seq - 1, records: vec![Arc::new(record)] }.seal(Signature([0; 64]))
}

/// Starts a founder that has admitted one member and holds these records of that member.
fn started(theirs: Vec<Arc<Stored>>) -> Brain {
    let first = founder();
    let (me, now, config) = (first.me(), first.now(), first.config().clone());
    let own = [admission(me, config.founding), admission(MEMBER, None)];
    let own = (1..).zip(own).flat_map(|(seq, one)| written(me, seq, one.peer, Some(&one)).1);
    let records = own.chain(theirs).collect();
    Brain::new(config, Restored { records, owners: vec![(MEMBER, 1, 0)], local: Vec::new() }, now).0
}

fn answer(after: u64, through: u64, records: Vec<Arc<Stored>>) -> Message {
    let (owner, replaces_below, more, cut) = (MEMBER, 0, false, false);
    Message::Records(Records { owner, after, through, replaces_below, records, more, cut })
}

#[test]
fn overwriting_an_admission_does_not_revoke_membership() {
    let (_, first) = written(MEMBER, 1, OTHER, Some(&admission(OTHER, None)));
    let (_, third) = written(MEMBER, 3, NEXT, Some(&admission(NEXT, None)));
    let elsewhere = Admission { cluster: ClusterId([0; 16]), ..admission(OTHER, None) };
    for value in [None, Some(admission(NEXT, None)), Some(elsewhere)] {
        let (frame, second) = written(MEMBER, 2, OTHER, value.as_ref());
        let rest = answer(1, 3, [second.clone(), third.clone()].concat());
        // Each way of delivery, with the sequence number through which the member is complete afterwards.
        let ways = [(Message::Frame(Arc::new(frame)), 1), (rest, 3), (Message::Told(second.clone()), 1)];
        for (message, complete) in ways {
            let mut brain = started(first.clone());
            brain.received(MEMBER, message, true);
            let held = brain.env.state.ledger().owner(&MEMBER).unwrap().records().cloned().collect();
            assert!(started(held).ledger().is_admitted(&OTHER), "{value:?}");
            assert_eq!(brain.env.state.complete(&MEMBER), complete, "{value:?}");
        }
        // If the overwrite is already on disk, the original admission from another peer replaces it.
        let mut brain = started(second);
        brain.received(MEMBER, answer(0, 1, first.clone()), true);
        assert!(brain.env.state.ledger().is_admitted(&OTHER), "{value:?}");
    }
}
