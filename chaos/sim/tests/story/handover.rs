//! Tests the handover from one copy of a task to another, after a partition, a move or a drain. The serving copy runs
//! until its successor is ready.

use rialto_protocol::event::{Relocation, Request};
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::{Health, OnLost, Restart, ServiceSpec, Singleton};
use rialto_sim::test_cluster::{Town, service};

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
fn ready(town: &Town, app: &str) -> Vec<usize> {
    let of = |at| town.containers(at, app).iter().filter(|one| one.health.serves()).count();
    (0..town.world.machines.len()).map(of).collect()
}

fn holder(town: &Town, app: &str) -> usize {
    town.by_machine(app).iter().position(|count| *count > 0).expect("it runs somewhere")
}

/// Runs until a condition holds, and asserts that at least one task is ready throughout.
fn served(town: &mut Town, what: &str, within_ms: u64, is_so: impl Fn(&Town) -> bool) {
    let until = town.world.now_ms() + within_ms;
    while !is_so(town) {
        assert!(town.world.now_ms() < until, "{what}: not within {within_ms} ms: {:?}", town.by_machine("one"));
        town.run(5);
        assert!(ready(town, "one").iter().sum::<usize>() > 0, "{what}: no task is ready at {} ms", town.world.now_ms());
    }
}

/// Returns a cluster with one ready task, and the machine on which it runs.
fn one(seed: u64, machines: usize, spec: ServiceSpec) -> (Town, usize) {
    let mut town = Town::new(seed, machines);
    town.deploy("one", vec![("web", spec)]);
    town.wait("it", 10_000, |town| town.running("one") == 1);
    let at = holder(&town, "one");
    // The start report must arrive before the health check result.
    town.run(5);
    town.world.find(at, "one", Health::Healthy);
    town.run(5_000);
    (town, at)
}

#[test]
fn an_unhealthy_original_does_not_displace_a_healthy_replacement() {
    for seed in 1..=10 {
        let (mut town, at) = one(seed, 5, checked(1, 100, 500));
        town.cut_off(at);
        town.wait("the replacement", 60_000, |town| ready(town, "one").iter().sum::<usize>() == 2);
        town.run(5_000);
        town.world.find(at, "one", Health::Unhealthy);
        town.run(5_000);
        town.world.network.mend_all();
        served(&mut town, "one of them goes", 60_000, |town| town.running("one") == 1);
        assert_eq!(town.by_machine("one")[at], 0, "SEED={seed}");
    }
}

fn move_to(town: &mut Town, at: usize, to: usize) {
    let (claim, container) = town.world.machines[at].executor.live.first_key_value().expect("it runs");
    let app = container.spec.task.app.clone();
    let order = Relocation { app, claim: *claim, to: town.world.machines[to].id };
    town.ask(Request::Relocate(vec![order]));
}

#[test]
fn a_moved_task_runs_until_its_successor_is_ready() {
    for seed in 1..=5 {
        let (mut town, at) = one(seed, 3, checked(1, 100, 8_000));
        let to = (at + 1) % 3;
        move_to(&mut town, at, to);
        served(&mut town, "it has moved", 20_000, |town| town.running("one") == 1 && town.by_machine("one")[to] == 1);
        let until = town.world.now_ms() + 8_000;
        served(&mut town, "it stays there", 10_000, |town| town.world.now_ms() >= until);
        assert_eq!(town.running("one"), 1, "SEED={seed}");
    }
}

#[test]
fn a_task_stays_if_its_successor_never_becomes_ready() {
    for finding in [None, Some(Health::Unhealthy)] {
        let (mut town, at) = one(3, 3, checked(1, 100, 3_600_000));
        let to = (at + 1) % 3;
        move_to(&mut town, at, to);
        served(&mut town, "another", 10_000, |town| town.by_machine("one")[to] == 1);
        finding.into_iter().for_each(|health| town.world.find(to, "one", health));
        served(&mut town, "the move is abandoned", START_DEADLINE_MS, |town| town.by_machine("one")[to] == 0);
        town.run(10_000);
        assert_eq!((town.by_machine("one")[at], town.running("one")), (1, 1), "{finding:?}");
    }
}

