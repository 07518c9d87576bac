//! Tests graceful machine shutdown and the following start, and the order in which a drain stops tasks.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{Mode, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";
const AGENT: &str = "agent";

/// Returns three machines with two tasks each.
fn at_work(seed: u64) -> TestCluster {
    let mut cluster = TestCluster::new(seed, 3);
    cluster.deploy(APP, vec![("web", service(6, 100))]);
    cluster.wait("two on each", 10_000, |cluster| cluster.by_machine(APP) == [2, 2, 2]);
    cluster.run(1_000);
    cluster
}

fn switch_off(cluster: &mut TestCluster, machines: &[usize]) {
    machines.iter().for_each(|at| cluster.world.ask(*at, 0, Request::ShutDown));
    cluster.run(5_000);
    machines.iter().for_each(|at| cluster.world.crash(*at, true));
}

/// Shuts all machines down, starts the first again, and runs for 15 s.
fn first_is_back(seed: u64) -> TestCluster {
    let mut cluster = at_work(seed);
    switch_off(&mut cluster, &[0, 1, 2]);
    cluster.run(600_000);
    cluster.world.start(0);
    cluster.run(15_000);
    assert_eq!(cluster.by_machine(APP), [2, 0, 0], "SEED={seed}");
    cluster
}

#[test]
fn the_first_machine_to_return_does_not_get_all_tasks() {
    for seed in 1..=20 {
        let mut cluster = first_is_back(seed);
        for (next, expected) in [(2, [2, 0, 2]), (1, [2, 2, 2])] {
            cluster.world.start(next);
            cluster.run(15_000);
            assert_eq!(cluster.by_machine(APP), expected, "SEED={seed}");
        }
        assert_eq!(cluster.view(0).remarks(), [""; 0]);
    }
}

#[test]
fn machines_that_stay_off_are_awaited_for_a_minute_with_a_remark() {
    let mut cluster = first_is_back(1);
    let text = "holding back 4 replacements for 45 s: their machines were shut down with this one and may be \
                starting; `rialto machine unfreeze` ends the hold (needs a cluster administrator)";
    assert_eq!(cluster.view(0).remarks(), [text]);
    let status = cluster.view(0).status();
    assert_eq!((status.holding_back, status.holding_back_ms), (4, Some(45_000)));
    let waited_ms = cluster.wait("all", 50_000, |cluster| cluster.running(APP) == 6);
    assert!(waited_ms >= 45_000, "{waited_ms} ms");
}

#[test]
fn unfreeze_ends_the_wait() {
    let mut cluster = first_is_back(1);
    cluster.ask(Request::Unfreeze);
    cluster.wait("all", 3_000, |cluster| cluster.running(APP) == 6);
}

#[test]
fn a_machine_that_stayed_on_replaces_tasks_at_once() {
    let mut cluster = at_work(1);
    switch_off(&mut cluster, &[1, 2]);
    cluster.wait("all", 3_000, |cluster| cluster.by_machine(APP) == [6, 0, 0]);
}

#[test]
fn a_start_does_not_end_an_operators_drain() {
    let mut cluster = at_work(1);
    cluster.world.ask(1, 0, Request::Drain { on: true });
    switch_off(&mut cluster, &[1, 2]);
    [1, 2].into_iter().for_each(|at| cluster.world.start(at));
    cluster.run(10_000);
    let states: Vec<String> = cluster.view(0).machines().into_iter().map(|row| row.state).collect();
    assert_eq!(states, ["alive", "draining", "alive"]);
}

/// Returns three machines with two tasks of one app each, and a global task of another app.
fn with_global_service(seed: u64) -> TestCluster {
    let mut cluster = at_work(seed);
    cluster.deploy(AGENT, vec![("shipper", ServiceSpec { mode: Mode::Global, drain_ms: Some(0), ..service(1, 100) })]);
    cluster.wait("one on each", 10_000, |cluster| cluster.by_machine(AGENT) == [1, 1, 1]);
    cluster.run(1_000);
    cluster
}

#[test]
fn a_drain_and_a_shutdown_stop_global_tasks_last() {
    for seed in 1..=5 {
        for request in [Request::Drain { on: true }, Request::ShutDown] {
            let mut cluster = with_global_service(seed);
            cluster.world.ask(1, 0, request);
            cluster.wait("an empty machine", 15_000, |cluster| {
                let live = &cluster.world.machines[1].executor.live;
                let has_others = live.values().any(|one| one.spec.task.app.name == APP);
                assert!(!has_others || cluster.by_machine(AGENT)[1] == 1, "SEED={seed}: the global task stopped first");
                live.is_empty()
            });
            assert_eq!(cluster.by_machine(AGENT), [1, 0, 1]);
        }
    }
}

#[test]
fn a_global_task_that_waits_for_others_survives_an_undrain_but_not_its_apps_removal() {
    let mut cluster = with_global_service(1);
    // These tasks fit nowhere else, so they stay for 30 s.
    cluster.deploy("big", vec![("db", service(3, 3_000))]);
    cluster.wait("one on each", 10_000, |cluster| cluster.by_machine("big") == [1, 1, 1]);
    let claim = |cluster: &TestCluster| {
        let mut live = cluster.world.machines[1].executor.live.iter();
        live.find(|(_, one)| one.spec.task.app.name == AGENT).map(|(claim, _)| *claim)
    };
    let before = claim(&cluster);
    for on in [true, false] {
        cluster.world.ask(1, 0, Request::Drain { on });
        cluster.run(10_000);
    }
    cluster.scale("big", 0);
    cluster.run(10_000);
    assert_eq!(claim(&cluster), before);

    cluster.scale("big", 3);
    cluster.wait("one on each", 10_000, |cluster| cluster.by_machine("big") == [1, 1, 1]);
    cluster.world.ask(1, 0, Request::Drain { on: true });
    cluster.run(5_000);
    cluster.ask(Request::Remove { change: ChangeId([99; 16]), author: "test".into(), app: AGENT.into() });
    cluster.wait("no global task", 10_000, |cluster| cluster.running(AGENT) == 0);
    assert_eq!(cluster.by_machine("big"), [1, 1, 1]);
}
