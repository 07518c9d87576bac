//! Tests the scaling properties of gossip, on peers that start from a generated ledger.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::ledger::budget::{BURST_BYTES, RATE_BYTES};
use rialto_protocol::ledger::record::{
    Draft, Entry, FRAME_RECORDS_MAX, Frame, Hash, Kind, Record, RecordKey, SCHEMA, Signature,
};
use rialto_protocol::model::{AppSpec, Restart, ServiceSpec};
use rialto_protocol::wire::{Message, PeerMessage};
use rialto_protocol::{Brain, Input, Now, Output};
use rialto_sim::size::initial_state::service;
use rialto_sim::size::large_cluster::WALL_MS;
use rialto_sim::size::{Driver, InitialState, LargeCluster, Tally};

fn cluster(peers: usize) -> LargeCluster {
    LargeCluster::new(1, &InitialState::new(1, peers, peers * 5, WALL_MS), |_| {})
}

/// Builds a frame with a single record of `owner`.
fn frame(owner: PeerId, seq: u64, bytes: usize) -> Arc<Frame> {
    let key = RecordKey { kind: Kind::EVENT, id: format!("{seq}").into() };
    let record = Record { owner, key, seq, stamp: 0, schema: SCHEMA, value: Some(vec![seq as u8; bytes]) };
    let draft = Draft { owner, prev: seq - 1, records: vec![Arc::new(record)] };
    Arc::new(draft.seal(Signature([0; 64])).0)
}

/// Builds a frame with hashes of separately sent records that never arrive.
fn hashes(owner: PeerId, seq: u64) -> Arc<Frame> {
    let mut hashes = Frame::clone(&frame(owner, seq, 0));
    hashes.entries = vec![Entry::Apart(Hash([7; 32])); FRAME_RECORDS_MAX];
    Arc::new(hashes)
}

#[test]
fn records_reach_all_peers_quickly_and_eager_links_approach_a_tree() {
    let mut cluster = cluster(60);
    cluster.run_for(3_000);
    let all = cluster.links().0;
    for nth in 0..400 {
        let (took, late) = cluster.spread_one(nth % 60, 2_000);
        assert!(late == 0 && took.iter().all(|us| *us < 1_000_000), "record {nth}: {took:?}, {late} never");
        cluster.run_for(20);
    }
    assert!(cluster.eager() < 4.0 && cluster.eager() < all / 2.0, "{} of {all} links are eager", cluster.eager());
    cluster.tally = Tally::default();
    for nth in 0..40 {
        cluster.spread_one(nth, 2_000);
    }
    let (news, again) = (cluster.tally.news, cluster.tally.duplicates);
    assert!(again < 2 * news, "{again} frames were duplicates, {news} were new");
    assert_eq!(cluster.differing(), 0);
}

/// Peers must not record facts that each can derive itself. Otherwise one change would cause a record per peer, each
/// sent to all peers.
#[test]
fn the_records_per_change_do_not_grow_with_the_cluster() {
    let records = |peers: usize| {
        let mut cluster = cluster(peers);
        cluster.run_for(3_000);
        let before = cluster.brain(0).held().0;
        let spec = AppSpec { services: [("web".to_string(), service(2))].into(), single_run: false };
        cluster.ask(3, Request::Deploy { change: ChangeId([7; 16]), author: "ops".into(), app: "shop".into(), spec });
        cluster.run_for(5_000);
        cluster.brain(0).held().0 - before
    };
    let (few, many) = (records(10), records(40));
    assert!((3..12).contains(&few) && many < 12, "{few} records among 10 peers, {many} among 40");
}

/// In a cluster of 600, each peer sends a clock report every twelve seconds, but a new peer sends its first at once.
/// All first reports together exceed the usual limit and must still reach every peer.
#[test]
fn the_first_clock_reports_of_many_peers_are_not_delayed() {
    let mut cluster = cluster(600);
    cluster.run_for(3_500);
    assert!(cluster.tally.vitals_news >= 600 * 599, "{} new clock reports", cluster.tally.vitals_news);
}

