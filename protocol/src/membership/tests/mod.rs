//! Tests that membership meets its timing and safety targets.

mod world;

use super::*;
use world::World;

/// One detection round: the silence plus the time to refute. `SLACK_MS` covers network delay and clock steps.
const ROUND_MS: u64 = 5000;
const SLACK_MS: u64 = 700;

fn settled(count: usize, seed: u64) -> World {
    let mut world = World::new(count, seed, Tuning::default());
    world.run(8000);
    assert!(world.all_alive(), "{count} peers, seed {seed}");
    world
}

/// Kills all but the survivors at once, and asserts that these agree within `rounds` rounds.
fn found_within(rounds: u64, count: usize, survivors: usize, seed: u64) {
    let mut world = settled(count, seed);
    let mut order: Vec<usize> = (0..count).collect();
    order.sort_by_key(|n| crate::base::ids::rendezvous(seed, *n as u64));
    for n in &order[survivors..] {
        world.kill(*n);
    }
    world.run_until(rounds * ROUND_MS + SLACK_MS, World::agreed);
}

#[test]
fn mass_failures_are_detected_in_a_few_rounds() {
    for seed in 1..=20 {
        found_within(1, 3, 2, seed);
        found_within(1, 3, 1, seed);
        found_within(2, 10, 3, seed);
        found_within(2, 10, 1, seed);
    }
}

#[test]
fn ninety_failures_of_a_hundred_are_detected_in_four_rounds() {
    for seed in 1..=rialto_test_support::quick_or_full(1, 3) {
        found_within(4, 100, 10, seed);
    }
}

#[test]
fn no_live_peer_goes_down_when_a_third_of_the_links_are_cut() {
    for (count, seeds) in rialto_test_support::quick_or_full(vec![(10, 3), (30, 1)], vec![(10, 10), (30, 4), (60, 1)]) {
        for seed in 1..=seeds {
            let mut world = settled(count, seed);
            for one in 0..count {
                for other in one + 1..count {
                    if world.random_below(100) < 30 {
                        world.cut(one, other);
                    }
                }
            }
            world.run(90_000);
            for n in world.running() {
                let node = world.nodes[n].as_ref().unwrap();
                assert_eq!(node.downs, [], "{count} peers, seed {seed}, as {n} saw it");
            }
            let suspicions: usize = world.running().iter().map(|n| world.nodes[*n].as_ref().unwrap().suspicions).sum();
            assert!(
                suspicions <= count * 5 * 5,
                "link back-off keeps false suspicions rare: {suspicions} for {count} peers"
            );
        }
    }
}

#[test]
fn a_paused_peer_goes_down_and_suspects_no_peer_when_it_resumes() {
    for seed in 1..=10 {
        let mut world = settled(10, seed);
        world.pause(3, 20_000);
        world.run(19_000);
        assert_eq!(world.state(0, 3), State::Down);
        world.run_until(10_000, World::all_alive);
        world.run(20_000);
        assert!(world.all_alive());
        let woken = world.nodes[3].as_ref().unwrap();
        assert_eq!((woken.suspicions, &woken.downs), (0, &Vec::new()));
    }
}

#[test]
fn a_minority_holds_then_replaces_and_recovers_after_the_partition() {
    for seed in 1..=10 {
        let mut world = settled(10, seed);
        let few = [(seed % 10) as usize, ((seed + 3) % 10) as usize, ((seed + 7) % 10) as usize];
        world.split(&few);
        let by = few[0];
        let of = (0..10).find(|n| !few.contains(n)).unwrap();
        world.run_until(2 * ROUND_MS + SLACK_MS, |world| {
            (0..10).all(|n| {
                (0..10).all(|of| (world.state(n, of) == State::Down) == (few.contains(&n) != few.contains(&of)))
            })
        });
        world.run(2000);
        assert!(matches!(world.loss(by, of), Loss::Held { until_ms: Some(_) }));
        let held = world.brain(by).held(world.time()).expect("the minority holds back replacements");
        assert_eq!((held.sees, held.of), (3, 10));
        assert_eq!(world.brain(of).held(world.time()), None);
        // Three of ten is a mass failure, so the majority waits for the quiet period and then staggers replacements.
        assert!(matches!(world.loss(of, by), Loss::Waits { .. }));
        world.run_until(25_000, |world| few.iter().all(|lost| world.loss(of, *lost) == Loss::Lost));
        assert!(matches!(world.loss(by, of), Loss::Held { .. }));
        world.run_until(60_000, |world| world.brain(by).held(world.time()).is_none());
        world.run_until(11_000, |world| (0..10).filter(|n| !few.contains(n)).all(|n| world.loss(by, n) == Loss::Lost));

        world.heal();
        let took = world.run_until(10_000, World::all_alive);
        assert!(took < 8000, "{took} ms to find each other again");
        world.run(20_000);
        assert!(world.all_alive());
    }
}

