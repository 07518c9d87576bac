//! Tests the packed encoding of frames: it restores every frame exactly, rejects damaged input, and never changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::base::ids::{ClaimId, PeerId, hex};
use rialto_protocol::ledger::record::{Draft, FRAME_BYTES_MAX, Frame, Kind, Record, RecordKey, SCHEMA, Signature};
use rialto_protocol::model::Claim;
use rialto_protocol::wire::{Incoming, Message, encode_packed, receive};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::{SimRng, World};
use serde::de::IgnoredAny;

const OWNER: PeerId = PeerId([1; 32]);
const STAMP: u64 = 1_750_000_000_000;

fn frame(records: Vec<Record>) -> Arc<Frame> {
    let records = records.into_iter().zip(8..).map(|(record, seq)| Arc::new(Record { seq, ..record })).collect();
    Arc::new(Draft { owner: OWNER, prev: 7, records }.seal(Signature([2; 64])).0)
}

fn record(id: &str, value: Option<Vec<u8>>) -> Record {
    let key = RecordKey { kind: Kind::CLAIM, id: id.into() };
    Record { owner: OWNER, key, seq: 0, stamp: STAMP, schema: SCHEMA, value }
}

/// A claim with a key, times and a digest, each of which has its own code.
fn claim() -> Record {
    let (id, image_digest) = (ClaimId([0xab; 16]), Some(format!("sha256:{}", hex(&[0xcd; 32]))));
    let claim = Claim { id, image_digest, accepted_at: STAMP - 70, started_at: Some(STAMP + 1), ..Claim::default() };
    record(&id.hex(), Some(encode(&claim)))
}

fn received(bytes: &[u8]) -> Option<Arc<Frame>> {
    match receive(bytes) {
        Ok(Incoming::Message(Message::Frame(frame))) => Some(frame),
        _ => None,
    }
}

/// Writes the message for a claim with the key `ab`, the stamp 1 and this packed value.
fn message(value: &[u8]) -> Vec<u8> {
    let length = [value.len() as u8 | 0x80, (value.len() >> 7) as u8];
    let frame = [&OWNER.0[..], &[2; 64], &[7, 1], &[7, Kind::CLAIM.0, 1, 2, 1, 0xab], &length, value].concat();
    [&b"\xa1\x61f\x59"[..], &(frame.len() as u16).to_be_bytes(), &frame].concat()
}

#[test]
fn the_frames_of_a_cluster_are_restored_from_half_their_size() {
    static PLAIN: AtomicUsize = AtomicUsize::new(0);
    static PACKED: AtomicUsize = AtomicUsize::new(0);
    let mut cluster = TestCluster::new(1, 3);
    cluster.world.network.loses = Some(|message| {
        if let Message::Frame(frame) = message {
            let packed = encode_packed(frame);
            assert_eq!(received(&packed).as_ref(), Some(frame));
            PLAIN.fetch_add(encode(message).len(), Relaxed);
            PACKED.fetch_add(packed.len(), Relaxed);
        }
        false
    });
    cluster.deploy("shop", vec![("web", service(9, 100))]);
    cluster.run(3_000);
    cluster.scale("shop", 1);
    cluster.run(15_000);
    let (plain, packed) = (PLAIN.load(Relaxed), PACKED.load(Relaxed));
    assert!(2 * packed < plain, "{packed} bytes instead of {plain}");
}

/// A peer forwards what a faulty owner has signed. If it changed a byte, the next peer would blame it for the signature.
#[test]
fn any_record_is_restored_exactly() {
    let mut rng = SimRng::new(1, "records");
    for _ in 0..5_000 {
        let mut changed = claim();
        let value = changed.value.as_mut().unwrap();
        for _ in 0..rng.below(4) {
            let at = rng.below(value.len() as u64) as usize;
            value[at] = rng.number() as u8;
        }
        if rng.chance(0.2) {
            value.truncate(rng.below(value.len() as u64) as usize);
        }
        let id = *rng.pick(&["", "a", "ab", "AB", "é", "shop/7"]).unwrap();
        let stamp = *rng.pick(&[0, STAMP, 1 << 63, u64::MAX]).unwrap();
        let value = *rng.pick(&[None, Some(0), Some(8), Some(16)]).unwrap();
        let value = value.map(|length| rng.bytes::<16>()[..length].to_vec());
        let frame = frame(vec![changed, Record { stamp, schema: rng.number() as u16, ..record(id, value) }]);
        assert_eq!(received(&encode_packed(&frame)), Some(frame));
    }
}

