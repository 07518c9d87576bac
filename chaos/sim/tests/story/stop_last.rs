//! Tests that a task that works stops last: in scaling down, in a rollout and in a drain.

use rialto_protocol::api::{ChangeResult, ChangeState};
use rialto_protocol::base::injected_bug::OutageBug;
use rialto_protocol::event::{ClientRequest, Input, Request};
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::{FailureAction, OnHeal, Pace, PortSpec, Restart, Sequence, ServiceSpec};
use rialto_protocol::steward::drain::DrainChange;
use rialto_sim::test_cluster::{TestCluster, service};

use super::drains::{drain, force};

const APP: &str = "shop";

fn web(replicas: u32, command: &[&str], update: Option<&Pace>) -> Vec<(&'static str, ServiceSpec)> {
    let mut web = service(replicas, 100);
    web.command = command.iter().map(ToString::to_string).collect();
    web.rollout.update = update.cloned();
    vec![("web", web)]
}

/// Returns a cluster in which the first version has run for a while.
fn started(machines: usize, replicas: u32, update: Option<&Pace>, bug: Option<OutageBug>) -> TestCluster {
    let mut cluster = TestCluster::new(7, machines);
    if let Some(bug) = bug {
        (0..machines).for_each(|at| cluster.world.tell(at, Input::InjectOutageBug(bug)));
    }
    cluster.deploy(APP, web(replicas, &["forever"], update));
    cluster.wait("the first version", 20_000, |cluster| working(cluster).len() == replicas as usize);
    cluster.run(10_000);
    cluster
}

/// The slots that run the first version.
fn working(cluster: &TestCluster) -> Vec<String> {
    let live = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, APP));
    live.filter(|one| one.spec.command == ["forever"]).map(|one| one.spec.task.slot.clone()).collect()
}

fn phase(cluster: &TestCluster) -> String {
    let rows = cluster.view(cluster.at).rollouts(APP).unwrap_or_default();
    rows.first().map(|row| row.phase.clone()).unwrap_or_default()
}

/// Runs for a while, and returns the smallest number of working tasks.
fn fewest_working(cluster: &mut TestCluster, ms: u64) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..ms / 50 {
        cluster.run(50);
        fewest = fewest.min(working(cluster).len());
    }
    fewest
}

#[test]
fn scaling_down_keeps_a_working_task_until_the_kept_slot_is_restored() {
    for bug in [None, Some(OutageBug::ScaleDownBySlot)] {
        let pace = Pace::default();
        let mut cluster = started(3, 3, Some(&pace), bug);
        cluster.deploy(APP, web(3, &["fail", "3"], Some(&pace)));
        cluster.wait("the failure", 30_000, |cluster| phase(cluster) == "failed");

        cluster.scale(APP, 1);
        assert_eq!(fewest_working(&mut cluster, 70_000), usize::from(bug.is_none()), "{bug:?}");
        if bug.is_none() {
            assert_eq!(working(&cluster), ["1"]);
        }
    }
}

#[test]
fn a_stand_in_stops_when_the_service_is_scaled_to_zero() {
    let mut cluster = started(3, 3, None, None);
    cluster.deploy(APP, web(3, &["fail", "3"], None));
    cluster.run(10_000);
    cluster.scale(APP, 1);
    cluster.run(30_000);
    assert_eq!(working(&cluster), ["2"]);

    cluster.scale(APP, 0);
    cluster.wait("no task", 10_000, |cluster| cluster.running(APP) == 0);
}

#[test]
fn a_release_that_crashes_during_monitoring_replaces_at_most_one_task() {
    let start_first = Pace { order: Sequence::StartFirst, monitor_ms: 30_000, ..Pace::default() };
    let stop_first = Pace { monitor_ms: 30_000, ..Pace::default() };
    let cases = [(Some(&start_first), "12000", 3), (Some(&stop_first), "12000", 2), (None, "4000", 2)];
    for (update, crash_ms, left) in cases {
        let mut cluster = started(3, 3, update, None);
        cluster.deploy(APP, web(3, &["fail-after", crash_ms], update));
        assert_eq!(fewest_working(&mut cluster, 60_000), left, "{update:?}");
        assert_ne!(phase(&cluster), "done", "{update:?}");
    }

    let mut cluster = started(3, 3, Some(&stop_first), Some(OutageBug::SkipMonitoring));
    cluster.deploy(APP, web(3, &["fail-after", "25000"], Some(&stop_first)));
    assert_eq!(fewest_working(&mut cluster, 60_000), 0);
}

#[test]
fn start_first_keeps_the_only_task_until_its_successor_is_stable() {
    for failure_action in [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback] {
        let pace = Pace { order: Sequence::StartFirst, failure_action, ..Pace::default() };
        let mut cluster = started(3, 1, Some(&pace), None);
        cluster.deploy(APP, web(1, &["fail-after", "3000"], Some(&pace)));
        assert_eq!(fewest_working(&mut cluster, 30_000), 1, "{failure_action:?}");

        cluster.deploy(APP, web(1, &["forever", "2"], Some(&pace)));
        cluster.wait("the handover", 30_000, |cluster| working(cluster).is_empty());
        assert_eq!(cluster.running(APP), 1, "{failure_action:?}");
    }
}

