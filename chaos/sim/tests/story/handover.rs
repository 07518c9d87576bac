//! One copy of a task follows another: after a split, when it is moved, and when its machine is emptied. The one that serves
//! goes on until the other does.

use rialto_protocol::event::{Relocation, Request};
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::{Health, OnLost, Restart, ServiceSpec, Singleton};
use rialto_sim::town::{Town, service};

/// So long a task may take until it is ready, ms, and a little more.
const START_DEADLINE_MS: u64 = 125_000;

/// A service whose tasks are found fit after so many milliseconds.
fn checked(replicas: u32, cpu_millis: u64, ready_ms: u64) -> ServiceSpec {
    let test = Some(HealthTest::Command(vec!["ready".into(), ready_ms.to_string()]));
    let mut service = service(replicas, cpu_millis);
    service.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    service
}

/// How many tasks are ready, by machine.
fn ready(town: &Town, app: &str) -> Vec<usize> {
    let of = |at| town.containers(at, app).iter().filter(|one| one.health.serves()).count();
    (0..town.world.machines.len()).map(of).collect()
}

fn holder(town: &Town, app: &str) -> usize {
    town.by_machine(app).iter().position(|count| *count > 0).expect("it runs somewhere")
}

/// Goes on until something is so, while one task at least is ready all the time.
fn served(town: &mut Town, what: &str, within_ms: u64, is_so: impl Fn(&Town) -> bool) {
    let until = town.world.now_ms() + within_ms;
    while !is_so(town) {
        assert!(town.world.now_ms() < until, "{what}: not within {within_ms} ms: {:?}", town.by_machine("one"));
        town.run(5);
        assert!(ready(town, "one").iter().sum::<usize>() > 0, "{what}: nobody serves at {} ms", town.world.now_ms());
    }
}

/// An app with one task that is ready; and where it runs.
fn one(seed: u64, machines: usize, spec: ServiceSpec) -> (Town, usize) {
    let mut town = Town::new(seed, machines);
    town.deploy("one", vec![("web", spec)]);
    town.wait("it", 10_000, |town| town.running("one") == 1);
    let at = holder(&town, "one");
    // What is told of its start is heard before what its check finds.
    town.run(5);
    town.world.find(at, "one", Health::Healthy);
    town.run(5_000);
    (town, at)
}

#[test]
fn an_original_that_is_not_fit_any_more_does_not_replace_a_replacement_that_is() {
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
fn a_task_that_is_moved_goes_on_until_the_other_is_ready() {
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
fn a_task_stays_where_the_one_that_is_to_follow_it_is_never_ready() {
    for finding in [None, Some(Health::Unhealthy)] {
        let (mut town, at) = one(3, 3, checked(1, 100, 3_600_000));
        let to = (at + 1) % 3;
        move_to(&mut town, at, to);
        served(&mut town, "another", 10_000, |town| town.by_machine("one")[to] == 1);
        finding.into_iter().for_each(|health| town.world.find(to, "one", health));
        served(&mut town, "it is given up", START_DEADLINE_MS, |town| town.by_machine("one")[to] == 0);
        town.run(10_000);
        assert_eq!((town.by_machine("one")[at], town.running("one")), (1, 1), "{finding:?}");
    }
}

#[test]
fn a_machine_is_emptied_without_a_moment_in_which_nobody_serves() {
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

/// The machine of the copy that was to follow is emptied, too, before that one is ready.
#[test]
fn machines_are_emptied_one_after_the_other_without_a_moment_in_which_nobody_serves() {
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
fn a_machine_is_emptied_though_there_is_no_room_elsewhere_or_nothing_gets_ready_there() {
    for is_full in [true, false] {
        let (mut town, at) = one(4, 3, checked(1, 2_000, 3_600_000));
        if is_full {
            // Each of the others has room for less than it needs, and the fillers do not fit beside it.
            town.deploy("filler", vec![("web", service(2, 3_000))]);
            town.wait("the fillers", 10_000, |town| town.running("filler") == 2);
        }
        town.at = at;
        town.ask(Request::Drain { on: true });
        // Room may come free.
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
fn what_must_not_run_twice_ends_before_it_is_started_elsewhere() {
    for seed in 1..=5 {
        let (mut town, at) = one(seed, 3, ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) });
        town.at = at;
        town.ask(Request::Drain { on: true });
        let elsewhere = |town: &Town| town.running("one") == 1 && town.by_machine("one")[at] == 0;
        // That two never run at once is watched in every world.
        town.wait("it runs elsewhere", 60_000, elsewhere);
    }
}

#[test]
fn a_run_is_not_repeated_because_its_machine_is_emptied() {
    for retries in [0, 1] {
        let run = ServiceSpec { restart: Restart::No, on_lost: OnLost::Retry(retries), ..service(1, 100) };
        let (mut town, at) = one(6, 3, run);
        town.at = at;
        town.ask(Request::Drain { on: true });
        town.run(40_000);
        assert_eq!((town.by_machine("one")[at], town.running("one")), (1, 1), "it goes on to its end");
        // The machine goes down in good order.
        town.ask(Request::ShutDown);
        town.wait("its end", 10_000, |town| town.by_machine("one")[at] == 0);
        town.run(40_000);
        assert_eq!(town.running("one"), retries as usize);
    }
}
