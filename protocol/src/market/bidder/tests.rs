//! Tests for reservations, bids and the accounting of local claims.

use super::*;
use crate::base::ids::AppId;
use crate::model::{Claim, ClaimState, NetworkMode, PortSpec, TaskSpec};
use crate::wire::StopReason;

const STEWARD: PeerId = PeerId([9; 32]);

fn solicit(auction: u64, count: u32) -> Arc<Solicit> {
    let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
    let need = Resources::of(500, 100);
    let (service, image) = ("web".into(), "host".into());
    Arc::new(Solicit { auction, app, service, count, need, image, deadline_ms: 150, ..Solicit::default() })
}

fn ask(bidder: &mut Bidder, now_ms: u64, auction: u64, count: u32) -> BidResponse {
    let images = Images { known: true, present: true, name: "host" };
    let now = Now { ms: now_ms, wall: now_ms };
    bidder.solicited(now, STEWARD, &solicit(auction, count), now_ms + 150, images, BidId([auction as u8; 16]))
}

#[test]
fn reservations_never_exceed_the_capacity() {
    let mut bidder = Bidder { capacity: Resources::of(2000, 1000), ..Default::default() };
    assert!(matches!(ask(&mut bidder, 0, 1, 3), BidResponse::Bid(Bid { count: 3, .. })));
    assert!(matches!(ask(&mut bidder, 0, 1, 3), BidResponse::Bid(Bid { count: 3, .. })), "asked again");
    assert!(matches!(ask(&mut bidder, 0, 2, 3), BidResponse::Bid(Bid { count: 1, .. })));
    assert!(matches!(ask(&mut bidder, 0, 3, 1), BidResponse::Later), "reserved is not full");
    assert_eq!(bidder.released(&BidId([1; 16])).len(), 1);
    assert!(matches!(ask(&mut bidder, 0, 3, 1), BidResponse::Bid(Bid { count: 1, .. })));
    bidder.expire(RESERVATION_MS);
    assert!(matches!(ask(&mut bidder, RESERVATION_MS, 4, 9), BidResponse::Bid(Bid { count: 4, .. })));
}

fn ask_for(bidder: &mut Bidder, auction: u64, count: u32, need: Resources) -> BidResponse {
    let solicit = Arc::new(Solicit { need, ..Solicit::clone(&solicit(auction, count)) });
    let images = Images { known: true, present: true, name: "host" };
    bidder.solicited(Now::default(), STEWARD, &solicit, 150, images, BidId([auction as u8; 16]))
}

#[test]
fn the_ports_of_claims_count_only_for_a_need_that_names_them() {
    let with_port = |port| {
        let mut need = Resources::of(1, 1);
        need.set(Resources::port(port), 1);
        need
    };
    let mut bidder = Bidder { capacity: Resources::of(1000, 1000), ..Default::default() };
    for n in 0..100 {
        bidder.restore(Claim { id: ClaimId([n; 16]), need: with_port(u16::from(n)), ..Claim::default() }, None);
    }

    let taken = bidder.taken(&Resources::default());
    assert!(taken.0.keys().all(|name| !name.starts_with(PORT_PREFIX)), "{taken:?}");
    for (port, is_free) in [(99, false), (100, true)] {
        assert_eq!(bidder.has_room(&with_port(port)), is_free);
        assert_eq!(bidder.copies_beside(&taken, &with_port(port), 9), u32::from(is_free));
        let response = ask_for(&mut bidder, u64::from(port), 1, with_port(port));
        assert_eq!(matches!(response, BidResponse::Bid(_)), is_free, "{response:?}");
    }
}

/// The second copy would fit into the surplus of the first copy's victim, but it does not wait for that victim to end.
#[test]
fn a_copy_relies_only_on_its_own_victims() {
    let mut bidder = Bidder { capacity: Resources::of(1000, 1000), ..Default::default() };
    for (id, cpu) in [(1, 400), (2, 100), (3, 300)] {
        let (id, need, priority) = (ClaimId([id; 16]), Resources::of(cpu, 1), if id == 3 { 100 } else { 0 });
        let task = TaskId { app: solicit(1, 1).app.clone(), ..TaskId::default() };
        bidder.restore(Claim { id, task, need, priority, ..Claim::default() }, None);
    }
    let wanted = Arc::new(Solicit { need: Resources::of(300, 1), priority: 20, ..Solicit::clone(&solicit(1, 2)) });
    let images = Images { known: true, present: true, name: "host" };
    let answer = bidder.solicited(Now::default(), STEWARD, &wanted, 150, images, BidId([1; 16]));
    assert!(matches!(answer, BidResponse::Bid(Bid { count: 2, .. })), "{answer:?}");
    assert!(
        matches!(ask_for(&mut bidder, 2, 1, Resources::of(100, 1)), BidResponse::Later),
        "the free capacity is reserved"
    );
}

