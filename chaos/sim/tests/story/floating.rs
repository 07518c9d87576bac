//! Tests who holds a floating address after failures, drains and partitions.

use std::net::Ipv4Addr;

use rialto_protocol::base::injected_bug::FloatingBug;
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::floating::FloatingChange;
use rialto_sim::World;
use rialto_sim::floating::{ADDRESS, Lan, run};
use rialto_sim::invariants::ONE_HOLDER;
use rialto_sim::test_cluster::TestCluster;

fn add(cluster: &mut TestCluster, address: Ipv4Addr) -> Result<(), RequestError> {
    let (ticket, change) = (1_000_000 + cluster.world.now_ms(), FloatingChange::Add { user: "ada".into() });
    cluster.world.submit(0, ticket, ClientRequest::Floating { address, change });
    cluster.run(500);
    cluster.world.answers.iter().find(|answer| answer.ticket == ticket).expect("a reply").reply.clone().map(drop)
}

/// A cluster with the address, its network and the holder.
fn held(seed: u64, machines: usize) -> (TestCluster, Lan, usize) {
    let (mut cluster, mut lan) = (TestCluster::new(seed, machines), Lan::default());
    add(&mut cluster, ADDRESS).unwrap();
    lan.run(&mut cluster.world, 5_000);
    let holder = sole(&cluster, &lan);
    (cluster, lan, holder)
}

fn sole(cluster: &TestCluster, lan: &Lan) -> usize {
    let [holder] = lan.holders(&cluster.world)[..] else { panic!("{:?}", lan.holders(&cluster.world)) };
    assert_eq!(lan.target, Some(holder));
    holder
}

/// Runs for at most ten seconds, until a condition holds.
fn run_until(cluster: &mut TestCluster, lan: &mut Lan, what: &str, is_so: impl Fn(&World, &Lan) -> bool) {
    let until_ms = cluster.world.now_ms() + 10_000;
    while !is_so(&cluster.world, lan) {
        assert!(cluster.world.now_ms() < until_ms, "{what}: {lan:?}");
        lan.run(&mut cluster.world, 50);
    }
}

#[test]
fn the_address_moves_soon_after_a_death_or_a_drain_and_does_not_move_back() {
    for (seed, machines) in [(1, 2), (2, 3), (3, 9)] {
        let (mut cluster, mut lan, first) = held(seed, machines);
        cluster.world.crash(first, true);
        lan.run(&mut cluster.world, 2_500);
        let second = sole(&cluster, &lan);
        cluster.world.start(first);
        lan.run(&mut cluster.world, 20_000);
        assert_eq!(sole(&cluster, &lan), second);

        cluster.world.ask(second, 0, Request::Drain { on: true });
        for _ in 0..20 {
            lan.run(&mut cluster.world, 50);
            assert!(lan.holders(&cluster.world).len() <= 1);
        }
        assert_ne!(sole(&cluster, &lan), second);
    }
}

#[test]
fn a_restarted_daemon_keeps_the_address_and_a_dead_one_loses_it() {
    let (mut cluster, mut lan, first) = held(4, 3);
    cluster.world.crash(first, false);
    lan.run(&mut cluster.world, 10_000);
    let warnings = cluster.view((first + 1) % 3).status().warnings.concat();
    assert!(warnings.contains("whose peer is down"), "{warnings}");
    cluster.world.start(first);
    lan.run(&mut cluster.world, 40_000);
    assert_eq!(sole(&cluster, &lan), first);
    cluster.world.crash(first, false);
    lan.run(&mut cluster.world, 33_000);
    assert_ne!(sole(&cluster, &lan), first);
}

#[test]
fn the_majority_keeps_the_address_after_a_partition() {
    for (isolated, arp_passes) in [(0, false), (1, false), (2, false), (0, true)] {
        let (mut cluster, mut lan, first) = held(5, 3);
        let isolated = (first + isolated) % 3;
        lan.arp_passes = arp_passes;
        cluster.cut_off(isolated);
        lan.run(&mut cluster.world, 15_000);
        let holders = lan.holders(&cluster.world);
        assert!(holders.contains(&first) && holders.len() == if arp_passes { 1 } else { 2 }, "{holders:?}");
        let expected = holders.into_iter().find(|at| *at != isolated).unwrap_or(first);
        cluster.world.network.mend_all();
        lan.run(&mut cluster.world, 20_000);
        assert_eq!(sole(&cluster, &lan), expected);
    }
}

