//! Messages between peers and between lock replicas, and the records inside them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use rialto_locks::wire::{Body, Envelope, Request};
use rialto_protocol::wire::failover::FailoverMessage;
use rialto_protocol::wire::runs::RunMessage;
use rialto_protocol::wire::traffic::TrafficMessage;
use rialto_protocol::wire::{self, Incoming, Message, PeerIncoming, PeerMessage};
use rialto_sim::test_cluster::{TestCluster, service};

/// The number of seeds for each kind of message.
const SEEDS_PER_KIND: usize = 6;

pub fn check(bytes: &[u8]) -> bool {
    if let Ok(envelope) = Envelope::decode(bytes) {
        assert_eq!(Envelope::decode(&envelope.encode()).ok(), Some(envelope));
        return true;
    }
    let Ok(PeerIncoming::Message(message)) = PeerMessage::receive(bytes) else { return false };
    assert_eq!(PeerMessage::receive(&wire::encode(&message)).ok(), Some(PeerIncoming::Message(message.clone())));
    let PeerMessage::Message(message) = message else { return true };
    let records = match &message {
        Message::Frame(frame) if frame.is_sound() => {
            assert!(frame.stored().iter().all(|record| record.signed() == frame.signed()), "a proof is wrong");
            assert_eq!(wire::receive(&wire::encode_packed(frame)).ok(), Some(Incoming::Message(message.clone())));
            frame.stored()
        }
        Message::Records(response) => &response.records[..],
        Message::Keep { records, .. } | Message::Told(records) => &records[..],
        _ => &[],
    };
    for record in records {
        std::hint::black_box((record.signed(), record.reading()));
    }
    true
}

/// Records the messages of a simulated cluster that deploys an app and loses a machine.
pub fn seeds() -> Vec<Vec<u8>> {
    static SENT: Mutex<BTreeMap<&str, Vec<Vec<u8>>>> = Mutex::new(BTreeMap::new());
    let sent = || SENT.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = TestCluster::new(1, 3);
    cluster.world.network.loses = Some(|message| {
        let mut sent = SENT.lock().unwrap_or_else(PoisonError::into_inner);
        let of_kind = sent.entry(message.kind()).or_default();
        if of_kind.len() < SEEDS_PER_KIND {
            of_kind.push(match message {
                Message::Frame(frame) if of_kind.len().is_multiple_of(2) => wire::encode_packed(frame),
                _ => wire::encode(message),
            });
        }
        false
    });
    cluster.deploy("shop", vec![("web", service(3, 100))]);
    cluster.run(2_000);
    cluster.world.crash(2, false);
    cluster.scale("shop", 1);
    cluster.run(5_000);
    cluster.world.start(2);
    cluster.run(5_000);
    let bodies = [Body::Raft(vec![8, 1]), Body::Ask { id: 1, ask: Request::Renew(7) }, Body::Gone { index: 3 }];
    let envelopes = bodies.map(|body| Envelope { epoch: 1, body }.encode());
    let newer: [PeerMessage; 6] = [
        RunMessage::HoldRun { run: Default::default(), round: Some(1), is_old: false }.into(),
        RunMessage::HoldClaims { claims: vec![Default::default()] }.into(),
        RunMessage::FindClaims { token: 1, app: Default::default(), part: Some("main.1".into()), limit: 9 }.into(),
        RunMessage::FindRuns { token: 1, namespace: Some("default".into()), name: None }.into(),
        TrafficMessage::Traffic(vec![Default::default()]).into(),
        FailoverMessage::Prefetch(Default::default()).into(),
    ];
    let newer = newer.iter().map(wire::encode);
    std::mem::take(&mut *sent()).into_values().flatten().chain(envelopes).chain(newer).collect()
}