#[test]
fn gpus_are_bound_when_they_are_reserved() {
    let mut bidder = Bidder { capacity: Resources::of(9000, 9000), ..Default::default() };
    (0..2).for_each(|gpu| bidder.capacity.set(format!("gpu_milli:{gpu}"), 1000));
    let mut share = Resources::of(1, 1);
    share.set("gpu_milli", 400);
    assert!(matches!(ask_for(&mut bidder, 1, 9, share.clone()), BidResponse::Bid(Bid { count: 4, .. })));
    let reservation = bidder.reservation(&BidId([1; 16])).unwrap().clone();
    for copy in 0..4 {
        let need = reservation.need_of(copy);
        assert!(need.has_gpus() && need.get("gpu_milli") == 0);
    }
    let mut whole = Resources::of(1, 1);
    whole.set("gpu", 1);
    assert!(matches!(ask_for(&mut bidder, 2, 1, whole.clone()), BidResponse::Later), "all are reserved in part");
    bidder.released(&BidId([1; 16]));
    assert!(matches!(ask_for(&mut bidder, 3, 9, whole.clone()), BidResponse::Bid(Bid { count: 2, .. })));
    whole.set("gpu", 3);
    let BidResponse::Decline(decline) = ask_for(&mut bidder, 4, 1, whole) else {
        panic!("three GPUs do not fit into two")
    };
    assert_eq!(decline.reason, DeclineReason::TooSmall("gpu".into()));
    let mut numbered = Resources::of(1, 1);
    numbered.set("gpu_milli:0", 10);
    assert!(
        matches!(ask_for(&mut bidder, 5, 1, numbered), BidResponse::Decline(_)),
        "a GPU cannot be requested by index"
    );
}

#[test]
fn measured_load_lowers_the_score() {
    let bid = |load_millis: u64, need: Resources| {
        let mut bidder = Bidder { capacity: Resources::of(4000, 1000), load_millis, ..Default::default() };
        let BidResponse::Bid(bid) = ask_for(&mut bidder, 1, 1, need) else { panic!("there is free capacity") };
        bid.score
    };
    for need in [Resources::of(500, 100), Resources::default()] {
        let scores = [0, 1500, 3000].map(|load| bid(load, need.clone()));
        assert!(scores.is_sorted_by(|idle, busy| idle > busy), "{scores:?}");
    }
}

#[test]
fn an_unmet_constraint_is_the_decline_reason() {
    let mut bidder = Bidder { capacity: Resources::of(9000, 9000), ..Default::default() };
    let constraints = vec!["node.labels.disk == ssd".parse().unwrap()];
    let solicit = Arc::new(Solicit { constraints, ..Solicit::clone(&solicit(1, 1)) });
    let images = Images { known: true, present: true, name: "host" };
    let ask = |bidder: &mut Bidder| bidder.solicited(Now::default(), STEWARD, &solicit, 150, images, BidId([1; 16]));
    let BidResponse::Decline(decline) = ask(&mut bidder) else { panic!("it has no such label") };
    assert_eq!(decline.reason.to_string(), "not node.labels.disk == ssd");
    bidder.labels.insert("disk".into(), "ssd".into());
    assert!(matches!(ask(&mut bidder), BidResponse::Bid(_)));
}

#[test]
fn a_waiting_solicitation_is_declined_at_its_deadline() {
    let mut bidder = Bidder { capacity: Resources::of(500, 1000), ..Default::default() };
    ask(&mut bidder, 0, 1, 1);
    assert!(matches!(ask(&mut bidder, 0, 2, 1), BidResponse::Later));
    assert_eq!(bidder.deadline(), Some(150));
    assert_eq!(bidder.expire(150).0.len(), 1);
}

#[test]
fn allocated_ports_are_distinct_and_unused() {
    let mut bidder = Bidder::default();
    let any = PortSpec { container: 80, host: None, protocol: "tcp".into(), ..PortSpec::default() };
    let fixed = PortSpec { host: Some(20_000), ..any.clone() };
    let taken = &mut BTreeSet::from([20_001]);
    let doors = bidder.doors(NetworkMode::Task, &[any.clone(), fixed, any], 0, taken).unwrap();
    assert_eq!(doors.ports.iter().map(|port| port.host).collect::<Vec<_>>(), [20_002, 20_000, 20_003]);
}

