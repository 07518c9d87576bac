//! Tests that the tasks which mount a service's files find it, and end before it.

use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_sim::executor::{Container, Phase};
use rialto_sim::stop_order::allow_mounts;
use rialto_sim::test_cluster::TestCluster;
use rialto_sim::world::World;

const VOLUMES: &str = "volumes: {share: {driver_opts: {type: nfs, o: addr=nfs.files.rialto.internal, device: ':/'}}}";
const CLIENT: &str = "volumes: ['share:/share'], x-rialto: {drain: 4s}";

fn deploy(cluster: &mut TestCluster, app: &str, services: &[(&str, &str)]) {
    let line = |(name, keys): &(&str, &str)| format!("  {name}: {{image: host, command: [forever], {keys}}}\n");
    let text = format!("{VOLUMES}\nservices:\n{}", services.iter().map(line).collect::<String>());
    let spec = compose::parse(&text, "compose.yaml").unwrap().spec;
    cluster.deploy(app, spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect());
}

fn tasks(cluster: &TestCluster) -> impl Iterator<Item = (&ClaimId, &Container)> {
    cluster.world.machines.iter().flat_map(|machine| &machine.executor.live)
}

/// The tasks that have mounted the server.
fn clients(cluster: &TestCluster) -> Vec<ClaimId> {
    let has_mounted =
        |task: &Container| task.spec.container.mounts.filesystems.iter().any(|one| one.service_address().is_some());
    tasks(cluster).filter(|(_, task)| has_mounted(task)).map(|(id, _)| *id).collect()
}

fn server(cluster: &TestCluster) -> Option<Phase> {
    tasks(cluster).find(|(_, task)| task.spec.task.service == "nfs").map(|(_, task)| task.phase)
}

/// A server with a client in its own app. `has_others` adds a global one in another app.
fn started(seed: u64, has_others: bool) -> TestCluster {
    let mut world = World::new(seed, 3);
    allow_mounts(&mut world);
    world.gather();
    let mut cluster = TestCluster::of(world);
    deploy(&mut cluster, "files", &[("nfs", ""), ("own", CLIENT)]);
    cluster.run(5_000);
    if has_others {
        deploy(&mut cluster, "shop", &[("other", &format!("{CLIENT}, deploy: {{mode: global}}"))]);
    }
    cluster.run(20_000);
    assert_eq!(clients(&cluster).len(), if has_others { 4 } else { 1 });
    cluster
}

fn assert_server_ends_last(cluster: &mut TestCluster, case: &str) {
    cluster.wait(case, 40_000, |cluster| {
        assert!(clients(cluster).is_empty() || server(cluster) == Some(Phase::Running), "{case}");
        server(cluster).is_none()
    });
}

#[test]
fn clients_of_any_app_end_before_a_server_that_does_not_return() {
    let change = ChangeId([99; 16]);
    let remove = Request::Remove { change, author: "test".into(), app: "files".into() };
    let stop =
        Request::Scale { change, author: "test".into(), app: "files".into(), service: Some("nfs".into()), replicas: 0 };
    for seed in 1..=3 {
        for (case, request) in [("a removal", remove.clone()), ("a stop", stop.clone())] {
            let mut cluster = started(seed, true);
            cluster.ask(request);
            assert_server_ends_last(&mut cluster, case);
            cluster.run(120_000);
            assert_eq!(tasks(&cluster).count(), 0, "{case}: the clients wait for the server");
            cluster.scale("files", 1);
            deploy(&mut cluster, "files", &[("nfs", ""), ("own", CLIENT)]);
            cluster.wait("the clients return", 60_000, |cluster| clients(cluster).len() == 4);
        }
    }
}

#[test]
fn clients_of_any_app_end_first_when_all_machines_shut_down() {
    for seed in 1..=3 {
        let mut cluster = started(seed, true);
        (0..3).for_each(|at| cluster.world.ask(at, 0, Request::ShutDown));
        assert_server_ends_last(&mut cluster, "a shutdown");
    }
}

#[test]
fn a_client_ends_first_when_one_deploy_removes_the_server_and_the_mount() {
    for seed in 1..=3 {
        let mut cluster = started(seed, false);
        deploy(&mut cluster, "files", &[("own", "")]);
        assert_server_ends_last(&mut cluster, "a deploy");
    }
}

#[test]
fn clients_keep_running_while_the_server_is_replaced() {
    let mut cluster = started(1, true);
    let before = clients(&cluster);
    deploy(&mut cluster, "files", &[("nfs", "environment: {NEW: 1}"), ("own", CLIENT)]);
    cluster.run(30_000);
    assert!(tasks(&cluster).any(|(_, task)| task.spec.environment.contains_key("NEW")));
    assert_eq!(clients(&cluster), before);
}

#[test]
fn the_name_does_not_lead_into_another_namespace() {
    let mut cluster = started(1, false);
    let mut client = cluster.view(0).app_spec("files").unwrap().services["own"].clone();
    client.address = None;
    cluster.set_quota("team", Default::default());
    cluster.deploy_in("team", "shop", vec![("stranger", client)]);
    cluster.run(10_000);
    assert_eq!(cluster.running_in("team"), 1);
    assert_eq!(clients(&cluster).len(), 1);
}
