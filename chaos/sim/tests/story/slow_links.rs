//! Tests clusters whose machines are far apart, and that a LAN keeps its speed beside a slow machine.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, ServiceSpec, Singleton};
use rialto_sim::World;
use rialto_sim::network::Distance;
use rialto_sim::test_cluster::{TestCluster, service};

const FAR: Distance = Distance::new(300, 0.02);
const SITES: [&str; 3] = ["cloud", "office", "home"];

/// Three sites, of which the last two reach each other only through the first. Their stewards have settled.
fn three_sites(seed: u64) -> TestCluster {
    let mut cluster = TestCluster::in_sites(seed, &SITES, FAR);
    cluster.world.network.set_distance(1, 2, FAR.relayed());
    cluster.run(70_000);
    cluster
}

fn tied_to(machine: usize) -> ServiceSpec {
    ServiceSpec { constraints: vec![format!("node.hostname == m{machine}").parse().unwrap()], ..service(1, 100) }
}

fn round_trip_ms(cluster: &TestCluster, from: usize, to: usize) -> u64 {
    cluster.view(from).round_trip_ms(&cluster.world.machines[to].id)
}

/// The state of a machine in the view of another.
fn state(cluster: &TestCluster, at: usize, of: usize) -> String {
    cluster.view(at).machine(&format!("m{of}")).unwrap().1.state
}

#[test]
fn replicas_spread_over_far_machines() {
    for seed in 1..=4 {
        let mut cluster = three_sites(seed);
        for app in ["a", "b", "c"] {
            cluster.deploy(app, vec![("web", service(6, 100))]);
            cluster.wait("all replicas run", 30_000, |cluster| cluster.running(app) == 6);
            assert_eq!(cluster.by_machine(app), [2, 2, 2], "seed {seed}, app {app}");
        }
    }
}

#[test]
fn a_far_machine_wins_against_near_ones_that_bid_sooner() {
    let mut cluster = TestCluster::in_sites(1, &["office", "office", "office", "cloud"], FAR);
    cluster.run(70_000);
    for app in ["a", "b", "c"] {
        for replicas in 1..=4 {
            cluster.deploy(app, vec![("web", service(replicas, 100))]);
            cluster.wait("the new replica runs", 30_000, |cluster| cluster.running(app) == replicas as usize);
        }
        assert_eq!(cluster.by_machine(app), [1, 1, 1, 1], "app {app}");
    }
}

#[test]
fn tasks_reach_far_machines_that_are_not_neighbours() {
    let sites: Vec<&str> = (0..18).map(|at| SITES[at % 3]).collect();
    let mut cluster = TestCluster::in_sites(1, &sites, FAR);
    for at in 0..sites.len() {
        let ms = round_trip_ms(&cluster, 0, at);
        assert!(if at % 3 == 0 { ms == 0 } else { ms >= 300 }, "m{at} is estimated at {ms} ms");
        cluster.deploy(&format!("app{at}"), vec![("web", tied_to(at))]);
    }
    cluster.wait("every machine runs its task", 30_000, |cluster| {
        (0..sites.len()).all(|at| cluster.containers(at, &format!("app{at}")).len() == 1)
    });
}

#[test]
fn far_machines_of_one_site_spread_replicas_too() {
    let mut world = World::new(1, 3);
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(a, b)| world.network.set_distance(a, b, FAR));
    world.gather();
    let mut cluster = TestCluster::of(world);
    cluster.deploy("a", vec![("web", service(6, 100))]);
    cluster.wait("all replicas run", 30_000, |cluster| cluster.running("a") == 6);
    assert_eq!(cluster.by_machine("a"), [2, 2, 2]);
}

#[test]
fn a_change_is_copied_to_far_machines_before_its_response() {
    let mut cluster = three_sites(2);
    for n in 1..=30 {
        let spec = AppSpec { services: [("web".to_string(), service(0, 100))].into(), single_run: false };
        let deploy = Request::Deploy { change: ChangeId([n; 16]), author: "test".into(), app: format!("a{n}"), spec };
        let reply = cluster.world.call(1, deploy);
        assert!(matches!(reply, Some(Ok(Reply::Changed { copies: 3, .. }))), "{reply:?}");
    }
}

#[test]
fn ten_minutes_bring_no_suspicion_and_a_singleton_keeps_its_lease() {
    let mut cluster = three_sites(1);
    let db = ServiceSpec { singleton: Singleton::Strict, ..tied_to(2) };
    cluster.deploy("shop", vec![("db", db)]);
    cluster.wait("the singleton runs", 30_000, |cluster| cluster.running("shop") == 1);
    for _ in 0..600 * 4 {
        cluster.run(250);
        for (at, of) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            assert_eq!(state(&cluster, at, of), "alive", "m{of} at m{at}, after {} ms", cluster.world.now_ms());
        }
    }
    assert_eq!((cluster.running("shop"), cluster.world.counts.containers), (1, 1));
}

#[test]
fn a_far_machine_that_dies_is_detected_and_its_tasks_are_replaced() {
    let mut cluster = three_sites(3);
    cluster.deploy("a", vec![("web", service(3, 100))]);
    cluster.wait("all replicas run", 30_000, |cluster| cluster.by_machine("a") == [1, 1, 1]);
    cluster.world.crash(2, true);
    cluster.wait("the machine is down", 25_000, |cluster| (0..2).all(|at| state(cluster, at, 2) == "down"));
    cluster.wait("its replica is replaced", 30_000, |cluster| cluster.running("a") == 3);
}

#[test]
fn a_paused_or_slow_machine_does_not_delay_the_auctions_of_a_lan() {
    let mut cluster = TestCluster::new(1, 5);
    cluster.world.pause(3, 20_000);
    cluster.run(21_000);
    assert!((0..5).all(|at| cluster.view(at).slowest_round_trip_ms() == 0));

    (0..4).for_each(|at| cluster.world.network.set_distance(at, 4, Distance::new(1_000, 0.0)));
    cluster.run(70_000);
    assert_eq!((round_trip_ms(&cluster, 0, 1), round_trip_ms(&cluster, 0, 4) / 100), (0, 10));
    assert_eq!(cluster.view(0).slowest_round_trip_ms(), 0);
    let mut fast = 0;
    for app in ["a", "b", "c", "d"] {
        cluster.deploy(app, vec![("web", service(6, 100))]);
        let took_ms = cluster.wait("all replicas run", 30_000, |cluster| cluster.running(app) == 6);
        if cluster.steward(app) != 4 {
            assert!(took_ms < 1_000, "app {app} took {took_ms} simulated ms");
            fast += 1;
        }
    }
    assert!(fast > 0);
    cluster.deploy("tied", vec![("web", tied_to(4))]);
    cluster.wait("the slow machine still gets its task", 30_000, |cluster| cluster.running("tied") == 1);
}