#[test]
fn a_task_deadline_is_computed_once() {
    let mut bidder = Bidder::default();
    let id = ClaimId([1; 16]);
    let spec = TaskSpec { deadline_ms: Some(60_000), ..TaskSpec::default() };
    bidder.restore(Claim { id, ..Claim::default() }, Some(spec));
    let mine = bidder.claims.get_mut(&id).unwrap();
    mine.runs(Now { ms: 5_000, wall: 1_010_000 }, 1_000_000);
    assert_eq!(mine.due_ms, Some(55_000), "it has run for ten seconds");
    mine.runs(Now { ms: 6_000, wall: 9_000_000 }, 1_000_000);
    assert_eq!(mine.due_ms, Some(55_000), "the clock was set forward");
}

#[test]
fn the_stop_reason_survives_a_restart() {
    let whys = [
        (StopReason::Duplicate, ClaimState::Superseded),
        (StopReason::Preempted, ClaimState::Preempted),
        (StopReason::Outdated, ClaimState::Stopped),
    ];
    for (why, becomes) in whys {
        let mut bidder = Bidder::default();
        let (id, reason) = (ClaimId([1; 16]), Some(why.words().to_string()));
        bidder.restore(Claim { id, reason, state: ClaimState::Stopping, ..Claim::default() }, None);
        assert_eq!(bidder.claims[&id].stopped(), becomes, "{why:?}");
    }
}

#[test]
fn a_victim_with_several_successors_is_counted_once() {
    let mut bidder = Bidder { capacity: Resources::of(8_000, 8_000), ..Default::default() };
    let need = Resources::of(2_000, 2_000);
    let old = ClaimId([9; 16]);
    bidder.restore(Claim { id: old, need: need.clone(), ..Claim::default() }, None);
    for id in 1..=3 {
        let (id, takes_over) = (ClaimId([id; 16]), [old].into());
        bidder.restore(Claim { id, need: need.clone(), takes_over, ..Claim::default() }, None);
    }
    bidder.recount_inherited();
    assert!(!bidder.has_room(&Resources::of(2_001, 1)) && bidder.has_room(&Resources::of(2_000, 1)));
    bidder.claims.get_mut(&old).unwrap().claim.state = ClaimState::Exited;
    assert_eq!(bidder.ended(&old).len(), 3, "all may start");
    assert!(!bidder.has_room(&Resources::of(2_001, 1)) && bidder.has_room(&Resources::of(2_000, 1)));
}

#[test]
fn selected_gpus_are_shared_and_exclude_whole_reservations() {
    use crate::model::gpus::GpuSelection;

    let mut bidder = Bidder { capacity: Resources::of(9000, 9000), ..Default::default() };
    let bid = |bidder: &mut Bidder, auction: u64, ids: &str| {
        let mut wanted = Solicit::clone(&solicit(auction, 1));
        wanted.gpus = GpuSelection::of(ids.split(',')).ok();
        wanted.need.set("gpu_milli", 100);
        let bound = Arc::new(bidder.bind_selected_gpus(&wanted)?.unwrap());
        let (images, id) = (Images { known: true, present: true, name: "host" }, BidId([auction as u8; 16]));
        let BidResponse::Bid(bid) = bidder.solicited(Now::default(), STEWARD, &bound, 150, images, id) else {
            panic!("no bid for {ids}")
        };
        let need = bidder.reservation(&id).unwrap().need_of(0);
        Ok::<_, DeclineReason>(([need.get("gpu_milli:0"), need.get("gpu_milli:1")], bid.score))
    };
    assert_eq!(bid(&mut bidder, 1, "all"), Err(DeclineReason::TooSmall("gpu_milli".into())));
    (0..2).for_each(|gpu| bidder.capacity.set(format!("gpu_milli:{gpu}"), 1000));
    bidder.labels.insert("gpu_uuid.1".into(), "GPU-b".into());
    assert_eq!(bid(&mut bidder, 2, "2"), Err(DeclineReason::Constraint("device_ids: 2".into())));
    let (first, second) = (bid(&mut bidder, 3, "GPU-b").unwrap(), bid(&mut bidder, 4, "all").unwrap());
    assert_eq!((first.0, second.0), ([0, 100], [100, 100]));
    assert!(second.1 < first.1, "a machine with idle GPUs wins");
    let mut whole = Resources::of(1, 1);
    whole.set("gpu", 1);
    assert!(!matches!(ask_for(&mut bidder, 5, 1, whole), BidResponse::Bid(_)));
}
