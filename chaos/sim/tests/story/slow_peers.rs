//! Tests that overload slows a peer down, and that only a peer that hangs is marked down.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_sim::slow_peers::IntakeBug;
use rialto_sim::test_cluster::{TestCluster, service};

const MACHINES: usize = 3;
const APPS: usize = 300;
/// The cost of one unit of work, in µs. The apps then keep the peers busy for over a minute.
const UNIT_US: u64 = 10_000;

/// Three slow peers, at which many apps have just arrived. Few of them fit.
fn flooded(bug: Option<IntakeBug>) -> TestCluster {
    let mut cluster = TestCluster::new(1, MACHINES);
    (0..MACHINES).for_each(|at| cluster.world.slow_down(at, UNIT_US, bug));

    for number in 0..APPS {
        let spec = AppSpec { services: [("web".to_string(), service(1, 1_000))].into(), single_run: false };
        let change = ChangeId((number as u128).to_be_bytes());
        let request = Request::Deploy { change, author: "test".into(), app: format!("app{number}"), spec };
        cluster.world.ask(number % MACHINES, number as u64, request);
    }
    cluster
}

/// The machines that a peer has marked down.
fn down(cluster: &TestCluster, at: usize) -> Vec<String> {
    let machines = cluster.view(at).machines().into_iter();
    machines.filter(|machine| machine.state == "down").map(|machine| machine.name).collect()
}

fn is_any_down(cluster: &TestCluster) -> bool {
    (0..MACHINES).any(|at| !down(cluster, at).is_empty())
}

fn is_any_overloaded(cluster: &TestCluster) -> bool {
    (0..MACHINES).any(|at| cluster.world.is_overloaded(at))
}

#[test]
fn slow_peers_report_their_overload_and_catch_up_without_marking_anyone_down() {
    let mut cluster = flooded(None);
    for is_overloaded in [true, false] {
        cluster.wait(&format!("an overload of {is_overloaded}"), 300_000, |cluster| {
            assert!(!is_any_down(cluster), "at {} ms", cluster.world.now_ms());
            is_any_overloaded(cluster) == is_overloaded
        });
    }

    assert_eq!(cluster.world.answers.iter().filter(|answer| answer.reply.is_ok()).count(), APPS);
    assert_eq!(cluster.all().len(), 12, "the machines are full");
}

#[test]
fn slow_peers_that_ignore_their_backlog_mark_each_other_down() {
    let mut cluster = flooded(Some(IntakeBug::IgnoreBacklog));
    cluster.wait("the collapse", 60_000, is_any_down);
}

#[test]
fn slow_peers_find_a_peer_whose_step_never_ends() {
    let mut cluster = flooded(None);
    cluster.run(5_000);

    cluster.world.slow_down(2, 3_600_000_000, None);
    cluster.wait("the verdict", 20_000, |cluster| (0..2).all(|at| down(cluster, at) == ["m2"]));
}
