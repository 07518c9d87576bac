//! Tests that an unreachable machine is replaced within 4 s, and that every other silence keeps the longer timeouts.

use rialto_protocol::model::{Restart, ServiceSpec};
use rialto_protocol::wire::Message;
use rialto_sim::World;
use rialto_sim::network::Distance;
use rialto_sim::preparation::{SLOW_IMAGE, SLOW_PULL_MS};
use rialto_sim::test_cluster::{TestCluster, service};

/// The limit for a replacement on the short path, in ms.
const SHORT_MS: u64 = 3_500;
/// The least time for a replacement by the heartbeat timeout, in ms.
const LONG_MS: u64 = 5_900;

/// Starts one task on each machine, and waits until its steward has settled.
fn serving(mut cluster: TestCluster, web: ServiceSpec) -> TestCluster {
    let machines = cluster.world.machines.len();
    cluster.deploy("shop", vec![("web", ServiceSpec { replicas: machines as u32, ..web })]);
    cluster.wait("all replicas run", 20_000, |cluster| cluster.running("shop") == machines);
    cluster.run(5_000);
    assert_eq!(cluster.by_machine("shop"), vec![1; machines]);
    cluster
}

fn web(seed: u64, machines: usize) -> TestCluster {
    serving(TestCluster::new(seed, machines), service(1, 100))
}

/// A machine that is not the steward.
fn worker(cluster: &TestCluster) -> usize {
    (cluster.steward("shop") + 1) % cluster.world.machines.len()
}

/// Powers machines off, and returns the time until all replicas run again, in ms.
fn replace(cluster: &mut TestCluster, victims: &[usize]) -> u64 {
    let replicas = cluster.running("shop");
    victims.iter().for_each(|victim| cluster.world.crash(*victim, true));
    cluster.wait("the replacement", 60_000, |cluster| cluster.running("shop") == replicas)
}

/// Runs for `ms`, and fails if a task is ever added or stopped.
fn assert_nothing_moves(cluster: &mut TestCluster, ms: u64) {
    let before = cluster.by_machine("shop");
    for _ in 0..ms / 50 {
        cluster.run(50);
        assert_eq!(cluster.by_machine("shop"), before, "at {} ms", cluster.world.now_ms());
    }
}

#[test]
fn a_dead_machine_is_replaced_within_four_seconds_even_if_it_was_the_steward() {
    for (seed, machines) in [(1, 3), (2, 3), (3, 5), (4, 7)] {
        for is_steward in [false, true] {
            let mut cluster = web(seed, machines);
            cluster.run(seed * 250);
            let victim = if is_steward { cluster.steward("shop") } else { worker(&cluster) };
            let took_ms = replace(&mut cluster, &[victim]);
            println!("seed {seed}, {machines} machines, steward: {is_steward}: {took_ms} ms");
            assert!(took_ms <= SHORT_MS, "seed {seed}, steward: {is_steward}: {took_ms} ms");
            assert_nothing_moves(&mut cluster, 6_000);
        }
    }
}

#[test]
fn a_daemon_that_is_killed_or_paused_for_four_seconds_moves_no_task() {
    for (seed, is_killed, is_steward) in [(1, true, false), (2, true, true), (3, false, false), (4, false, true)] {
        let mut cluster = web(seed, 3);
        let victim = if is_steward { cluster.steward("shop") } else { worker(&cluster) };
        match is_killed {
            true => cluster.world.crash(victim, false),
            false => cluster.world.pause(victim, 4_000),
        }
        assert_nothing_moves(&mut cluster, 4_000);
        if is_killed {
            cluster.world.start(victim);
        }
        assert_nothing_moves(&mut cluster, 15_000);
    }
}

#[test]
fn a_link_that_has_just_failed_keeps_the_heartbeat_timeout() {
    let mut cluster = web(1, 3);
    // Each outage begins just after a heartbeat. The second would suffice for the short path.
    let (victim, observer) = cluster.lose(|message| matches!(message, Message::Heartbeat { .. }));
    cluster.run(2_100);
    for outage_ms in [1_400, 1_800] {
        cluster.cut_off(victim);
        cluster.run(outage_ms);
        assert_eq!(cluster.view(observer).machine(&format!("m{victim}")).unwrap().1.state, "alive");
        cluster.world.network.mend_all();
        assert_nothing_moves(&mut cluster, 10_000 - outage_ms);
    }
    cluster.run(70_000);
    assert!(replace(&mut cluster, &[victim]) <= SHORT_MS, "the link is trusted again");
}

