//! Tests the handover from one copy of a task to another, after a partition, a move or a drain. The serving copy runs
//! until its successor is ready.

use rialto_protocol::event::{Relocation, Request};
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::{Health, OnLost, Restart, ServiceSpec, Singleton};
use rialto_sim::test_cluster::{TestCluster, service};

/// Slightly more than the time that a task may take to become ready, in ms.
const START_DEADLINE_MS: u64 = 125_000;

/// Returns a service whose tasks become healthy after `ready_ms`.
fn checked(replicas: u32, cpu_millis: u64, ready_ms: u64) -> ServiceSpec {
    let test = Some(HealthTest::Command(vec!["ready".into(), ready_ms.to_string()]));
    let mut service = service(replicas, cpu_millis);
    service.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    service
}

/// Counts the ready tasks on each machine.
fn ready(cluster: &TestCluster, app: &str) -> Vec<usize> {
    let of = |at| cluster.containers(at, app).iter().filter(|one| one.health.serves()).count();
    (0..cluster.world.machines.len()).map(of).collect()
}

fn holder(cluster: &TestCluster, app: &str) -> usize {
    cluster.by_machine(app).iter().position(|count| *count > 0).expect("it runs somewhere")
}

/// Runs until a condition holds, and asserts that at least one task is ready throughout.
fn served(cluster: &mut TestCluster, what: &str, within_ms: u64, is_so: impl Fn(&TestCluster) -> bool) {
    let until = cluster.world.now_ms() + within_ms;
    while !is_so(cluster) {
        assert!(cluster.world.now_ms() < until, "{what}: not within {within_ms} ms: {:?}", cluster.by_machine("one"));
        cluster.run(5);
        assert!(
            ready(cluster, "one").iter().sum::<usize>() > 0,
            "{what}: no task is ready at {} ms",
            cluster.world.now_ms()
        );
    }
}

/// Returns a cluster with one ready task, and the machine on which it runs.
fn one(seed: u64, machines: usize, spec: ServiceSpec) -> (TestCluster, usize) {
    let mut cluster = TestCluster::new(seed, machines);
    cluster.deploy("one", vec![("web", spec)]);
    cluster.wait("it", 10_000, |cluster| cluster.running("one") == 1);
    let at = holder(&cluster, "one");
    // The start report must arrive before the health check result.
    cluster.run(5);
    cluster.world.find(at, "one", Health::Healthy);
    cluster.run(5_000);
    (cluster, at)
}

#[test]
fn an_unhealthy_original_does_not_displace_a_healthy_replacement() {
    for seed in 1..=10 {
        let (mut cluster, at) = one(seed, 5, checked(1, 100, 500));
        cluster.cut_off(at);
        cluster.wait("the replacement", 60_000, |cluster| ready(cluster, "one").iter().sum::<usize>() == 2);
        cluster.run(5_000);
        cluster.world.find(at, "one", Health::Unhealthy);
        cluster.run(5_000);
        cluster.world.network.mend_all();
        served(&mut cluster, "one of them goes", 60_000, |cluster| cluster.running("one") == 1);
        assert_eq!(cluster.by_machine("one")[at], 0, "SEED={seed}");
    }
}

fn move_to(cluster: &mut TestCluster, at: usize, to: usize) {
    let (claim, container) = cluster.world.machines[at].executor.live.first_key_value().expect("it runs");
    let app = container.spec.task.app.clone();
    let order = Relocation { app, claim: *claim, to: cluster.world.machines[to].id };
    cluster.ask(Request::Relocate(vec![order]));
}

#[test]
fn a_moved_task_runs_until_its_successor_is_ready() {
    for seed in 1..=5 {
        let (mut cluster, at) = one(seed, 3, checked(1, 100, 8_000));
        let to = (at + 1) % 3;
        move_to(&mut cluster, at, to);
        served(&mut cluster, "it has moved", 20_000, |cluster| {
            cluster.running("one") == 1 && cluster.by_machine("one")[to] == 1
        });
        let until = cluster.world.now_ms() + 8_000;
        served(&mut cluster, "it stays there", 10_000, |cluster| cluster.world.now_ms() >= until);
        assert_eq!(cluster.running("one"), 1, "SEED={seed}");
    }
}

#[test]
fn a_task_stays_if_its_successor_never_becomes_ready() {
    for finding in [None, Some(Health::Unhealthy)] {
        let (mut cluster, at) = one(3, 3, checked(1, 100, 3_600_000));
        let to = (at + 1) % 3;
        move_to(&mut cluster, at, to);
        served(&mut cluster, "another", 10_000, |cluster| cluster.by_machine("one")[to] == 1);
        finding.into_iter().for_each(|health| cluster.world.find(to, "one", health));
        served(&mut cluster, "the move is abandoned", START_DEADLINE_MS, |cluster| cluster.by_machine("one")[to] == 0);
        cluster.run(10_000);
        assert_eq!((cluster.by_machine("one")[at], cluster.running("one")), (1, 1), "{finding:?}");
    }
}