/// Two peers with equal ledgers exchange only a few hashes and the versions of their newest clock reports.
#[test]
fn anti_entropy_between_equal_ledgers_of_a_thousand_owners_is_small() {
    let mut cluster = LargeCluster::new(1, &InitialState::new(1, 1_000, 1_000, WALL_MS), |_| {});
    cluster.run_for(10_000);
    cluster.tally = Tally::default();
    cluster.run_for(5_000);
    assert_eq!(cluster.differing(), 0);
    let (exchanges, sent_packets) = (cluster.tally.traffic["compare"].messages, cluster.tally.apart);
    assert!(exchanges > 300, "each peer compares every ten seconds: {exchanges}");
    assert!(sent_packets.bytes / exchanges <= 16 << 10, "{exchanges} exchanges took {sent_packets:?}");
}

/// Deploys ten apps of ten tasks per second, for `seconds`.
fn load(cluster: &mut LargeCluster, seconds: u8) {
    for nth in 0..seconds * 10 {
        let spec = AppSpec { services: [("web".to_string(), service(10))].into(), single_run: false };
        let (change, app) = (ChangeId([nth; 16]), format!("load{nth}"));
        cluster.ask(usize::from(nth) % cluster.len(), Request::Deploy { change, author: "ops".into(), app, spec });
        cluster.run_for(100);
    }
}

/// A hundred peers is the worst case: fewer have few others to solicit, and with more each is solicited rarely.
#[test]
fn a_peer_has_about_twenty_connections_and_sends_under_a_megabit_under_load() {
    let mut cluster = cluster(100);
    cluster.run_for(3_000);
    cluster.take_sent_bytes();
    load(&mut cluster, 15);
    assert!(cluster.connections().0 <= 21, "{:?}", cluster.connections());
    let bits_per_second = cluster.take_sent_bytes().iter().sum::<u64>() * 8 / 100 / 15;
    assert!(bits_per_second <= 1_000_000, "a peer sends {bits_per_second} b/s");
}

#[test]
fn a_frame_is_forwarded_by_peers_that_already_hold_its_records() {
    let mut cluster = cluster(20);
    cluster.run_for(3_000);
    load(&mut cluster, 2);
    cluster.run_for(5_000);
    let owner = cluster.id(0);
    let frame = frame(owner, cluster.brain(1).complete(&owner) + 1, 10);
    for peer in 1..19 {
        cluster.inject(0, peer, Message::Told(frame.stored().to_vec()));
    }
    cluster.run_for(5);
    assert!(cluster.brain(19).complete(&owner) < frame.last());
    cluster.inject(0, 1, Message::Frame(frame.clone()));
    cluster.run_for(10);
    assert_eq!(cluster.brain(19).complete(&owner), frame.last(), "the frame arrives without a request");
}

#[test]
fn the_result_is_independent_of_the_number_of_cores() {
    let story = || {
        let mut cluster = LargeCluster::in_blocks(7, 1, &InitialState::new(1, 30, 150, WALL_MS), |_| {});
        cluster.run_for(3_000);
        load(&mut cluster, 2);
        cluster.run_for(5_000);
        assert_eq!((cluster.differing(), cluster.unsettled()), (0, (0, 0)));
        (cluster.brain(0).sums(), cluster.tally.total().bytes, cluster.tally.cost().events)
    };
    let on = |cores| rayon_core::ThreadPoolBuilder::new().num_threads(cores).build().unwrap().install(story);
    assert_eq!(on(1), on(3));
}

#[test]
fn a_healed_partition_converges_to_one_ledger_and_the_desired_tasks() {
    let mut cluster = cluster(20);
    cluster.run_for(3_000);
    assert_eq!(cluster.unsettled(), (0, 0));
    cluster.split(8);
    cluster.run_for(120_000);
    assert!(cluster.differing() > 0 && cluster.unsettled().1 > 0, "both sides kept working");
    cluster.heal();
    cluster.run_for(30_000);
    assert_eq!((cluster.differing(), cluster.unsettled()), (0, (0, 0)));
}

