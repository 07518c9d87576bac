//! Tests that the report of a drain predicts what then happens to the tasks.

use rialto_protocol::api::DrainReport;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::steward::drain::DrainChange;
use rialto_sim::test_cluster::{TestCluster, service};

use super::restores::{PER_REPLICA, deployed, home};

fn report(cluster: &TestCluster, machine: usize) -> DrainReport {
    cluster.view(0).drain_report(&cluster.world.machines[machine].id)
}

pub fn drain(cluster: &mut TestCluster, machine: usize) {
    cluster.world.call(machine, Request::Drain { on: true }).unwrap().unwrap();
    cluster.wait("the start of the drain", 5_000, |cluster| report(cluster, machine).draining);
}

pub fn force(cluster: &mut TestCluster, machine: usize) {
    let change = DrainChange::Start { author: "test".into(), force: true };
    cluster.world.submit(machine, u64::MAX, ClientRequest::Drain(change));
}

#[test]
fn a_drain_ends_when_the_tasks_that_move_run_elsewhere() {
    let mut cluster = deployed(3, "volumes: ['data:/data']", "data: {}");
    cluster.deploy("site", vec![("web", service(3, 100))]);
    cluster.wait("the site", 30_000, |cluster| cluster.running("site") == 3);
    cluster.run(2_000);
    let machine = home(&cluster);
    let forecast = report(&cluster, machine);
    assert_eq!((forecast.moving as usize, forecast.obstacles.len()), (cluster.by_machine("site")[machine], 0));
    let [warning] = &forecast.warnings[..] else { panic!("{forecast:?}") };
    assert!(warning.contains("stops shop.db.1") && warning.contains("--move-volumes"), "{warning}");

    drain(&mut cluster, machine);
    cluster.wait("the end of the drain", 60_000, |cluster| report(cluster, machine).remaining.is_empty());
    assert_eq!((cluster.running("shop"), cluster.running("site"), cluster.by_machine("site")[machine]), (0, 3, 0));
    assert_eq!(report(&cluster, machine).warnings, forecast.warnings);
}

#[test]
fn a_task_without_another_machine_is_announced() {
    let mut cluster = deployed(2, "deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}", "");
    let forecast = report(&cluster, 1);
    assert!(
        forecast.moving == 0 && forecast.warnings.concat().contains("no other machine can take it"),
        "{forecast:?}"
    );
    drain(&mut cluster, 1);
    cluster.wait("the end of the drain", 90_000, |cluster| report(cluster, 1).remaining.is_empty());
    assert_eq!(cluster.running("shop"), 1);
    assert!(cluster.view(0).status().warnings.concat().contains("no other machine can take it"));
}

#[test]
fn a_budget_that_can_never_allow_a_stop_is_an_obstacle() {
    let keys = "volumes: ['d:/d'], deploy: {replicas: 3}, x-rialto: {max_unavailable: 1}";
    let mut cluster = deployed(2, keys, PER_REPLICA);
    let crowded = cluster.by_machine("shop").iter().position(|tasks| *tasks == 2).unwrap();
    assert_eq!(report(&cluster, 1 - crowded).obstacles, [""; 0]);
    assert!(report(&cluster, crowded).obstacles.concat().contains("max_unavailable is 1"));

    drain(&mut cluster, crowded);
    cluster.run(90_000);
    assert_eq!(cluster.by_machine("shop")[crowded], 1);
    let stalled = report(&cluster, crowded);
    assert_eq!((stalled.obstacles.len(), stalled.remaining.len()), (1, 1), "{stalled:?}");
    assert!(cluster.view(1).status().warnings.concat().contains("the disruption budget keeps shop.db."));
    assert_eq!(report(&cluster, 1 - crowded).obstacles.len(), 1, "the first drain has used up the budget");
    assert!(!cluster.view(0).in_namespace("other").namespace_status().status.warnings.concat().contains("shop"));
}