#[test]
fn a_deploy_that_interrupts_a_handover_keeps_the_proven_task() {
    let pace = Pace { order: Sequence::StartFirst, monitor_ms: 30_000, ..Pace::default() };
    let version = |command: &[&str]| {
        let mut services = web(1, command, Some(&pace));
        services[0].1.on_heal = OnHeal::KeepReplacement;
        services
    };
    let mut cluster = started(3, 1, Some(&pace), None);
    cluster.deploy(APP, version(&["fail-after", "20000"]));
    cluster.wait("the successor", 10_000, |cluster| cluster.running(APP) == 2);
    cluster.run(2_000);

    cluster.deploy(APP, version(&["fail", "3"]));
    assert_eq!(fewest_working(&mut cluster, 30_000), 1);
}

#[test]
fn monitoring_does_not_count_against_the_progress_deadline() {
    let pace = Pace { monitor_ms: 60_000, ..Pace::default() };
    let mut cluster = started(3, 2, Some(&pace), None);
    let mut next = web(2, &["forever", "2"], Some(&pace));
    next[0].1.rollout.progress_deadline_ms = Some(20_000);
    cluster.deploy(APP, next);
    let waited_ms = cluster.wait("the end", 150_000, |cluster| phase(cluster) == "done");
    assert!(waited_ms >= 120_000, "{waited_ms} ms");
}

/// Returns a cluster of two whose task crashes on the other machine, and the machine on which it works.
fn with_bad_machine(bug: Option<OutageBug>) -> (TestCluster, usize) {
    let mut cluster = started(2, 1, None, bug);
    let home = cluster.by_machine(APP).iter().position(|count| *count == 1).unwrap();
    cluster.world.machines[1 - home].executor.crashes = Some("forever".into());
    (cluster, home)
}

fn result(cluster: &TestCluster, machine: usize) -> ChangeResult {
    cluster.view(machine).drain_report(&cluster.world.machines[machine].id).result.expect("the machine has drained")
}

/// Records the verdict on a machine's drain, as its daemon does.
fn record(cluster: &mut TestCluster, machine: usize) {
    let open = cluster.view(machine).open_drain().expect("the drain is open");
    let change = DrainChange::End { id: open.id, end: open.verdict.expect("the drain has ended") };
    cluster.world.submit(machine, u64::MAX, ClientRequest::Drain(change));
    cluster.run(2_000);
}

#[test]
fn a_drain_with_a_failing_successor_keeps_the_task_fails_and_can_be_forced() {
    let (mut cluster, home) = with_bad_machine(None);
    drain(&mut cluster, home);
    cluster.run(200_000);
    assert_eq!(cluster.by_machine(APP)[home], 1);
    assert!(cluster.view(1 - home).status().warnings.concat().contains("--force"));

    cluster.wait("the verdict", 5_000, |cluster| result(cluster, home).state == ChangeState::Failed);
    record(&mut cluster, home);
    let failed = result(&cluster, home);
    assert_eq!(
        (failed.state, failed.task.as_deref(), failed.recorded),
        (ChangeState::Failed, Some("shop.web.1"), true)
    );

    force(&mut cluster, home);
    cluster.wait("an empty machine", 40_000, |cluster| cluster.world.machines[home].executor.live.is_empty());
    cluster.run(2_000);
    assert_ne!(result(&cluster, home).state, ChangeState::Succeeded);

    // The forced drain is another change, and the first keeps its result.
    cluster.world.machines[1 - home].executor.crashes = None;
    cluster.wait("a success", 90_000, |cluster| result(cluster, home).state == ChangeState::Succeeded);
    assert_eq!(cluster.view(1 - home).drain_result(&failed.id), Some(failed));
}

#[test]
fn a_drain_after_a_rollback_monitors_the_successor_in_full() {
    let failure_action = FailureAction::Rollback;
    let pace = Pace { order: Sequence::StartFirst, failure_action, monitor_ms: 20_000, ..Pace::default() };
    let mut cluster = started(2, 1, Some(&pace), None);
    cluster.deploy(APP, web(1, &["fail", "3"], Some(&pace)));
    assert_eq!(fewest_working(&mut cluster, 60_000), 1);

    let home = cluster.by_machine(APP).iter().position(|count| *count == 1).unwrap();
    drain(&mut cluster, home);
    cluster.run(15_000);
    assert_eq!(cluster.by_machine(APP), [1, 1]);
    cluster.wait("the handover", 30_000, |cluster| cluster.by_machine(APP)[home] == 0);
}