#[test]
fn the_hold_ends_early_when_half_of_the_members_return() {
    let mut world = settled(10, 5);
    world.split(&[0, 1, 2]);
    world.run(20_000);
    assert!(world.brain(0).held(world.time()).is_some());
    world.heal();
    world.run_until(10_000, |world| world.brain(0).held(world.time()).is_none());
    world.run_until(10_000, World::all_alive);
    assert_eq!(world.loss(0, 5), Loss::No);
}

#[test]
fn the_half_with_the_lowest_id_proceeds() {
    let mut world = settled(4, 1);
    world.split(&[0, 3]);
    world.run(9000);
    assert_eq!(world.loss(0, 1), Loss::Lost);
    assert!(matches!(world.loss(1, 0), Loss::Held { .. }));
    assert!(matches!(world.loss(2, 3), Loss::Held { .. }));
}

#[test]
fn a_restarted_survivor_keeps_the_reference_set() {
    for seed in 1..=5 {
        let mut world = settled(3, seed);
        world.kill(1);
        world.kill(2);
        world.run(12_000);
        assert!(matches!(world.loss(0, 1), Loss::Held { .. }));
        world.kill(0);
        world.run(200_000);
        world.start(0);
        world.run(5000);
        assert!(matches!(world.loss(0, 1), Loss::Held { .. }), "the hold restarts with the process");
        assert_eq!(world.brain(0).held(world.time()).map(|held| (held.sees, held.of)), Some((1, 3)));
        world.run(54_000);
        assert!(matches!(world.loss(0, 2), Loss::Held { .. }));
        world.run(2000);
        assert_eq!(world.loss(0, 2), Loss::Lost);

        // The loss is over, and the next start does not treat it as a new one.
        world.kill(0);
        world.start(0);
        world.run(3000);
        assert_eq!(world.loss(0, 2), Loss::Lost);
        world.start(1);
        world.start(2);
        world.run_until(10_000, World::all_alive);
    }
}

#[test]
fn a_survivor_that_restarts_before_detecting_the_loss_also_holds() {
    let mut world = settled(3, 2);
    for n in 0..3 {
        world.kill(n);
    }
    world.start(0);
    assert_eq!(world.state(0, 1), State::Alive, "alive at first");
    world.run(12_000);
    assert!(matches!(world.loss(0, 1), Loss::Held { .. }));
}

#[test]
fn an_indefinite_hold_ends_only_by_override() {
    let mut world = World::new(3, 1, Tuning { minority_hold_ms: None, ..Tuning::default() });
    world.run(5000);
    world.kill(1);
    world.kill(2);
    world.run(3_600_000);
    assert_eq!(world.loss(0, 1), Loss::Held { until_ms: None });
    let now = world.time();
    world.nodes[0].as_mut().unwrap().brain.unfreeze(now);
    assert_eq!(world.loss(0, 1), Loss::Lost);
}

#[test]
fn a_single_failure_is_lost_within_eight_seconds() {
    for count in [3, 5, 9] {
        for seed in 1..=5 {
            let mut world = settled(count, seed);
            world.kill(1);
            world.run_until(4000, |world| world.running().iter().all(|n| world.state(*n, 1) != State::Alive));
            world.run_until(4000, |world| world.running().iter().all(|n| world.loss(*n, 1) == Loss::Lost));
        }
    }
}

#[test]
fn peers_converge_after_random_faults() {
    for seed in 1..=rialto_test_support::quick_or_full(8, 40) {
        let count = 3 + (seed % 8) as usize;
        let mut world = settled(count, seed);
        for _ in 0..25 {
            let (one, other) = (world.random_below(count as u64) as usize, world.random_below(count as u64) as usize);
            let ms = world.random_below(9000);
            match world.random_below(5) {
                0 | 1 if world.nodes[one].is_some() => world.kill(one),
                0 | 1 => world.start(one),
                2 if world.nodes[one].is_some() => world.pause(one, ms),
                3 => world.heal(),
                _ if one != other => world.cut(one, other),
                _ => world.split(&[one]),
            }
            world.run(ms);
        }
        world.heal();
        for n in 0..count / 2 {
            if world.nodes[n].is_none() {
                world.start(n);
            }
        }
        world.run_until(60_000, World::agreed);
        world.run(20_000);
        assert!(world.agreed(), "seed {seed}");
    }
}

