//! Services that sleep: when they fall asleep, what wakes them and in which order, and what sleep leaves behind.

use rialto_protocol::Input;
use rialto_protocol::base::ids::AppId;
use rialto_protocol::base::injected_bug::SleepBug;
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::traffic::Traffic;
use rialto_protocol::model::{Condition, FailureAction, Pace, Restart, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::view::explain::Subject;
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::invariants::{SLEEP, rollout};
use rialto_sim::sleep::{routed, run, run_with, sleepy};
use rialto_sim::test_cluster::{TestCluster, service};

use super::disruption_budgets::{check_seeds, check_seeds_of_environment};
use super::mirrors;

pub const APP: &str = "shop";

#[test]
fn sleep_follows_the_requests_under_random_faults() {
    check_seeds(run, 1..=8, false);
    for bug in [SleepBug::IgnoreDemand, SleepBug::TrustSilence] {
        assert!((1..=40).any(|seed| run_with(seed, bug).iter().any(|one| one.promise == SLEEP)), "{bug:?}");
    }
}

#[test]
#[ignore = "slow"]
fn sleep_follows_the_requests_in_many_seeds() {
    check_seeds_of_environment(run);
}

/// A routed service that sleeps after 5 s.
fn web() -> ServiceSpec {
    routed(sleepy(service(1, 100), Some(5_000)), "shop.test")
}

fn after(other: &str, condition: Condition, service: ServiceSpec) -> ServiceSpec {
    ServiceSpec { depends_on: [(other.to_string(), condition)].into(), ..service }
}

pub fn app_id(cluster: &TestCluster) -> AppId {
    AppId {
        namespace: "default".into(),
        name: APP.into(),
        generation: cluster.view(cluster.at).app(APP).unwrap().generation,
    }
}

pub fn tasks(cluster: &TestCluster, service: &str) -> usize {
    rollout::running(&cluster.world, APP, service)
}

fn sleeps(cluster: &TestCluster, service: &str) -> bool {
    cluster.view(cluster.at).sleeps(&app_id(cluster), service)
}

/// Runs for some seconds, with an open request for `web` on the machine `busy`.
fn pass(cluster: &mut TestCluster, seconds: u64, busy: Option<usize>) {
    let traffic = busy.map(|at| (at, Traffic::of(app_id(cluster), "web".into())));
    (0..seconds).for_each(|_| cluster.world.run_with_traffic(traffic.as_slice()));
    cluster.run(1);
}

fn request(cluster: &mut TestCluster, at: usize) {
    let app = app_id(cluster);
    cluster.world.tell(at, Input::Demand { app, service: "web".into() });
}

fn fall_asleep(cluster: &mut TestCluster) {
    pass(cluster, 25, None);
    assert!(sleeps(cluster, "web") && cluster.running(APP) == 0, "{:?}", events(cluster));
}

fn asleep(mut cluster: TestCluster, services: Vec<(&str, ServiceSpec)>) -> TestCluster {
    cluster.deploy(APP, services);
    cluster.wait("the first start", 60_000, |cluster| tasks(cluster, "web") == 1);
    fall_asleep(&mut cluster);
    cluster
}

pub fn events(cluster: &TestCluster) -> Vec<String> {
    let events = cluster.view(cluster.at).events(APP).into_iter();
    events.map(|event| format!("{} {}: {}", event.what, event.subject, event.text)).collect()
}

fn explanation(cluster: &TestCluster, at: usize) -> String {
    cluster.view(at).explain(&Subject::of("shop.web")).unwrap().services[0].steward.join("\n")
}

#[test]
fn an_idle_service_sleeps_and_counts_as_fine_until_a_request_wakes_it() {
    let mut cluster = asleep(TestCluster::new(1, 3), vec![("web", web())]);
    let view = cluster.view(1);
    let rows = view.tasks(&TaskFilter::default());
    let states: Vec<_> = rows.iter().map(|row| (row.state.as_str(), row.reason.as_deref())).collect();
    assert_eq!(states, [("stopped", Some("no longer wanted")), ("sleeping", None)]);
    let status = view.typed_status();
    assert_eq!((status.services_sleeping, status.status.tasks_pending, status.status.warnings), (1, 0, vec![]));
    assert!(explanation(&cluster, 1).starts_with("sleeping"));
    let forecast = foresee(&view.snapshot(), &WhatIf::default()).unwrap();
    assert!(forecast.waiting.is_empty() && forecast.moves.is_empty() && forecast.remarks[0].contains("sleeping"));

    let commits = cluster.world.counts.commits;
    pass(&mut cluster, 60, None);
    assert_eq!(cluster.world.counts.commits, commits, "a sleeping service writes nothing");
    let other = (cluster.steward(APP) + 1) % 3;
    request(&mut cluster, other);
    cluster.wait("one message wakes it", 500, |cluster| tasks(cluster, "web") == 1);
    pass(&mut cluster, 60, Some(other));
    assert_eq!(cluster.world.promises.history.all().map(|(_, runs)| runs.len()).sum::<usize>(), 2);
    let events = events(&cluster);
    for expected in ["sleeping shop.web: no request for 5 s", "woken shop.web: a request arrived"] {
        assert!(events.iter().any(|event| event == expected), "{events:?}");
    }
}

#[test]
fn sleep_leaves_no_history_and_a_bounded_ledger() {
    let mut cluster = asleep(TestCluster::new(2, 1), vec![("web", web())]);
    let mut records = Vec::new();
    for _ in 0..2 {
        // That many rounds fill the ring of events.
        for _ in 0..30 {
            pass(&mut cluster, 2, Some(0));
            fall_asleep(&mut cluster);
        }
        cluster.run(3_700_000);
        records.push(cluster.view(0).snapshot().records.iter().filter(|one| one.record.value.is_some()).count());
    }
    assert_eq!(records[0], records[1]);
    assert_eq!(cluster.view(0).history(APP, false).unwrap().revisions.len(), 1);
}

#[test]
fn a_steward_that_cannot_hear_a_machine_keeps_the_service_awake() {
    let mut cluster = TestCluster::new(3, 4);
    cluster.deploy(APP, vec![("web", web())]);
    cluster.run(3_000);
    let steward = cluster.steward(APP);
    let [observer, deaf] = [(steward + 1) % 4, (steward + 2) % 4];
    cluster.at = observer;
    cluster.world.crash(steward, true);
    pass(&mut cluster, 60, None);
    assert!(explanation(&cluster, cluster.steward(APP)).contains(&format!("cannot rule out requests on m{steward}")));
    cluster.world.start(steward);
    // Its proxy outlives the daemon.
    cluster.world.crash(deaf, false);
    pass(&mut cluster, 120, Some(deaf));
    assert!(!events(&cluster).iter().any(|event| event.starts_with("sleeping")));
    pass(&mut cluster, 520, None);
    assert!(sleeps(&cluster, "web"), "a machine that stays down does not count forever");
}

#[test]
fn a_held_request_outlasts_a_dead_steward() {
    let mut cluster = asleep(TestCluster::new(4, 3), vec![("web", web())]);
    let steward = cluster.steward(APP);
    cluster.at = (steward + 1) % 3;
    cluster.world.crash(steward, true);
    pass(&mut cluster, 20, Some((steward + 2) % 3));
    assert_eq!(tasks(&cluster, "web"), 1);
}

/// `web` needs `api` to have started, and that needs `db` to be healthy, which takes 2 s.
fn layers() -> Vec<(&'static str, ServiceSpec)> {
    let mut db = sleepy(service(1, 100), None);
    let test = Some(HealthTest::Command(vec!["fit".into(), "2000".into()]));
    db.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    let mut agent = service(1, 10);
    (agent.container.network.shared_with, agent.container.network.sidecar) = (Some("db".into()), true);
    let api = after("db", Condition::ServiceHealthy, sleepy(service(1, 100), None));
    vec![("web", after("api", Condition::ServiceStarted, web())), ("api", api), ("db", db), ("agent", agent)]
}

#[test]
fn dependencies_sleep_last_and_wake_first() {
    let mut cluster = asleep(TestCluster::new(5, 3), layers());
    let ends: Vec<String> = events(&cluster).into_iter().filter(|event| event.starts_with("stopped")).collect();
    let order: Vec<&str> = ends.iter().filter_map(|event| event.split('.').nth(1)).collect();
    assert_eq!(order, ["web", "api", "db", "agent"]);
    // In the second round, the earlier claims have been dropped.
    for asleep_ms in [0, 3_700_000] {
        cluster.run(asleep_ms);
        request(&mut cluster, 1);
        cluster.run(1_900);
        assert_eq!(["db", "agent", "api", "web"].map(|service| tasks(&cluster, service)), [1, 1, 0, 0]);
        cluster.wait("all are awake", 2_000, |cluster| cluster.running(APP) == 4);
        fall_asleep(&mut cluster);
    }
}

#[test]
fn a_request_that_races_with_sleep_wakes_the_service_again() {
    for (seed, service) in [(6, "web"), (7, "api"), (8, "db")] {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.deploy(APP, layers());
        cluster.run(4_000);
        cluster.at = cluster.steward(APP);
        let begun_ms = cluster.world.now_ms();
        while !sleeps(&cluster, service) {
            assert!(cluster.world.now_ms() < begun_ms + 60_000);
            (0..3).for_each(|at| cluster.world.tell(at, Input::Traffic(Vec::new())));
            cluster.run(5);
        }
        let at = cluster.at;
        request(&mut cluster, at);
        pass(&mut cluster, 15, Some(at));
        assert_eq!(cluster.running(APP), 4, "{service}: {:?}", events(&cluster));
    }
}

#[test]
fn a_dependency_is_awake_while_any_dependent_is() {
    let db = sleepy(service(1, 100), None);
    let job = |version: &str| {
        let mut job =
            ServiceSpec { restart: Restart::No, command: vec!["sleep".into(), "500".into()], ..service(1, 10) };
        job.environment.insert("VERSION".into(), version.into());
        after("db", Condition::ServiceStarted, job)
    };
    let admin = routed(sleepy(service(1, 100), Some(5_000)), "admin.test");
    let [web, admin] = [web(), admin].map(|service| after("db", Condition::ServiceStarted, service));
    let app =
        |version| vec![("web", web.clone()), ("admin", admin.clone()), ("db", db.clone()), ("migrate", job(version))];
    let mut cluster = asleep(TestCluster::new(9, 3), app("1"));
    pass(&mut cluster, 30, Some(0));
    assert_eq!(["web", "admin", "db"].map(|service| tasks(&cluster, service)), [1, 0, 1]);
    fall_asleep(&mut cluster);

    cluster.deploy(APP, app("2"));
    cluster.wait("the job runs", 5_000, |cluster| tasks(cluster, "migrate") == 1);
    assert_eq!(["web", "db"].map(|service| tasks(&cluster, service)), [0, 1]);
    fall_asleep(&mut cluster);
}

#[test]
fn a_request_never_wakes_a_stopped_service() {
    let mut cluster = asleep(TestCluster::new(10, 3), layers());
    cluster.scale(APP, 0);
    cluster.run(1_000);
    request(&mut cluster, 1);
    pass(&mut cluster, 20, Some(2));
    assert!(cluster.running(APP) == 0 && !sleeps(&cluster, "web"));
    cluster.scale(APP, 1);
    cluster.wait("a start wakes it", 10_000, |cluster| cluster.running(APP) == 4);
}

#[test]
fn a_new_revision_wakes_a_service_and_can_be_rolled_back() {
    let mut good = web();
    good.rollout.update = Some(Pace { failure_action: FailureAction::Rollback, ..Pace::default() });
    let mut cluster = asleep(TestCluster::new(11, 3), vec![("web", good.clone())]);
    cluster.deploy(APP, vec![("web", good.clone())]);
    pass(&mut cluster, 3, None);
    assert!(sleeps(&cluster, "web"), "the same file changes nothing");
    cluster.deploy(APP, vec![("web", ServiceSpec { command: vec!["false".into()], ..good.clone() })]);
    pass(&mut cluster, 15, None);
    assert_eq!(cluster.view(0).app(APP).unwrap().spec.services["web"].command, good.command, "{:?}", events(&cluster));
    fall_asleep(&mut cluster);
}

#[test]
fn a_sleeping_service_keeps_its_volume_and_its_mirror_fails_over() {
    for copies in [0, 2] {
        let db = routed(sleepy(mirrors::db(&[("data", copies)]), Some(5_000)), "shop.test");
        let mut cluster = asleep(mirrors::cluster(12, 3), vec![("web", db)]);
        let volume = mirrors::id_of(&cluster, mirrors::DATA);
        let holder = cluster.world.machine_of(&cluster.view(0).volume(mirrors::DATA, None).unwrap().owner).unwrap();
        cluster.at = (holder + 1) % 3;
        if copies > 0 {
            cluster.world.crash(holder, true);
        }
        pass(&mut cluster, 40, None);
        assert!(sleeps(&cluster, "web"));
        pass(&mut cluster, 3, Some((holder + 2) % 3));
        assert_eq!((tasks(&cluster, "web"), cluster.by_machine(APP)[holder]), (1, usize::from(copies == 0)));
        assert_eq!(mirrors::id_of(&cluster, mirrors::DATA), volume);
    }
}

#[test]
fn a_sleeping_service_uses_no_quota_and_wakes_only_within_it() {
    let mut cluster = TestCluster::new(13, 3);
    let mut quota = Quota::default();
    quota.limit.set(CPU_MILLIS, 100);
    cluster.set_quota("default", quota);
    let mut cluster = asleep(cluster, vec![("web", web())]);
    cluster.deploy("other", vec![("main", service(1, 100))]);
    cluster.wait("the other app runs", 10_000, |cluster| cluster.running("other") == 1);
    pass(&mut cluster, 20, Some(1));
    assert_eq!((cluster.running(APP), cluster.view(0).status().tasks_pending), (0, 1));
    cluster.scale("other", 0);
    cluster.wait("the service wakes", 30_000, |cluster| cluster.running(APP) == 1);
}