#[test]
fn a_drain_fails_if_it_takes_a_stateless_service_down() {
    for (machines, state) in [(1, ChangeState::Failed), (2, ChangeState::Succeeded)] {
        let mut services = web(machines as u32, &["forever"], None);
        services[0].1.placement.max_per_machine = 1;
        let mut cluster = TestCluster::new(7, machines);
        cluster.deploy(APP, services);
        cluster.wait("the tasks", 20_000, |cluster| cluster.running(APP) == machines);

        drain(&mut cluster, 0);
        cluster.wait("an empty machine", 90_000, |cluster| cluster.by_machine(APP)[0] == 0);
        cluster.run(5_000);
        record(&mut cluster, 0);
        assert_eq!(result(&cluster, 0).state, state, "{machines} machines");

        // A released client reads only these lists.
        let report = cluster.view(0).drain_report(&cluster.world.machines[0].id);
        let has_succeeded = state == ChangeState::Succeeded;
        assert_eq!((report.remaining.is_empty(), report.obstacles.is_empty()), (has_succeeded, has_succeeded));
    }
}

#[test]
fn a_drain_owes_no_healthy_successor_for_a_task_that_was_never_healthy() {
    let mut services = web(1, &["forever"], None);
    let test = Some(HealthTest::Command(vec!["unfit".into()]));
    services[0].1.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    let mut cluster = TestCluster::new(7, 2);
    cluster.deploy(APP, services);
    cluster.run(10_000);

    let home = cluster.by_machine(APP).iter().position(|count| *count == 1).unwrap();
    drain(&mut cluster, home);
    cluster.wait("the end", 60_000, |cluster| result(cluster, home).state != ChangeState::Open);
    assert_eq!(result(&cluster, home).state, ChangeState::Succeeded);
}

#[test]
fn a_drain_fails_if_a_stand_in_holds_it_up_or_is_forced_out() {
    let mut cluster = started(3, 3, None, None);
    cluster.deploy(APP, web(3, &["fail", "3"], None));
    cluster.run(10_000);
    cluster.scale(APP, 1);
    cluster.run(30_000);
    let works = |at: &usize| cluster.containers(*at, APP).into_iter().any(|one| one.spec.command == ["forever"]);
    let home = (0..3).find(works).unwrap();

    drain(&mut cluster, home);
    cluster.wait("the verdict", 150_000, |cluster| result(cluster, home).state == ChangeState::Failed);
    assert_eq!(result(&cluster, home).task.as_deref(), Some("shop.web.1"));
    assert_eq!(working(&cluster), ["2"]);

    force(&mut cluster, home);
    cluster.wait("the stop", 90_000, |cluster| working(cluster).is_empty());
    cluster
        .wait("the end", 60_000, |cluster| cluster.view(home).open_drain().is_some_and(|open| open.verdict.is_some()));
    record(&mut cluster, home);
    assert_eq!(result(&cluster, home).state, ChangeState::Failed);
}

#[test]
fn a_forced_drain_fails_if_the_successor_fails_for_good() {
    let mut services = web(1, &["forever"], None);
    services[0].1.restart = Restart::No;
    services[0].1.ports = vec![PortSpec { container: 80, protocol: "tcp".into(), ..PortSpec::default() }];
    let mut cluster = TestCluster::new(7, 2);
    cluster.deploy(APP, services);
    cluster.run(15_000);

    let home = cluster.by_machine(APP).iter().position(|count| *count == 1).unwrap();
    cluster.world.machines[1 - home].executor.crashes = Some("forever".into());
    force(&mut cluster, home);
    cluster.run(150_000);
    record(&mut cluster, home);
    assert_eq!(result(&cluster, home).state, ChangeState::Failed);
}

#[test]
fn the_injected_bug_gives_up_a_working_task() {
    let (mut cluster, home) = with_bad_machine(Some(OutageBug::GiveUpHandover));
    drain(&mut cluster, home);
    cluster.wait("the outage", 130_000, |cluster| cluster.by_machine(APP)[home] == 0);
}

#[test]
fn an_undrain_cancels_an_open_drain_and_the_result_survives_a_restart() {
    let (mut cluster, home) = with_bad_machine(None);
    drain(&mut cluster, home);
    let open = result(&cluster, home);
    assert_eq!((open.state, open.reason.is_some()), (ChangeState::Open, true));

    cluster.world.call(home, Request::Drain { on: false }).unwrap().unwrap();
    cluster.world.crash(home, false);
    cluster.world.start(home);
    cluster.run(10_000);
    let ended = cluster.view(home).drain_result(&open.id).unwrap();
    assert_eq!((ended.state, ended.recorded), (ChangeState::Cancelled, true));

    for digits in [&open.id[..8], &open.id[24..]] {
        assert_eq!(cluster.view(home).find_drains(digits), [open.id.as_str()]);
    }
    assert_eq!(cluster.view(home).watch_drain(&open.id), Some(ended));
}
