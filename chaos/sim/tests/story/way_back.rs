//! Tests that neither a restart nor a dependency closes the way back from a bad release.

use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::event::Request;
use rialto_protocol::model::{Condition, FailureAction, Pace, Restart, RolloutCommand, ServiceSpec};
use rialto_sim::executor::Phase;
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";

fn web(version: &str, command: &[&str]) -> ServiceSpec {
    let environment = [("VERSION".to_string(), version.to_string())].into();
    let command = command.iter().map(ToString::to_string).collect();
    ServiceSpec { environment, command, ..service(2, 10) }
}

fn after(other: &str, condition: Condition, service: ServiceSpec) -> ServiceSpec {
    ServiceSpec { depends_on: [(other.to_string(), condition)].into(), ..service }
}

/// A migration with this exit code, and a version of `web` that waits for it.
fn with_migration(version: &str, code: &str) -> Vec<(&'static str, ServiceSpec)> {
    let migrate = ServiceSpec { replicas: 1, restart: Restart::No, ..web(version, &["fail", code]) };
    let web = after("migrate", Condition::ServiceCompletedSuccessfully, web(version, &["forever"]));
    vec![("migrate", migrate), ("web", web)]
}

/// The number of running tasks of `web` that have a version.
fn running(cluster: &TestCluster, version: &str) -> usize {
    let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
    let of_web = live.filter(|task| task.spec.task.service == "web" && task.phase == Phase::Running);
    of_web.filter(|task| task.spec.environment["VERSION"] == version).count()
}

fn claims(cluster: &TestCluster, service: &str) -> Vec<ClaimId> {
    let live = cluster.world.machines.iter().flat_map(|machine| &machine.executor.live);
    live.filter(|(_, task)| task.spec.task.service == service).map(|(claim, _)| *claim).collect()
}

fn deploy(cluster: &mut TestCluster, services: Vec<(&'static str, ServiceSpec)>) {
    cluster.deploy(APP, services);
    cluster.run(30_000);
}

fn restart(id: u8) -> Request {
    Request::Renew { change: ChangeId([id; 16]), author: "test".into(), app: APP.into(), service: None }
}

fn order(id: u8, word: RolloutCommand) -> Request {
    let service = Some("web".into());
    Request::Rollout { change: ChangeId([id; 16]), author: "test".into(), app: APP.into(), service, word }
}

fn roll_back_to_first(cluster: &mut TestCluster) {
    let to = cluster.view(cluster.at).history(APP, false).unwrap().revisions.remove(0).revision;
    cluster.ask(Request::Rollback { change: ChangeId([99; 16]), author: "test".into(), app: APP.into(), to });
}

#[test]
fn a_rollback_passes_restarts_and_leaves_other_services_running() {
    for is_whole_app in [false, true] {
        let mut cluster = TestCluster::new(1, 3);
        for version in ["1", "2"] {
            deploy(&mut cluster, vec![("web", web(version, &["forever"])), ("db", service(1, 10))]);
        }
        for id in [97, 98] {
            cluster.ask(restart(id));
            cluster.run(30_000);
        }

        let db = claims(&cluster, "db");
        if is_whole_app {
            roll_back_to_first(&mut cluster);
        } else {
            cluster.ask(order(99, RolloutCommand::Back));
        }
        cluster.run(30_000);
        assert_eq!((running(&cluster, "1"), claims(&cluster, "db")), (2, db), "{is_whole_app}");
    }
}

#[test]
fn a_restart_does_not_spread_a_version_that_is_held_back() {
    let mut cluster = TestCluster::new(2, 3);
    for version in ["1", "2"] {
        let mut web = web(version, &["forever"]);
        web.rollout.canary = 1;
        deploy(&mut cluster, vec![("web", web)]);
    }
    assert!(cluster.world.call(0, restart(97)).unwrap().is_err());

    cluster.ask(order(98, RolloutCommand::Pause));
    cluster.run(5_000);
    assert!(cluster.world.call(0, restart(99)).unwrap().is_err());
    cluster.run(30_000);
    assert_eq!((running(&cluster, "1"), running(&cluster, "2")), (1, 1));
}

#[test]
fn a_removed_dependency_only_warns() {
    let mut cluster = TestCluster::new(3, 3);
    for (version, cache, command) in [("1", "redis", &["forever"][..]), ("2", "valkey", &["fail", "3"][..])] {
        let mut web = after(cache, Condition::ServiceStarted, web(version, command));
        web.rollout.update = Some(Pace { failure_action: FailureAction::Rollback, ..Pace::default() });
        deploy(&mut cluster, vec![(cache, service(1, 10)), ("web", web)]);
    }
    cluster.wait("the first version", 60_000, |cluster| running(cluster, "1") == 2);
    let warnings = cluster.view(0).missing_dependencies(Some(APP));
    assert!(matches!(&warnings[..], [warning] if warning.contains("shop.web depends on redis")), "{warnings:?}");

    cluster.run(30_000);
    let before = claims(&cluster, "web");
    cluster.ask(restart(99));
    cluster.scale(APP, 3);
    cluster.wait("three new tasks", 60_000, |cluster| {
        running(cluster, "1") == 3 && claims(cluster, "web").iter().all(|claim| !before.contains(claim))
    });
}

#[test]
fn a_rollback_of_the_app_does_not_wait_for_the_earlier_migration() {
    let mut cluster = TestCluster::new(4, 3);
    let mut first = with_migration("1", "0");
    first[0].1.command = vec!["sleep".into(), "60000".into()];
    deploy(&mut cluster, first);
    cluster.run(60_000);
    deploy(&mut cluster, with_migration("2", "0"));
    assert_eq!(running(&cluster, "2"), 2);

    roll_back_to_first(&mut cluster);
    cluster.wait("the first version", 30_000, |cluster| running(cluster, "1") == 2);
    assert_eq!(claims(&cluster, "migrate").len(), 1, "the migration still runs");
}

#[test]
fn a_drain_hands_over_while_a_new_version_waits_for_its_migration() {
    let mut cluster = TestCluster::new(5, 3);
    deploy(&mut cluster, with_migration("1", "0"));
    deploy(&mut cluster, with_migration("2", "3"));

    let machine = (0..3).find(|at| !cluster.containers(*at, APP).is_empty()).unwrap();
    cluster.world.ask(machine, 9_999, Request::Drain { on: true });
    cluster.wait("an empty machine", 60_000, |cluster| {
        assert!(running(cluster, "1") >= 2, "a task stopped before its successor ran");
        cluster.containers(machine, APP).is_empty()
    });
    assert_eq!(running(&cluster, "2"), 0);
}