/// The links outlive these outages, but the suspicions are lost. No new link and no write would reveal the loss.
#[test]
fn machines_that_mark_each_other_down_in_a_short_outage_reunite() {
    for outage_ms in (2_000..=6_000).step_by(500) {
        let mut cluster = TestCluster::new(1, 3);
        cluster.run(20_000);
        cluster.cut_off(0);
        cluster.run(outage_ms);
        cluster.world.network.mend_all();
        cluster.run(6_000);
        for at in 0..3 {
            let states: Vec<_> = cluster.view(at).machines().into_iter().map(|row| row.state).collect();
            assert_eq!(states, ["alive"; 3], "at m{at} after an outage of {outage_ms} ms");
        }
    }
}

#[test]
fn lost_messages_move_no_task() {
    for (seed, machines, loss) in [(1, 3, 0.1), (2, 3, 0.1), (3, 3, 0.1), (1, 12, 0.1), (2, 12, 0.1), (3, 12, 0.2)] {
        let mut cluster = TestCluster::new(seed, machines);
        cluster.deploy("shop", vec![("web", service(2 * machines as u32, 100))]);
        cluster.wait("all replicas run", 20_000, |cluster| cluster.running("shop") == 2 * machines);
        cluster.run(5_000);
        cluster.world.network.weather.loss = loss;
        assert_nothing_moves(&mut cluster, 120_000);
    }
}

#[test]
fn one_observer_that_still_hears_a_machine_prevents_the_short_path() {
    let mut cluster = web(1, 4);
    for other in [1, 2] {
        cluster.world.network.cut(0, other);
        cluster.world.network.cut(other, 0);
    }
    for _ in 0..19 {
        cluster.run(100);
        assert_eq!(cluster.view(3).machine("m0").unwrap().1.state, "alive");
    }
    assert_nothing_moves(&mut cluster, 10_000);
}

#[test]
fn slow_links_older_peers_and_several_deaths_keep_the_heartbeat_timeout() {
    let far = TestCluster::in_sites(1, &["cloud", "office", "home"], Distance::new(80, 0.01));
    let mut world = World::new(1, 3);
    world.earlier.insert(1);
    world.gather();
    for (what, cluster, victims) in [
        ("slow links", far, &[2][..]),
        ("an older peer", TestCluster::of(world), &[2]),
        ("two deaths", TestCluster::new(1, 5), &[2, 3]),
    ] {
        let took_ms = replace(&mut serving(cluster, service(1, 100)), victims);
        assert!(took_ms >= LONG_MS, "{what}: {took_ms} ms");
    }
}

#[test]
fn an_explicit_delay_and_that_of_jobs_count_from_the_verdict() {
    let explicit = ServiceSpec { lost_after_ms: Some(2_000), ..service(1, 100) };
    let job = ServiceSpec { restart: Restart::OnFailure, ..service(1, 100) };
    for (spec, delay_ms) in [(explicit, 2_000), (job, 30_000)] {
        let mut cluster = serving(TestCluster::new(1, 3), spec);
        let (steward, victim) = (cluster.steward("shop"), worker(&cluster));
        cluster.world.crash(victim, true);
        cluster.wait("the verdict", SHORT_MS, |cluster| cluster.view(steward).members_seen() == 2);
        assert_nothing_moves(&mut cluster, delay_ms - 100);
        cluster.wait("the replacement", 1_000, |cluster| cluster.running("shop") == 3);
    }
}

#[test]
fn the_image_is_pulled_while_the_machine_is_suspect() {
    for seed in 1..=3 {
        let mut cluster = TestCluster::new(seed, 5);
        let steward = {
            cluster.deploy("shop", vec![("web", service(0, 100))]);
            cluster.run(1_000);
            cluster.steward("shop")
        };
        let constraints = vec![format!("node.hostname != m{steward}").parse().unwrap()];
        cluster.deploy("shop", vec![("web", ServiceSpec { image: SLOW_IMAGE.into(), constraints, ..service(1, 100) })]);
        cluster.wait("the first pull", 2 * SLOW_PULL_MS, |cluster| cluster.running("shop") == 1);
        let victim = cluster.by_machine("shop").iter().position(|count| *count == 1).unwrap();
        cluster.world.crash(victim, true);
        let pulling = |cluster: &TestCluster| -> Vec<usize> {
            (0..5).filter(|at| *at != victim && cluster.world.machines[*at].executor.pulled_us.is_some()).collect()
        };
        cluster.wait("the next pull", SHORT_MS, |cluster| !pulling(cluster).is_empty());
        assert_eq!(cluster.view(steward).machine(&format!("m{victim}")).unwrap().1.state, "suspect");
        let standby = pulling(&cluster);
        cluster.wait("the replacement", SLOW_PULL_MS + 500, |cluster| cluster.running("shop") == 1);
        assert_eq!(pulling(&cluster), standby, "seed {seed}");
    }
}