#[test]
fn a_drain_causes_no_downtime() {
    for seed in 1..=5 {
        for spec in [service(1, 100), checked(1, 100, 5_000)] {
            let (mut cluster, at) = one(seed, 3, spec);
            cluster.at = at;
            cluster.ask(Request::Drain { on: true });
            served(&mut cluster, "an empty machine", 20_000, |cluster| {
                cluster.world.machines[at].executor.live.is_empty()
            });
            cluster.run(10_000);
            assert_eq!(cluster.running("one"), 1, "SEED={seed}");
        }
    }
}

/// The successor's machine is also drained before the successor is ready.
#[test]
fn consecutive_drains_cause_no_downtime() {
    for seed in 1..=5 {
        let (mut cluster, first) = one(seed, 4, checked(1, 100, 60_000));
        cluster.at = first;
        cluster.ask(Request::Drain { on: true });
        served(&mut cluster, "a replacement", 10_000, |cluster| cluster.running("one") == 2);
        let second = (0..4).find(|at| *at != first && cluster.by_machine("one")[*at] > 0).unwrap();
        let until = cluster.world.now_ms() + 35_000;
        served(&mut cluster, "a while", 36_000, |cluster| cluster.world.now_ms() >= until);
        cluster.at = second;
        cluster.ask(Request::Drain { on: true });
        let is_empty = |cluster: &TestCluster| {
            [first, second].iter().all(|at| cluster.world.machines[*at].executor.live.is_empty())
        };
        served(&mut cluster, "empty machines", START_DEADLINE_MS, is_empty);
        assert_eq!(cluster.running("one"), 1, "SEED={seed}");
    }
}

#[test]
fn a_drain_finishes_if_no_successor_fits_and_must_be_forced_if_none_becomes_ready() {
    for is_full in [true, false] {
        let (mut cluster, at) = one(4, 3, checked(1, 2_000, 3_600_000));
        if is_full {
            // The task then fits on no other machine, and the fillers do not fit on its own.
            cluster.deploy("filler", vec![("web", service(2, 3_000))]);
            cluster.wait("the fillers", 10_000, |cluster| cluster.running("filler") == 2);
        }
        cluster.at = at;
        cluster.ask(Request::Drain { on: true });
        // The drain waits, because capacity may become free.
        let until = cluster.world.now_ms() + 25_000;
        served(&mut cluster, "a while", 26_000, |cluster| cluster.world.now_ms() >= until);
        if !is_full {
            let until = cluster.world.now_ms() + START_DEADLINE_MS;
            served(&mut cluster, "the deadline", START_DEADLINE_MS + 1_000, |cluster| cluster.world.now_ms() >= until);
            let report = cluster.view(at).drain_report(&cluster.world.machines[at].id);
            assert!(report.obstacles.concat().contains("does not become ready"), "{report:?}");
            super::drains::force(&mut cluster, at);
        }
        cluster.wait("an empty machine", 20_000, |cluster| cluster.world.machines[at].executor.live.is_empty());
        if is_full {
            assert_eq!(cluster.running("one"), 0);
            cluster.scale("filler", 1);
        }
        cluster.wait("it runs elsewhere", 15_000, |cluster| cluster.running("one") == 1);
    }
}

#[test]
fn a_strict_singleton_stops_before_it_starts_elsewhere() {
    for seed in 1..=5 {
        let (mut cluster, at) = one(seed, 3, ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) });
        cluster.at = at;
        cluster.ask(Request::Drain { on: true });
        let elsewhere = |cluster: &TestCluster| cluster.running("one") == 1 && cluster.by_machine("one")[at] == 0;
        // The strict invariant checks that two copies never overlap.
        cluster.wait("it runs elsewhere", 60_000, elsewhere);
    }
}

#[test]
fn a_drain_does_not_repeat_a_run() {
    for retries in [0, 1] {
        let run = ServiceSpec { restart: Restart::No, on_lost: OnLost::Retry(retries), ..service(1, 100) };
        let (mut cluster, at) = one(6, 3, run);
        cluster.at = at;
        cluster.ask(Request::Drain { on: true });
        cluster.run(40_000);
        assert_eq!((cluster.by_machine("one")[at], cluster.running("one")), (1, 1), "the run continues");
        // The machine shuts down gracefully.
        cluster.ask(Request::ShutDown);
        cluster.wait("its end", 10_000, |cluster| cluster.by_machine("one")[at] == 0);
        cluster.run(40_000);
        assert_eq!(cluster.running("one"), retries as usize);
    }
}
