//! Tests of the transfer that rebuilds a ledger. The simulator's stories cover the repaired brain.

use super::*;
use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::brain::test_support::founder;
use crate::brain::{Config, Restored};
use crate::ledger::Ledger;
use crate::ledger::index::{Admission, Departure};
use crate::ledger::record::{Draft, Record, RecordKey, SCHEMA, Signature};
use crate::ledger::replica::EXCHANGE_BYTES_MAX;
use crate::wire::Message;

const OTHERS: [PeerId; 2] = [PeerId([2; 32]), PeerId([3; 32])];

fn record(owner: PeerId, seq: u64, kind: Kind, id: &str, value: Vec<u8>) -> Arc<Stored> {
    let key = RecordKey { kind, id: id.into() };
    let record = Record { owner, key, seq, stamp: 0, schema: SCHEMA, value: Some(value) };
    Draft { owner, prev: seq - 1, records: vec![Arc::new(record)] }.seal(Signature([1; 64])).1.remove(0)
}

/// A ledger in which the founder has admitted the others and has then written large records with these numbers.
fn ledger(config: &Config, numbers: impl IntoIterator<Item = u64>, floor: u64) -> Ledger {
    let mut ledger = Ledger::default();
    for (seq, peer) in (1..).zip(OTHERS) {
        let admission = Admission { peer, cluster: config.cluster, invitation: None, nonce: None, at: 0 };
        ledger.restore(record(config.me, seq, Kind::ADMISSION, &peer.hex(), encode(&admission)));
        ledger.restore(record(peer, 1, Kind::EVENT, "theirs", vec![1]));
        ledger.restore_owner(peer, 1, 0);
    }
    for seq in numbers {
        ledger.restore(record(config.me, seq, Kind::EVENT, &seq.to_string(), vec![0; 100_000]));
    }
    ledger.restore_owner(config.me, ledger.mark(&config.me).seq, floor);
    ledger
}

/// Runs a repair that initially knows only the first of the others. `sources` are the ledgers of those that respond.
/// Every seventh response is lost. Returns the outcome and its time in ms.
fn repair(config: &Config, sources: &[Ledger]) -> (Result<Restored, RepairError>, u64) {
    let at = |ms| Now { ms, wall: 1_750_000_000_000 + ms };
    let mut repair = LedgerRepair::new(config, vec![(OTHERS[0], Vec::new())], at(0));
    let mut sent = 0;
    for now in (0..60_000).step_by(10).map(at) {
        for (to, request) in repair.poll(now) {
            let Some((_, ledger)) = OTHERS.iter().zip(sources).find(|(peer, _)| **peer == to) else { continue };
            let responses = match request {
                Message::Pull { after, on } => {
                    let parts = ledger.answer(&after[0].0, after[0].1, on, &mut { EXCHANGE_BYTES_MAX });
                    parts.into_iter().map(Message::Records).collect()
                }
                _ => vec![Message::Digest { of: 1, ranges: vec![0], owners: ledger.digest(&[0], 1) }],
            };
            for response in responses {
                sent += 1;
                if sent % 7 != 0 {
                    repair.receive(now, to, &response);
                }
            }
        }
        if let Some(outcome) = repair.outcome(now) {
            return (outcome, now.ms);
        }
    }
    panic!("the repair did not end")
}

fn own_numbers(config: &Config, restored: &Restored) -> Vec<u64> {
    let own = restored.records.iter().filter(|one| one.record.owner == config.me && one.record.key.kind == Kind::EVENT);
    let mut numbers: Vec<u64> = own.map(|one| one.record.seq).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn a_long_transfer_completes_and_an_outdated_source_restores_no_deleted_record() {
    let config = founder().config().clone();
    let (outdated, current) = (ledger(&config, 3..30, 0), ledger(&config, 20..70, 19));
    for sources in [[outdated.clone(), current.clone()], [current, outdated]] {
        let restored = repair(&config, &sources).0.unwrap();
        assert_eq!(own_numbers(&config, &restored), (20..70).collect::<Vec<_>>());
        let (_, last, floor) = restored.owners.iter().find(|(owner, ..)| *owner == config.me).unwrap();
        assert!(*last > 1 << 40 && *floor == 19, "{last} {floor}");
        assert!(OTHERS.iter().all(|peer| restored.owners.contains(&(*peer, 1, 0))));
    }
}

#[test]
fn a_repair_waits_briefly_for_a_silent_peer_and_fails_without_any() {
    let config = founder().config().clone();
    let (outcome, took_ms) = repair(&config, &[ledger(&config, [3], 0)]);
    assert!(outcome.is_ok() && (2_000..3_000).contains(&took_ms), "{took_ms}");
    let (outcome, took_ms) = repair(&config, &[]);
    assert_eq!((outcome.unwrap_err(), took_ms), (RepairError::Unreachable, 30_000));
    let now = Now { ms: 0, wall: 0 };
    assert!(matches!(LedgerRepair::new(&config, Vec::new(), now).outcome(now), Some(Err(RepairError::Alone))));
}

#[test]
fn a_removed_peer_is_not_repaired() {
    let (config, now) = (founder().config().clone(), Now { ms: 0, wall: 0 });
    let mut repair = LedgerRepair::new(&config, vec![(OTHERS[0], Vec::new())], now);
    let removal = record(OTHERS[0], 2, Kind::DEPARTURE, "", encode(&Departure { peer: config.me, last: None }));
    repair.receive(now, OTHERS[0], &Message::Told(vec![removal.clone()]));
    assert!(repair.outcome(now).is_none(), "the record's owner is not known to be a member");
    let mut proof: Vec<_> = ledger(&config, [], 0).owner(&config.me).unwrap().records().cloned().collect();
    proof.push(removal);
    repair.receive(now, OTHERS[0], &Message::Told(proof));
    assert!(matches!(repair.outcome(now), Some(Err(RepairError::Removed))));
}