#[test]
fn unusual_frames_are_restored_exactly() {
    let large = |bytes| record("a", Some(vec![0; bytes]));
    let (apart, oversized) = (frame(vec![large(FRAME_BYTES_MAX)]), frame(vec![large(FRAME_BYTES_MAX / 2); 3]));
    assert_eq!(apart.apart(), 1);
    let mut misnumbered = Frame::clone(&frame(vec![claim()]));
    misnumbered.prev = u64::MAX;
    for frame in [apart, oversized, Arc::new(misnumbered)] {
        assert_eq!(received(&encode_packed(&frame)), Some(frame));
    }
}

#[test]
fn damaged_messages_are_rejected_or_yield_a_bounded_frame() {
    let whole = encode_packed(&frame(vec![claim(), record("a", None), claim()]));
    assert!((0..whole.len()).all(|length| receive(&whole[..length]).is_err()));
    assert!(receive(&[&whole[..], &[0]].concat()).is_err());
    for at in 0..whole.len() {
        for byte in [0, 1, 0x1b, 0x5b, 0x7f, 0x80, 0xc0, 0xc1, 0xc2, 0xc4, 0xff] {
            let mut damaged = whole.clone();
            damaged[at] = byte;
            assert!(received(&damaged).is_none_or(|frame| frame.size() <= FRAME_BYTES_MAX));
        }
    }
    // The code 0xc4 stands for 34 bytes.
    assert!(receive(&message(&[0xc4; 400])).is_ok());
    assert!(receive(&message(&[0xc4; 600])).is_err());
}

/// Peers of every later version must expand each code to the same bytes.
#[test]
fn the_codes_keep_their_meaning() {
    let expanded = |packed: &[u8]| received(&message(packed)).unwrap().stored()[0].record.clone();
    let expected = [&b"\x50\xab\x1b\0\0\0\0\0\0\0\x04\x78\x47sha256:"[..], hex(&[0xcd; 32]).as_bytes()].concat();
    let codes = [&[0xc0, 0xc1, 6, 0xc2][..], &[0xcd; 32]].concat();
    assert_eq!(*expanded(&codes), Record { seq: 8, stamp: 1, ..record("ab", Some(expected)) });
    let phrases: Vec<u8> = (0xc3..=0xf3).flat_map(|code| [code, 0]).collect();
    let hash = blake3::hash(expanded(&phrases).value.as_ref().unwrap());
    assert_eq!(hex(&hash.as_bytes()[..8]), "de8e15fba6326f31");
}

#[test]
fn a_peer_of_protocol_2_gets_packed_frames_only_after_its_upgrade() {
    let mut world = World::new(1, 3);
    world.earlier.insert(2);
    world.gather();
    world.run_until(world.now_ms() + 5_000);
    let reads = |world: &World, at: usize| {
        world.machines[0].brain.as_ref().unwrap().reads_packed_frames(&world.machines[at].id)
    };
    assert!(reads(&world, 1) && !reads(&world, 2));
    world.crash(2, false);
    world.start(2);
    world.run_until(world.now_ms() + 10_000);
    assert!(reads(&world, 2));
    // If such a peer does get one, it sees a well-formed message of an unknown kind and keeps its stream open.
    let envelope: BTreeMap<String, IgnoredAny> = decode(&encode_packed(&frame(vec![claim()]))).unwrap();
    assert!(envelope.len() == 1 && envelope.keys().all(|kind| !Message::KINDS.contains(&kind.as_str())));
}
