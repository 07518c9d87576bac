//! Tests that the retained state does not grow with the amount of finished work.

use rialto_protocol::Input;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::{AppSpec, CatchUp, Restart, Schedule, ServiceSpec};
use rialto_protocol::wire::{PROTOCOL, PROTOCOL_SAFETY};
use rialto_sim::invariants::convergence;
use rialto_sim::test_cluster::{TestCluster, service};

const MINUTE_MS: u64 = 60_000;
/// The documented limit of finished runs per steward, and of finished tasks per machine.
const KEPT: usize = 1_000;

/// A service whose one task exits after a millisecond.
fn short(restart: Restart) -> ServiceSpec {
    ServiceSpec { command: vec!["sleep".into(), "1".into()], restart, ..service(1, 1) }
}

fn run_request(number: usize) -> Request {
    let spec = AppSpec { services: [("run".to_string(), short(Restart::No))].into(), single_run: true };
    let change = ChangeId((number as u128).to_be_bytes());
    Request::Deploy { change, author: "test".into(), app: format!("run-{number}"), spec }
}

/// Submits runs to the first two machines, at 200 per second.
fn submit(cluster: &mut TestCluster, numbers: std::ops::Range<usize>) {
    for number in numbers {
        cluster.world.ask(number % 2, number as u64, run_request(number));
        if number % 10 == 9 {
            cluster.run(50);
        }
    }
}

fn started(cluster: &TestCluster) -> usize {
    cluster.world.promises.history.all().map(|(_, runs)| runs.len()).sum()
}

/// Counts the records of one kind on a machine's disk, as (values, tombstones).
fn stored(cluster: &TestCluster, at: usize, kind: Kind) -> (usize, usize) {
    let records = cluster.world.machines[at].disk.records.values().filter(|one| one.record.key.kind == kind);
    let values = records.clone().filter(|one| one.record.value.is_some()).count();
    (values, records.count() - values)
}

#[test]
fn runs_beyond_the_limit_are_evicted_and_never_start_again() {
    const RUNS: usize = 2_500;
    let mut cluster = TestCluster::new(1, 3);
    // The third machine goes down while it holds the first runs, and before their outcomes reach it.
    submit(&mut cluster, 0..10);
    cluster.run(100);
    cluster.world.crash(2, true);
    cluster.run(MINUTE_MS);
    submit(&mut cluster, 10..RUNS);
    cluster.run(3_000);
    let before = started(&cluster);
    assert!(before >= RUNS, "{before}");
    assert_eq!(cluster.view(0).apps().len(), 2 * KEPT);
    assert!((RUNS - KEPT..RUNS).all(|number| cluster.view(0).app(&format!("run-{number}")).is_some()));
    assert!(stored(&cluster, 0, Kind::CHANGE).0 < 3 * KEPT, "busy stewards postpone the outcomes");
    cluster.run(20_000);
    // Each kept run has its spec and its outcome. A few first runs wait for the third machine's markers.
    assert!(stored(&cluster, 0, Kind::CHANGE).0 <= 2 * 2 * KEPT + 10);
    assert!(stored(&cluster, 0, Kind::CLAIM).0 <= 2 * KEPT + 10);

    cluster.world.start(2);
    cluster.world.crash(0, false);
    cluster.world.start(0);
    cluster.wait("all agree", MINUTE_MS, |cluster| convergence::agree(&cluster.world));
    for (at, number) in [(0, 0), (1, 20), (2, 21)] {
        let retried = cluster.world.call(at, run_request(number));
        assert!(matches!(retried, Some(Ok(Reply::Changed { changed: false, .. }))), "{retried:?}");
    }
    cluster.run(19 * MINUTE_MS);
    assert!(stored(&cluster, 2, Kind::EVICTION).0 > 0, "the last records stay for 20 minutes");
    cluster.run(4 * MINUTE_MS);
    for at in 0..3 {
        assert_eq!(stored(&cluster, at, Kind::EVICTION).0, 0);
        assert_eq!(stored(&cluster, at, Kind::CHANGE).0, 2 * 2 * KEPT);
    }
    assert_eq!(started(&cluster), before, "nothing ran again");
}

#[test]
fn a_cluster_that_confines_runs_keeps_replicated_ones_for_fifteen_minutes() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.world.tell(1, Input::ConfineRuns(None));
    submit(&mut cluster, 0..2);
    cluster.run(14 * MINUTE_MS);
    assert!(cluster.view(0).confines_runs() && cluster.view(0).app("run-0").is_some());
    cluster.run(3 * MINUTE_MS);
    assert!(cluster.view(0).app("run-0").is_none());
    assert_eq!(started(&cluster), 2);
}

#[test]
fn a_run_whose_outcome_is_postponed_survives_the_loss_of_any_machine() {
    const RUNS: usize = 900;
    for lost in 0..rialto_test_support::quick_or_full(1, 3) {
        let mut cluster = TestCluster::new(lost as u64 + 1, 3);
        // At 600 runs per second, all three stewards are busy.
        for number in 0..RUNS {
            cluster.world.ask(number % 3, number as u64, run_request(number));
            cluster.run(u64::from(number % 3 > 0) + 1);
        }
        cluster.run(2_000);
        assert_eq!(started(&cluster), RUNS);
        let (survivor, other) = ((lost + 1) % 3, (lost + 2) % 3);
        assert!(stored(&cluster, survivor, Kind::CHANGE).0 < RUNS * 3 / 2, "most outcomes are postponed");

        cluster.world.crash(lost, true);
        cluster.world.crash(other, true);
        cluster.world.start(other);
        cluster.run(2 * MINUTE_MS);
        assert!(stored(&cluster, survivor, Kind::CHANGE).0 >= 2 * RUNS, "every run has an outcome");
        assert_eq!(started(&cluster), RUNS, "nothing ran again");
    }
}