#[test]
fn a_drain_causes_no_downtime() {
    for seed in 1..=5 {
        for spec in [service(1, 100), checked(1, 100, 5_000)] {
            let (mut town, at) = one(seed, 3, spec);
            town.at = at;
            town.ask(Request::Drain { on: true });
            served(&mut town, "an empty machine", 20_000, |town| town.world.machines[at].executor.live.is_empty());
            town.run(10_000);
            assert_eq!(town.running("one"), 1, "SEED={seed}");
        }
    }
}

/// The successor's machine is also drained before the successor is ready.
#[test]
fn consecutive_drains_cause_no_downtime() {
    for seed in 1..=5 {
        let (mut town, first) = one(seed, 4, checked(1, 100, 60_000));
        town.at = first;
        town.ask(Request::Drain { on: true });
        served(&mut town, "a replacement", 10_000, |town| town.running("one") == 2);
        let second = (0..4).find(|at| *at != first && town.by_machine("one")[*at] > 0).unwrap();
        let until = town.world.now_ms() + 35_000;
        served(&mut town, "a while", 36_000, |town| town.world.now_ms() >= until);
        town.at = second;
        town.ask(Request::Drain { on: true });
        let is_empty = |town: &Town| [first, second].iter().all(|at| town.world.machines[*at].executor.live.is_empty());
        served(&mut town, "empty machines", START_DEADLINE_MS, is_empty);
        assert_eq!(town.running("one"), 1, "SEED={seed}");
    }
}

#[test]
fn a_drain_finishes_even_if_no_successor_fits_or_becomes_ready() {
    for is_full in [true, false] {
        let (mut town, at) = one(4, 3, checked(1, 2_000, 3_600_000));
        if is_full {
            // The task then fits on no other machine, and the fillers do not fit on its own.
            town.deploy("filler", vec![("web", service(2, 3_000))]);
            town.wait("the fillers", 10_000, |town| town.running("filler") == 2);
        }
        town.at = at;
        town.ask(Request::Drain { on: true });
        // The drain waits, because capacity may become free.
        let until = town.world.now_ms() + 25_000;
        served(&mut town, "a while", 26_000, |town| town.world.now_ms() >= until);
        let within_ms = if is_full { 20_000 } else { START_DEADLINE_MS };
        town.wait("an empty machine", within_ms, |town| town.world.machines[at].executor.live.is_empty());
        if is_full {
            assert_eq!(town.running("one"), 0);
            town.scale("filler", 1);
        }
        town.wait("it runs elsewhere", 15_000, |town| town.running("one") == 1);
    }
}

#[test]
fn a_strict_singleton_stops_before_it_starts_elsewhere() {
    for seed in 1..=5 {
        let (mut town, at) = one(seed, 3, ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) });
        town.at = at;
        town.ask(Request::Drain { on: true });
        let elsewhere = |town: &Town| town.running("one") == 1 && town.by_machine("one")[at] == 0;
        // The strict invariant checks that two copies never overlap.
        town.wait("it runs elsewhere", 60_000, elsewhere);
    }
}

#[test]
fn a_drain_does_not_repeat_a_run() {
    for retries in [0, 1] {
        let run = ServiceSpec { restart: Restart::No, on_lost: OnLost::Retry(retries), ..service(1, 100) };
        let (mut town, at) = one(6, 3, run);
        town.at = at;
        town.ask(Request::Drain { on: true });
        town.run(40_000);
        assert_eq!((town.by_machine("one")[at], town.running("one")), (1, 1), "the run continues");
        // The machine shuts down gracefully.
        town.ask(Request::ShutDown);
        town.wait("its end", 10_000, |town| town.by_machine("one")[at] == 0);
        town.run(40_000);
        assert_eq!(town.running("one"), retries as usize);
    }
}
