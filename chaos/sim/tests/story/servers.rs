//! Tests that the restart policy decides only what happens after an exit.

use rialto_protocol::model::{FailureAction, Mode, Pace, PortSpec, Restart, Sequence, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";

fn command(cluster: &TestCluster) -> Vec<String> {
    cluster.view(cluster.at).app(APP).unwrap().spec.services["web"].command.clone()
}

#[test]
fn a_server_is_rolled_back_under_each_restart_policy() {
    for restart in [Restart::OnFailure, Restart::No] {
        for order in [Sequence::StopFirst, Sequence::StartFirst] {
            let ports = vec![PortSpec { container: 80, protocol: "tcp".into(), ..PortSpec::default() }];
            let mut web = ServiceSpec { restart, ports, ..service(1, 100) };
            web.rollout.update = Some(Pace { order, failure_action: FailureAction::Rollback, ..Pace::default() });
            let mut cluster = TestCluster::new(71, 3);
            cluster.deploy(APP, vec![("web", web.clone())]);
            cluster.wait("the first version", 30_000, |cluster| cluster.running(APP) == 1);
            cluster.run(10_000);

            // The second time, the bad revision has failed before.
            for _ in 0..2 {
                cluster.deploy(APP, vec![("web", ServiceSpec { command: vec!["false".into()], ..web.clone() })]);
                cluster.run(60_000);
                assert_eq!((&command(&cluster), cluster.running(APP)), (&web.command, 1), "{restart:?} {order:?}");
            }
        }
    }
}

#[test]
fn a_finished_task_starts_again_under_restart_always() {
    let command = vec!["sleep".to_string(), "5000".to_string()];
    let worker = ServiceSpec { command, restart: Restart::OnFailure, ..service(1, 100) };
    let mut cluster = TestCluster::new(72, 3);
    cluster.deploy(APP, vec![("worker", worker.clone())]);
    cluster.run(30_000);
    assert_eq!(cluster.running(APP), 0);

    cluster.deploy(APP, vec![("worker", ServiceSpec { restart: Restart::Always, ..worker })]);
    cluster.wait("another attempt", 30_000, |cluster| cluster.running(APP) == 1);
}

#[test]
fn a_global_server_is_down_without_a_machine_but_not_once_its_tasks_have_ended() {
    let lacks_machine = |cluster: &TestCluster| {
        let findings = cluster.view(cluster.at).findings();
        findings.iter().any(|finding| finding.text.contains("has no machine to run on"))
    };
    let ports = vec![PortSpec { container: 80, protocol: "tcp".into(), ..PortSpec::default() }];
    let command = vec!["sleep".to_string(), "5000".to_string()];
    let mut web = ServiceSpec { mode: Mode::Global, restart: Restart::OnFailure, ports, command, ..service(1, 100) };

    let mut cluster = TestCluster::new(73, 3);
    cluster.deploy(APP, vec![("web", web.clone())]);
    cluster.wait("a task on each machine", 30_000, |cluster| cluster.running(APP) == 3);
    cluster.run(30_000);
    assert_eq!((cluster.running(APP), lacks_machine(&cluster)), (0, false));

    web.constraints.push("node.hostname == absent".parse().unwrap());
    cluster.deploy(APP, vec![("web", web)]);
    cluster.wait("the finding", 30_000, lacks_machine);
}