#[test]
fn tombstones_are_bounded_and_a_peer_that_missed_them_catches_up() {
    let mut cluster = TestCluster::new(2, 2);
    let job = |replicas| vec![("work", ServiceSpec { replicas, ..short(Restart::No) })];
    cluster.deploy("first", job(100));
    cluster.wait("the first job has run", MINUTE_MS, |cluster| started(cluster) == 100);
    cluster.run(5_000);
    cluster.world.crash(1, true);
    cluster.run(MINUTE_MS);
    cluster.deploy("second", job(3_300));
    cluster.wait("the second job has run", 5 * MINUTE_MS, |cluster| started(cluster) == 3_400);
    cluster.run(30_000);
    let (claims, tombstones) = stored(&cluster, 0, Kind::CLAIM);
    assert!(claims <= KEPT + 100 && tombstones <= 2 * KEPT, "{claims} claims and {tombstones} tombstones");

    cluster.world.start(1);
    cluster.wait("both agree", MINUTE_MS, |cluster| convergence::agree(&cluster.world));
    assert_eq!(stored(&cluster, 1, Kind::CLAIM).0, claims);
}

fn minutely() -> ServiceSpec {
    let schedule = Schedule { cron: "* * * * *".into(), catch_up: CatchUp::All, ..Schedule::default() };
    ServiceSpec { schedule: Some(schedule), ..short(Restart::No) }
}

fn use_current_protocol(cluster: &mut TestCluster) {
    let reply = cluster.world.call(0, Request::RequireProtocol { protocol: PROTOCOL, feature: "a test".into() });
    assert_eq!(reply, Some(Ok(Reply::Done)));
}

/// Runs apps that each have a crash loop and a schedule, and compares the records before and after the last hour.
fn check_steady_state(apps: usize, hours: u64) {
    let mut cluster = TestCluster::new(3, 1);
    use_current_protocol(&mut cluster);
    for number in 0..apps {
        cluster.deploy(&format!("app-{number}"), vec![("loop", short(Restart::Always)), ("minutely", minutely())]);
    }
    let mut measure_after = |minutes: u64| {
        cluster.run(minutes * MINUTE_MS);
        (started(&cluster), cluster.world.machines[0].disk.records.len(), stored(&cluster, 0, Kind::CHANGE).0)
    };
    // Claims stay for an hour, and their tombstones for another.
    let (before, after) = (measure_after(hours * 60 - 40), measure_after(60));
    println!("{apps} apps, as (tasks started, records, changes): {before:?}, and an hour later {after:?}");
    assert!(after.0 - before.0 > apps * 60, "{before:?} {after:?}");
    assert!(after.1 <= before.1 + before.1 / 50, "{before:?} {after:?}");
    assert_eq!(after.2, 2 * apps, "each app has only the change that deployed it, and its result");
}

#[test]
fn crash_loops_and_schedules_reach_a_steady_state() {
    check_steady_state(5, 3);
}

#[test]
#[ignore = "slow"]
fn fifty_crash_loops_and_schedules_stay_level_for_a_day() {
    check_steady_state(50, 24);
}

#[test]
fn a_long_history_stops_growing_and_the_next_steward_repeats_no_run() {
    let mut cluster = TestCluster::new(4, 3);
    let changes = |cluster: &TestCluster, at| stored(cluster, at, Kind::CHANGE).0;
    let stopped = |priority| ServiceSpec { priority, replicas: 0, ..short(Restart::Always) };
    // Each deploy adds two changes, because the steward records its result.
    for number in 0..499_u16 {
        let services = [("minutely".into(), minutely()), ("other".into(), stopped(i32::from(number % 2)))].into();
        let (change, spec) = (ChangeId(u128::from(number).to_be_bytes()), AppSpec { services, single_run: false });
        let reply = cluster.world.call(0, Request::Deploy { change, author: "test".into(), app: "app".into(), spec });
        assert!(matches!(reply, Some(Ok(Reply::Changed { changed: true, .. }))), "{reply:?}");
    }
    cluster.run(75 * MINUTE_MS);
    assert_eq!(changes(&cluster, 0), 1_000, "the first two cursors are in the document");
    assert_eq!(cluster.view(0).protocol_refusal(PROTOCOL_SAFETY - 1), None);
    // The claims of the first runs that the document does not cover are gone by now.
    cluster.run(90 * MINUTE_MS);
    assert!(cluster.view(0).protocol_refusal(PROTOCOL_SAFETY - 1).unwrap().contains("a long history"));
    let backup = serde_json::to_value(cluster.view(0).backup()).unwrap();
    let cursor = backup["apps"][0]["cursors"]["minutely"].as_u64().unwrap();
    assert!(cursor + 2 * MINUTE_MS > cluster.view(0).cluster_time(), "a backup has the latest cursor");

    let name = cluster.view(0).app("app").unwrap().steward.unwrap();
    let steward = (0..3).find(|at| cluster.world.machines[*at].name == name).unwrap();
    let before = started(&cluster);
    cluster.world.crash(steward, true);
    cluster.run(10 * MINUTE_MS);
    assert!((9..=11).contains(&(started(&cluster) - before)), "{before} and then {}", started(&cluster));
    assert_eq!(changes(&cluster, (steward + 1) % 3), 1_000);
}