#[test]
fn a_returning_peer_is_alive_again_quickly() {
    let mut world = settled(5, 3);
    world.kill(1);
    world.run(30_000);
    world.start(1);
    world.run_until(8000, World::all_alive);
}

#[test]
fn an_announced_restart_is_honoured_only_for_the_announced_time() {
    let mut world = settled(5, 4);
    // The member's clock is an hour behind.
    let wall = world.time().wall - 3_600_000;
    world.announce(1, |member| (member.restarting_until, member.wall) = (Some(wall + 20_000), wall));
    world.run(500);
    world.kill(1);
    world.run(19_000);
    assert!(world.running().iter().all(|n| world.state(*n, 1) == State::Alive));
    world.run(4000);
    assert!(world.running().iter().all(|n| world.state(*n, 1) == State::Down));

    let wall = world.time().wall;
    world.announce(2, |member| (member.restarting_until, member.wall) = (Some(wall + 3_600_000), wall));
    world.run(500);
    world.kill(2);
    world.run(59_000);
    assert_eq!(world.state(0, 2), State::Alive);
    world.run(4000);
    assert_eq!(world.state(0, 2), State::Down, "an hour exceeds the maximum");
}

#[test]
fn departures_and_drains_are_not_a_loss() {
    let mut world = settled(5, 6);
    for n in [1, 2, 3] {
        world.announce(n, |member| member.draining = true);
    }
    world.run(1000);
    for n in [1, 2, 3] {
        world.kill(n);
    }
    world.run(15_000);
    assert_eq!(world.brain(0).held(world.time()), None);
    assert_eq!(world.loss(0, 1), Loss::Lost);

    let (now, gone) = (world.time(), world.ids[1]);
    let brain = &mut world.nodes[0].as_mut().unwrap().brain;
    brain.depart(now, &gone);
    let actions = brain.tick(now);
    assert!(actions.contains(&Action::Changed { peer: gone, state: State::Left }));
    assert_eq!((brain.state(&gone), brain.known_count(), brain.live_count()), (State::Left, 4, 2));
}

#[test]
fn a_draining_member_counts_while_it_is_up() {
    for (draining, dead) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
        let mut world = settled(3, 8);
        world.announce(draining, |member| member.draining = true);
        world.run(1000);
        world.kill(dead);
        world.run(9000);
        let left = 3 - draining - dead;
        assert_eq!(
            world.brain(left).held(world.time()),
            None,
            "{draining} drains, {dead} is dead: two of three are there"
        );
        assert_eq!(world.loss(left, dead), Loss::Lost);
        // Its planned shutdown is not part of the loss, so one of two members is left.
        world.kill(draining);
        world.run(9000);
        let held = world.brain(left).held(world.time()).map(|held| (held.sees, held.of));
        assert_eq!(held, if left < dead { None } else { Some((1, 2)) });
    }
}

#[test]
fn a_mass_failure_waits_for_the_quiet_period_and_a_single_failure_does_not() {
    let mut world = settled(12, 9);
    world.kill(0);
    world.run_until(9000, |world| world.loss(5, 0) == Loss::Lost);
    assert_eq!(world.brain(5).pace(world.time()), None);
    let mut world = settled(12, 9);
    for (nth, dead) in [1, 2, 3].into_iter().enumerate() {
        world.kill(dead);
        world.run(if nth < 2 { 9000 } else { 7000 });
    }
    // The first was replaced before the loss became a mass failure. All later ones wait.
    assert!(matches!(world.loss(5, 3), Loss::Waits { .. }));
    let quiet_ms = |world: &World| world.brain(5).pace(world.time()).map(|pace| pace.quiet_ms);
    assert_eq!(quiet_ms(&world), Some(Some(10_000)));
    let waited = world.run_until(30_000, |world| [1, 2, 3].iter().all(|dead| world.loss(5, *dead) == Loss::Lost));
    assert!(waited >= 5000, "{waited} ms: the quiet period is ten seconds from the last failure");
    assert_eq!(quiet_ms(&world), Some(None), "the quiet period is over");
}

#[test]
fn a_lost_suspicion_is_written_again() {
    let mut world = settled(3, 7);
    let (now, ids) = (world.time(), world.ids.clone());
    // Only peer 0 received the suspicion, and its author is gone.
    world.nodes[0].as_mut().unwrap().brain.verdict(now, &PeerId([9; 32]), &ids[1], 1);
    world.run(2500);
    assert_eq!((world.state(0, 1), world.state(2, 1)), (State::Down, State::Alive));
    world.run_until(15_000, World::all_alive);
    assert_eq!(world.nodes[1].as_ref().unwrap().life_asked, 2);
}

