//! Tests that the largest allowed apps start tasks at a bounded rate and leave room for other work.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::Request;
use rialto_protocol::model::{Condition, Resources, Restart, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

fn tiny(replicas: u32, command: &str) -> ServiceSpec {
    ServiceSpec { command: vec![command.into()], reservations: Resources::of(1, 1), ..service(replicas, 1) }
}

#[test]
fn a_crash_loop_starts_tasks_at_a_low_rate_and_delays_no_other_app() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy("loop", vec![("crash", tiny(3_000, "false"))]);
    cluster.run(2_000);
    let before = cluster.world.counts.containers;
    cluster.run(5_000);
    let started = cluster.world.counts.containers - before;
    assert!((100..=3 * (200 + 5 * 50)).contains(&started), "{started} starts in 5 s");

    cluster.deploy("web", vec![("web", tiny(100, "forever"))]);
    cluster.wait("the healthy app", 1_000, |cluster| cluster.running("web") == 100);
}

#[test]
fn many_services_wait_for_a_huge_array_whose_requested_runs_are_limited() {
    let mut cluster = TestCluster::new(1, 1);
    let array = ServiceSpec { restart: Restart::No, ..service(90_000, 4_000) };
    let after = ServiceSpec {
        depends_on: [("array".to_string(), Condition::ServiceCompletedSuccessfully)].into(),
        ..tiny(1, "forever")
    };
    let names: Vec<String> = (0..300).map(|number| format!("after{number}")).collect();
    let dependents = names.iter().map(|name| (name.as_str(), after.clone()));
    cluster.deploy("huge", dependents.chain([("array", array)]).collect());
    cluster.wait("the first task", 5_000, |cluster| cluster.running("huge") == 1);
    cluster.run(100);
    assert_eq!(cluster.view(0).status().tasks_pending, 90_299);

    for ticket in [100, 101] {
        let (change, author) = (ChangeId([ticket as u8; 16]), "test".to_string());
        cluster.world.ask(0, ticket, Request::Run { change, author, app: "huge".into(), service: "array".into() });
    }
    cluster.run(100);
    let reply = |ticket: u64| &cluster.world.answers.iter().find(|answer| answer.ticket == ticket).unwrap().reply;
    assert!(reply(100).is_ok());
    assert!(
        matches!(reply(101), Err(RequestError::Denied(why)) if why.contains("90000 unfinished")),
        "{:?}",
        reply(101)
    );
}
