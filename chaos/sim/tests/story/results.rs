//! Tests that the end of a change is recorded, and stays as it is.

use rialto_protocol::api::findings::Finding;
use rialto_protocol::api::{ChangeResult, ChangeState};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{FailureAction, Pace, Sequence, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";
const MACHINES: usize = 3;

/// Deploys a version that the steward rolls back if it fails, and returns the change's ID.
fn deploy(cluster: &mut TestCluster, version: &str, command: &str) -> String {
    let mut web = ServiceSpec { command: vec![command.to_string()], ..service(2, 10) };
    web.environment.insert("VERSION".into(), version.into());
    web.rollout.update = Some(Pace { failure_action: FailureAction::Rollback, ..Pace::default() });
    cluster.deploy(APP, vec![("web", web)]);
    cluster.run(1_000);

    let revisions = cluster.view(cluster.at).typed_history(APP, false).unwrap().revisions;
    revisions.into_iter().rfind(|revision| !revision.by_steward).unwrap().row.revision
}

/// Waits until every peer has the recorded end of a change.
fn end(cluster: &mut TestCluster, id: &str) -> ChangeResult {
    let is_recorded = |cluster: &TestCluster, at| cluster.view(at).change_result(id).is_some_and(|one| one.recorded);
    cluster.wait("the result", 60_000, |cluster| (0..MACHINES).all(|at| is_recorded(cluster, at)));
    cluster.view(0).change_result(id).unwrap()
}

#[test]
fn results_outlast_later_changes_and_a_restart_of_all_peers() {
    let mut cluster = TestCluster::new(1, MACHINES);
    let good = deploy(&mut cluster, "1", "forever");
    assert_eq!(end(&mut cluster, &good).state, ChangeState::Succeeded);

    let bad = deploy(&mut cluster, "2", "false");
    let result = end(&mut cluster, &bad);
    assert_eq!((result.state, result.last_good), (ChangeState::RolledBack, Some(good.clone())));
    assert_eq!(end(&mut cluster, &result.replaced_by.unwrap()).state, ChangeState::Succeeded);

    let overtaken = deploy(&mut cluster, "3", "forever");
    let last = deploy(&mut cluster, "4", "forever");
    let result = end(&mut cluster, &overtaken);
    assert_eq!((result.state, result.replaced_by), (ChangeState::Superseded, Some(last.clone())));
    assert_eq!(end(&mut cluster, &last).state, ChangeState::Succeeded);

    let ids = [good, bad, overtaken, last];
    let before = ids.each_ref().map(|id| end(&mut cluster, id));
    (0..MACHINES).for_each(|at| cluster.world.crash(at, false));
    (0..MACHINES).for_each(|at| cluster.world.start(at));
    cluster.run(20_000);
    assert_eq!(ids.each_ref().map(|id| end(&mut cluster, id)), before);
}

#[test]
fn a_scaling_after_a_failed_rollout_succeeds_and_does_not_make_the_release_good() {
    let latest = |cluster: &mut TestCluster| {
        cluster.run(1_000);
        let revisions = cluster.view(cluster.at).typed_history(APP, false).unwrap().revisions;
        let id = revisions.into_iter().rfind(|revision| !revision.by_steward).unwrap().row.revision;
        end(cluster, &id)
    };
    let mut cluster = TestCluster::new(1, MACHINES);
    let good = deploy(&mut cluster, "1", "forever");
    assert_eq!(end(&mut cluster, &good).state, ChangeState::Succeeded);

    let mut web = ServiceSpec { command: vec!["false".into()], ..service(2, 10) };
    web.rollout.update =
        Some(Pace { failure_action: FailureAction::Pause, order: Sequence::StartFirst, ..Pace::default() });
    cluster.deploy(APP, vec![("web", web)]);
    assert_eq!(latest(&mut cluster).state, ChangeState::Failed);

    for replicas in [3, 4] {
        cluster.scale(APP, replicas);
        let result = latest(&mut cluster);
        assert_eq!((result.state, result.last_good.as_ref()), (ChangeState::Succeeded, Some(&good)), "{result:?}");
        assert_eq!(cluster.running(APP), replicas as usize);
    }
}

/// Deploys a start-first release of one task, and returns the change's ID.
fn deploy_start_first(cluster: &mut TestCluster, command: &[&str]) -> String {
    let mut web = ServiceSpec { command: command.iter().map(ToString::to_string).collect(), ..service(1, 10) };
    web.rollout.update =
        Some(Pace { failure_action: FailureAction::Rollback, order: Sequence::StartFirst, ..Pace::default() });
    cluster.deploy(APP, vec![("web", web)]);
    latest_by_user(cluster)
}

fn latest_by_user(cluster: &mut TestCluster) -> String {
    cluster.run(100);
    let revisions = cluster.view(cluster.at).typed_history(APP, false).unwrap().revisions;
    revisions.into_iter().rfind(|revision| !revision.by_steward).unwrap().row.revision
}

/// A corrected secret gives the same revision as the wrong one did.
#[test]
fn a_release_that_was_rolled_back_succeeds_once_its_cause_is_gone() {
    for restarts_steward in [false, true] {
        let mut cluster = TestCluster::new(3, MACHINES);
        let good = deploy_start_first(&mut cluster, &["forever"]);
        assert_eq!(end(&mut cluster, &good).state, ChangeState::Succeeded);

        let fails_once = ["until", "3", "forever"];
        let first = deploy_start_first(&mut cluster, &fails_once);
        assert_eq!(end(&mut cluster, &first).state, ChangeState::RolledBack);
        cluster.run(10_000);

        let second = deploy_start_first(&mut cluster, &fails_once);
        if restarts_steward {
            cluster.run(2_000);
            let steward = cluster.steward(APP);
            cluster.world.crash(steward, false);
            cluster.world.start(steward);
        }
        let result = end(&mut cluster, &second);
        assert_eq!(result.state, ChangeState::Succeeded, "{restarts_steward}: {result:?}");

        cluster.run(30_000);
        let tasks: Vec<_> = (0..MACHINES).flat_map(|at| cluster.containers(at, APP)).collect();
        assert!(matches!(&tasks[..], [task] if task.spec.command == fails_once), "{tasks:?}");
    }
}

/// A deploy delivers a changed secret as a restart.
#[test]
fn a_restart_right_after_a_rollback_is_a_release_that_can_be_rolled_back() {
    let mut cluster = TestCluster::new(4, MACHINES);
    let good = deploy_start_first(&mut cluster, &["forever"]);
    assert_eq!(end(&mut cluster, &good).state, ChangeState::Succeeded);
    let bad = deploy_start_first(&mut cluster, &["false"]);
    assert_eq!(end(&mut cluster, &bad).state, ChangeState::RolledBack);
    cluster.run(1_000);

    cluster.world.machines.iter_mut().for_each(|machine| machine.executor.crashes = Some("forever".into()));
    let change = ChangeId([99; 16]);
    cluster.ask(Request::Renew { change, author: "test".into(), app: APP.into(), service: None });
    let restart = latest_by_user(&mut cluster);
    let result = end(&mut cluster, &restart);
    assert_eq!(result.state, ChangeState::RolledBack, "{result:?}");

    cluster.run(30_000);
    assert_eq!(cluster.running(APP), 1);
}

/// A wrong secret also fails the rollback, because the restored tasks get it too.
#[test]
fn a_restart_that_rescues_a_failed_rollback_ends_the_finding() {
    let restart = |cluster: &mut TestCluster, id: u8, crashes: Option<&str>| {
        cluster.world.machines.iter_mut().for_each(|machine| machine.executor.crashes = crashes.map(String::from));
        let change = ChangeId([id; 16]);
        cluster.ask(Request::Renew { change, author: "test".into(), app: APP.into(), service: None });
        let state = end(cluster, &change.hex()).state;
        cluster.run(15_000);
        (state, cluster.view(0).findings().iter().any(|finding| finding.kind == Finding::ROLLOUT_FAILED))
    };
    let mut cluster = TestCluster::new(5, MACHINES);
    let good = deploy(&mut cluster, "1", "forever");
    assert_eq!(end(&mut cluster, &good).state, ChangeState::Succeeded);

    assert_eq!(restart(&mut cluster, 98, Some("forever")), (ChangeState::RolledBack, true));
    assert_eq!(restart(&mut cluster, 99, None), (ChangeState::Succeeded, false));
}