fn machine(id: PeerId, life: u64) -> Member {
    Member { id, rack: None, life, restarting_until: None, wall: 0, draining: false }
}

/// No higher incarnation could refute such a suspicion.
#[test]
fn a_suspicion_of_the_highest_incarnation_is_ignored() {
    let (me, observer, other) = (PeerId([1; 32]), PeerId([2; 32]), PeerId([3; 32]));
    let at = |ms| Now { ms, wall: ms };
    let mut peer = Membership::new(me, Tuning { observers: 0, ..Tuning::default() }, None, at(0));
    [me, observer, other].iter().for_each(|id| peer.upsert(at(0), machine(*id, 4)));
    [me, other].iter().for_each(|subject| peer.verdict(at(1000), &observer, subject, u64::MAX));
    let actions = peer.tick(at(1000));
    assert!(!actions.iter().any(|action| matches!(action, Action::Refute { .. })), "{actions:?}");
    assert_eq!(peer.state(&other), State::Alive);
}

#[test]
fn actions_when_one_peer_falls_silent() {
    let (me, other) = (PeerId([1; 32]), PeerId([2; 32]));
    let at = |ms| Now { ms, wall: ms };
    let mut peer = Membership::new(me, Tuning::default(), None, at(0));
    peer.upsert(at(0), machine(me, 7));
    peer.upsert(at(0), machine(other, 4));
    assert_eq!(peer.tick(at(0)), [Action::Changed { peer: other, state: State::Alive }, Action::Links(vec![other]),]);
    peer.link(at(300), &other, true);
    assert_eq!(peer.tick(at(300)), [Action::Heartbeat { to: other, life: 7 }]);
    peer.heard(at(400), &other, 4);
    for second in 1..=3 {
        assert_eq!(peer.next_deadline(), second * 1000);
        assert_eq!(peer.tick(at(second * 1000)), [Action::Heartbeat { to: other, life: 7 }]);
    }
    assert_eq!(peer.next_deadline(), 3400);
    assert_eq!(
        peer.tick(at(3400)),
        [Action::Accuse { subject: other, life: 4 }, Action::Changed { peer: other, state: State::Suspect },]
    );
    // When suspected, it refutes once with the next incarnation.
    peer.verdict(at(3500), &other, &me, 7);
    peer.verdict(at(3500), &other, &me, 7);
    assert_eq!(peer.tick(at(3500)), [Action::Refute { life: 8 }]);
    peer.upsert(at(3510), machine(me, 8));
    assert_eq!(peer.tick(at(4000)), [Action::Heartbeat { to: other, life: 8 }]);
    // The other peer shows a higher incarnation, which voids the suspicion and lengthens the timeout.
    peer.heard(at(4100), &other, 5);
    peer.upsert(at(4100), machine(other, 5));
    assert_eq!(
        peer.tick(at(4100)),
        [Action::Withdraw { subject: other }, Action::Changed { peer: other, state: State::Alive },]
    );
    for second in 5..=14 {
        assert!(peer.tick(at(second * 1000)).iter().all(|order| matches!(order, Action::Heartbeat { .. })));
    }
    assert!(peer.tick(at(15_000)).contains(&Action::Accuse { subject: other, life: 5 }));
    assert!(peer.tick(at(16_000)).iter().all(|order| matches!(order, Action::Heartbeat { .. })));
    let down = peer.tick(at(17_000));
    assert!(down.contains(&Action::Changed { peer: other, state: State::Down }));
    assert!(down.iter().any(|order| matches!(order, Action::Remember(_))));
    assert!(!down.iter().any(|order| matches!(order, Action::Held(_))));
    assert_eq!(peer.live().collect::<Vec<_>>(), [me]);
    assert_eq!(peer.loss(at(18_000), &other, 2000), Loss::Waits { until_ms: 19_000 });
    assert_eq!(peer.loss(at(19_000), &other, 2000), Loss::Lost, "the half with the lowest identity");
}

