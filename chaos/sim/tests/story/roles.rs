//! Tests what a machine knows of a task's API role, which decides who may enter the task.

use rialto_protocol::event::Request;
use rialto_sim::test_cluster::{TestCluster, service};

#[test]
fn a_task_has_its_own_role_for_as_long_as_it_is_live() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.deploy("shop", vec![("web", service(1, 100))]);
    cluster.wait("the task", 60_000, |cluster| cluster.running("shop") == 1);
    let claim = *cluster.world.machines[0].executor.live.keys().next().unwrap();
    assert!(cluster.view(0).has_live_task(&claim));

    cluster.world.call(0, Request::Restart(claim)).unwrap().unwrap();
    cluster.wait("the end of the task", 30_000, |cluster| {
        let view = cluster.view(0);
        let is_live = view.has_live_task(&claim);
        assert!(!is_live || view.task_role(&claim).is_none(), "a live task counts as an admin");
        !is_live
    });
}