#[test]
fn the_holder_takes_a_providers_address_back_from_a_machine_that_is_cut_off() {
    let (mut cluster, mut lan) = (TestCluster::new(8, 3), Lan::default());
    lan.uses_command = true;
    add(&mut cluster, ADDRESS).unwrap();
    lan.run(&mut cluster.world, 8_000);
    let holder = sole(&cluster, &lan);
    cluster.cut_off((holder + 1) % 3);
    lan.run(&mut cluster.world, 20_000);
    assert_eq!((lan.holders(&cluster.world).len(), lan.target), (2, Some(holder)));
}

/// The holder's own repeats would draw the traffic back only half a minute later.
#[test]
fn a_machine_that_gives_way_makes_the_holder_draw_the_traffic_back() {
    const PAUSE_MS: u64 = 24_000;
    let mut cluster = TestCluster::new(9, 3);
    let mut lan = Lan::default();
    lan.uses_command = true;
    add(&mut cluster, ADDRESS).unwrap();
    run_until(&mut cluster, &mut lan, "a command begins", |world, lan| !lan.holders(world).is_empty());
    lan.run(&mut cluster.world, 200);
    assert_eq!(lan.target, None);
    let slow = lan.holders(&cluster.world)[0];
    cluster.world.pause(slow, PAUSE_MS);
    lan.run(&mut cluster.world, PAUSE_MS - 1_000);
    let holder = lan.target.expect("another machine has taken the address");
    run_until(&mut cluster, &mut lan, "the first command ends", |_, lan| lan.target == Some(slow));
    run_until(&mut cluster, &mut lan, "the traffic returns", |_, lan| lan.target == Some(holder));
    lan.run(&mut cluster.world, 35_000);
    assert_eq!(sole(&cluster, &lan), holder);
}

#[test]
fn harmful_addresses_are_refused_and_a_backup_keeps_the_others() {
    let mut cluster = TestCluster::new(6, 2);
    for (address, expected) in [([10, 0, 0, 1], "of the machine"), ([10, 208, 0, 9], "range of tasks")] {
        assert!(add(&mut cluster, address.into()).unwrap_err().to_string().contains(expected), "{expected}");
    }
    (0..16).for_each(|last| add(&mut cluster, [192, 0, 2, last].into()).unwrap());
    add(&mut cluster, [192, 0, 2, 0].into()).unwrap();
    assert!(add(&mut cluster, ADDRESS).unwrap_err().to_string().contains("its limit"));
    assert!(cluster.view(1).namespace_status().status.warnings.is_empty());
    let backup = cluster.view(1).backup();
    cluster.world = cluster.world.restore(&backup, 2, 1, 30_000);
    assert_eq!(cluster.view(0).floating_addresses().len(), 16);
}

#[test]
fn an_address_waits_for_older_peers() {
    let mut cluster = TestCluster::new(7, 1);
    cluster.world = World::new(7, 2);
    cluster.world.earlier.insert(1);
    cluster.world.gather();
    assert!(add(&mut cluster, ADDRESS).unwrap_err().to_string().starts_with("a floating address needs"));
}

#[test]
fn one_machine_holds_the_address_after_random_faults() {
    for seed in 1..=rialto_test_support::quick_or_full(6, 20) {
        assert_eq!(run(seed, None), [], "seed {seed}");
    }
}

#[test]
fn the_invariant_catches_a_holder_that_never_gives_way() {
    let violations = |seed| run(seed, Some(FloatingBug::NeverGiveWay));
    assert!((1..=60).any(|seed| violations(seed).first().is_some_and(|violation| violation.promise == ONE_HOLDER)));
}