/// A peer refutes by heartbeat and fails before its record spreads. All others mark it down, and a peer that does not
/// observe it must do so too.
#[test]
fn an_unrecorded_incarnation_counts_only_while_heartbeats_arrive() {
    let (me, observer, other) = (PeerId([1; 32]), PeerId([2; 32]), PeerId([3; 32]));
    let at = |ms| Now { ms, wall: ms };
    let alone = Tuning { observers: 0, ..Tuning::default() };
    let mut peer = Membership::new(me, alone, None, at(0));
    [me, observer, other].iter().for_each(|id| peer.upsert(at(0), machine(*id, 4)));
    peer.verdict(at(1000), &observer, &other, 4);
    assert!(peer.tick(at(1000)).contains(&Action::Changed { peer: other, state: State::Suspect }));
    for second in 2..30 {
        if second <= 20 {
            peer.heard(at(second * 1000), &other, 5);
        }
        peer.tick(at(second * 1000));
        assert_eq!((peer.state(&other), peer.life(&other)), (State::Alive, 5));
    }
    peer.tick(at(30_000));
    assert_eq!((peer.state(&other), peer.life(&other)), (State::Down, 4));
    // The record was only late.
    peer.upsert(at(31_000), machine(other, 5));
    peer.tick(at(31_000));
    assert_eq!((peer.state(&other), peer.life(&other)), (State::Alive, 5));
}

#[test]
fn a_heartbeat_without_a_link_is_answered_once_per_interval() {
    let ids = [PeerId([1; 32]), PeerId([2; 32])];
    let now = |ms| Now { ms, wall: ms };
    let mut pair = ids.map(|me| {
        let mut one = Membership::new(me, Tuning::default(), None, now(0));
        ids.iter().for_each(|id| one.upsert(now(0), machine(*id, 1)));
        one.tick(now(0));
        one
    });
    // Neither peer has a link any more, and a heartbeat is still in flight.
    let mut sent = 0;
    let mut on_its_way = true;
    while std::mem::take(&mut on_its_way) {
        let to = sent % 2;
        pair[to].heard(now(1000), &ids[1 - to], 1);
        on_its_way = pair[to].tick(now(1000)).iter().any(|order| matches!(order, Action::Heartbeat { .. }));
        sent += 1;
        assert!(sent < 4, "two peers without a link stop replying");
    }
    assert_eq!(sent, 3);
}

#[test]
fn invalid_saved_state_is_ignored() {
    let me = PeerId([1; 32]);
    for bytes in [&b""[..], b"\xff\xff", &[0xa0], &[0x9b; 40]] {
        let peer = Membership::new(me, Tuning::default(), Some(bytes), Now::default());
        assert_eq!(peer.held(Now::default()), None);
    }
}

#[test]
fn a_down_member_is_probed_by_a_rotating_few() {
    let now = |ms| Now { ms, wall: ms };
    let ids: Vec<PeerId> = (0..200).map(|n| PeerId([n; 32])).collect();
    let mut first = Membership::new(ids[0], Tuning::default(), None, now(0));
    ids.iter().for_each(|id| first.upsert(now(0), machine(*id, 1)));
    first.verdict(now(0), &ids[1], &ids[199], 1);
    [0, 1000, 2000, 2500].into_iter().for_each(|ms| drop(first.tick(now(ms))));
    assert_eq!(first.state(&ids[199]), State::Down);
    let beside = |id: &PeerId| first.beside(*id, Tuning::default(), None, now(2500));
    let mut others: Vec<Membership> = ids[1..199].iter().map(beside).collect();
    let tried = [2500, 7500].map(|ms| {
        others.iter_mut().for_each(|one| drop(one.tick(now(ms))));
        others.iter().map(|one| one.wanted.contains(&ids[199])).collect::<Vec<bool>>()
    });
    for by in &tried {
        let count = by.iter().filter(|tries| **tries).count();
        assert!((1..=30).contains(&count), "{count} of 198");
    }
    assert_ne!(tried[0], tried[1]);
}

#[test]
fn ten_thousand_members_need_few_links() {
    let id = |n: u32| {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        PeerId(bytes)
    };
    let now = |ms| Now { ms, wall: ms };
    let mut peer = Membership::new(id(0), Tuning::default(), None, now(0));
    for n in 0..10_000 {
        peer.upsert(now(0), machine(id(n), 1));
    }
    peer.tick(now(0));
    assert_eq!(peer.live_count(), 10_000);
    assert!(peer.wanted.len() <= 20, "{} links", peer.wanted.len());
    for n in 1..=1000 {
        peer.verdict(now(1), &id(n + 5000), &id(n), 1);
    }
    peer.tick(now(1));
    peer.tick(now(1000));
    peer.tick(now(2000));
    peer.tick(now(3001));
    assert_eq!(peer.live_count(), 9000);
    assert!(peer.wanted.len() <= 23, "{} links", peer.wanted.len());
}