#[test]
fn a_flooding_owner_is_rate_limited_and_other_records_still_spread() {
    for has_records in [true, false] {
        let mut cluster = cluster(12);
        cluster.run_for(3_000);
        let (mad, size) = (cluster.id(0), 15 << 10);
        let first = cluster.brain(1).complete(&mad) + 1;
        let (began, mut seq) = (cluster.now_ms(), first);
        for nth in 1..=4_000 {
            let flood = if has_records { frame(mad, seq, size) } else { hashes(mad, seq) };
            seq = flood.last() + 1;
            cluster.inject(0, 1, Message::Frame(flood));
            if nth % 200 == 0 {
                cluster.run_for(100);
            }
        }
        // The record reaches all peers except the flooder, if that has retired.
        let (took, late) = cluster.spread_one(5, 2_000);
        let is_known = late == usize::from(has_records) && took.iter().all(|us| *us < 1_000_000);
        assert!(is_known, "{took:?}, {late} never");
        let seconds = (cluster.now_ms() - began) / 1000 + 1;
        for peer in 1..12 {
            let taken = (cluster.brain(peer).complete(&mad) + 1 - first) * size as u64;
            assert!(taken > BURST_BYTES / 2 || !has_records, "an honest burst passes: {taken}");
            assert!(taken <= BURST_BYTES + seconds * RATE_BYTES, "m{peer} took {taken} bytes");
        }
        let reported = cluster.brain(1).view(cluster.now()).status().warnings;
        assert!(reported.iter().any(|warning| warning.starts_with("m0 exceeds its write budget")), "{reported:?}");
        assert!(cluster.tally.reports["over_budget"] > 1_000);
        assert_eq!(
            cluster.retired.contains(&0),
            has_records,
            "a peer retires when it receives records of its own that it never wrote"
        );
    }
}

/// A faulty member skips a sequence number and keeps writing. No peer can fill the gap. If all requested it like any
/// other gap, each would get all later records several times per second.
#[test]
fn a_permanent_gap_costs_little() {
    let mut cluster = cluster(12);
    cluster.run_for(3_000);
    let (mad, writes) = (cluster.id(0), 600);
    let first = cluster.brain(1).complete(&mad) + 2;
    cluster.tally = Tally::default();
    for seq in first..first + writes {
        cluster.inject(0, 1 + seq as usize % 11, Message::Frame(frame(mad, seq, 100)));
        cluster.run_for(20);
    }
    let held = |peer: usize| cluster.brain(peer).complete(&mad);
    assert!((1..12).all(|peer| held(peer) == first - 2), "the gap is still there");
    let (pushed, asked) = (cluster.tally.traffic["frame"].bytes, cluster.tally.traffic["records"].bytes);
    println!("{pushed} bytes of frames, {asked} of responses");
    assert!(asked < 3 * pushed, "{asked} bytes of responses for {pushed} of frames");
}

#[test]
fn a_peer_restored_from_a_snapshot_retires_when_it_sees_its_later_records() {
    let mut cluster = cluster(6);
    cluster.run_for(3_000);
    let own = cluster.id(2);
    let next = cluster.brain(3).complete(&own) + 1;
    // A later run of m2 wrote this record, and only m3 has it so far.
    cluster.inject(4, 3, Message::Frame(frame(own, next, 10)));
    cluster.run_for(5_000);
    assert!(cluster.retired.contains(&2) && cluster.retired.len() == 1);
}

/// Collects the machines that its peer asks for bids.
#[derive(Clone, Debug, Default)]
struct Solicited(Arc<Mutex<BTreeSet<PeerId>>>);

impl Driver for Solicited {
    fn step(&mut self, brain: &mut Brain, now: Now, input: Input) -> Vec<Output> {
        let outputs = brain.step(now, input);
        for output in &outputs {
            if let Output::Peer { to, message: PeerMessage::Message(Message::Solicit(_)) } = output {
                self.0.lock().unwrap().insert(*to);
            }
        }
        outputs
    }
}

/// The ledger does not show these runs, so it cannot tell a steward which machines the others have filled.
#[test]
fn the_auctions_of_confined_runs_spread_over_all_machines() {
    let (initial, solicited) = (InitialState::new(1, 80, 0, WALL_MS), Solicited::default());
    let mut cluster = LargeCluster::with_drivers(1, &initial, |_| Box::new(solicited.clone()));
    cluster.tell(0, 0, Input::ConfineRuns(None));
    cluster.run_for(8_000);
    for nth in 0..60 {
        let run = ServiceSpec { restart: Restart::No, ports: Vec::new(), ..service(1) };
        let spec = AppSpec { services: [("run".to_string(), run)].into(), single_run: true };
        let (change, app) = (ChangeId([nth; 16]), format!("run{nth}"));
        cluster.ask(0, Request::Deploy { change, author: "ops".into(), app, spec });
    }
    cluster.run_for(1_000);
    let machines = solicited.0.lock().unwrap().len();
    assert!(machines >= 70, "{machines} of 80 machines were asked");
}
