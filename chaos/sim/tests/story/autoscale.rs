//! Autoscaling: deploys, rollbacks and manual scaling of an autoscaled service, pending tasks, and partitions.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::autoscale::Autoscale;
use rialto_protocol::model::change::ChangeKind;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_sim::World;
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";

/// A service with a target of half its reservation and a scale-down delay of 20 s.
fn web(min: u32, max: u32, cpu_millis: u64) -> ServiceSpec {
    let mut policy = Autoscale::new(min, max, 50);
    policy.scale_down_delay_ms = Some(20_000);
    ServiceSpec { autoscale: Some(policy), ..service(1, cpu_millis) }
}

fn deploy(cluster: &mut TestCluster, web: ServiceSpec) {
    cluster.deploy(APP, vec![("web", web)]);
    cluster.run(3_000);
}

fn size(cluster: &TestCluster, at: usize) -> u32 {
    cluster.view(at).app(APP).unwrap().spec.services["web"].replicas
}

fn load(cluster: &mut TestCluster, millis: u64, seconds: u64) {
    cluster.world.run_with_load(APP, millis, seconds * 1_000);
    cluster.run(1);
}

fn kinds(cluster: &TestCluster) -> Vec<ChangeKind> {
    cluster.view(0).typed_history(APP, false).unwrap().revisions.iter().map(|revision| revision.kind).collect()
}

fn explanation(cluster: &TestCluster, at: usize) -> String {
    cluster.view(at).explain(&Subject::of(APP)).unwrap().services[0].steward.join("\n")
}

#[test]
fn the_size_follows_the_load_and_survives_deploys_and_rollbacks() {
    let mut cluster = TestCluster::new(71, 3);
    deploy(&mut cluster, web(2, 8, 100));
    assert_eq!(cluster.running(APP), 2);
    load(&mut cluster, 300, 18);
    assert_eq!(cluster.running(APP), 6);
    let history = cluster.view(0).history(APP, false).unwrap().revisions;
    assert_eq!(history[1].summary, "autoscale web from 2 to 6 (CPU 150%, target 50%)");

    cluster.run(60_000);
    let commits = cluster.world.counts.commits;
    load(&mut cluster, 310, 60);
    assert_eq!(cluster.world.counts.commits, commits, "measurements are not written to the ledger");

    deploy(&mut cluster, web(2, 8, 100));
    assert_eq!(kinds(&cluster), [ChangeKind::Deploy, ChangeKind::Autoscale], "the same file changes nothing");
    deploy(&mut cluster, web(1, 4, 100));
    assert_eq!(size(&cluster, 1), 4);
    let (change, to) = (ChangeId([200; 16]), history[0].revision.clone());
    cluster.ask(Request::Rollback { change, author: "test".into(), app: APP.into(), to });
    cluster.run(5_000);
    let restored = cluster.view(1).app(APP).unwrap().spec.services["web"].clone();
    assert_eq!((restored.replicas, restored.autoscale), (4, web(2, 8, 100).autoscale));
    let started: usize = cluster.world.promises.history.all().map(|(_, runs)| runs.len()).sum();
    assert_eq!(started, 6, "new bounds restart no task");

    load(&mut cluster, 0, 15);
    assert_eq!(size(&cluster, 0), 4);
    load(&mut cluster, 0, 15);
    assert_eq!(cluster.running(APP), 2);
}

#[test]
fn a_user_sets_the_size_within_the_bounds_or_stops_the_service() {
    let mut cluster = TestCluster::new(72, 3);
    deploy(&mut cluster, web(2, 8, 100));
    for (replicas, expected) in [(5, 5), (1, 5), (9, 5), (0, 0)] {
        cluster.scale(APP, replicas);
        cluster.run(2_000);
        let reply = cluster.world.answers.pop_back().unwrap().reply;
        assert_eq!((reply.is_ok(), size(&cluster, 1)), (replicas == expected, expected), "{reply:?}");
    }
    load(&mut cluster, 1_000, 30);
    assert_eq!(cluster.running(APP), 0, "a stopped service stays stopped");
    deploy(&mut cluster, web(2, 8, 100));
    assert_eq!(cluster.running(APP), 2);
}

#[test]
fn a_service_does_not_grow_while_its_tasks_are_pending() {
    let mut cluster = TestCluster::new(73, 2);
    deploy(&mut cluster, web(1, 1_000, 3_000));
    load(&mut cluster, 1_000_000, 90);
    assert_eq!((size(&cluster, 0), cluster.running(APP)), (5, 2));
    let text = explanation(&cluster, cluster.steward(APP));
    assert!(text.contains("measured on 2 of 5; the service does not grow"), "{text}");
    load(&mut cluster, 0, 30);
    assert_eq!(size(&cluster, 0), 1);
}

#[test]
fn a_steward_in_a_minority_keeps_the_size() {
    let mut cluster = TestCluster::new(74, 3);
    deploy(&mut cluster, web(3, 6, 100));
    let steward = cluster.steward(APP);
    cluster.cut_off(steward);
    cluster.run(20_000);
    load(&mut cluster, 6_000, 120);
    assert_eq!((size(&cluster, steward), size(&cluster, (steward + 1) % 3)), (3, 6));
    assert!(explanation(&cluster, steward).contains("fewer than half"), "{}", explanation(&cluster, steward));
    cluster.world.network.mend_all();
    cluster.wait("one size", 60_000, |cluster| size(cluster, steward) == 6 && cluster.running(APP) == 6);
    assert_eq!(cluster.view(steward).conflicts(None), Vec::<String>::new());
}

#[test]
fn autoscaling_is_refused_while_an_older_peer_is_a_member() {
    let mut world = World::new(75, 3);
    world.earlier.insert(2);
    world.gather();
    let services = [("web".to_string(), web(1, 2, 100))].into();
    let spec = AppSpec { services, single_run: false };
    let request = Request::Deploy { change: ChangeId([1; 16]), author: "test".into(), app: APP.into(), spec };
    let refusal = world.call(0, request).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("x-rialto.autoscale") && refusal.contains("m2"), "{refusal}");
}

#[test]
fn the_reservations_of_sidecars_do_not_count_towards_the_target() {
    let text = "services:
  web:
    image: host
    command: [forever]
    deploy: {resources: {reservations: {cpus: '0.1'}}}
    x-rialto: {autoscale: {max: 4, cpu: 50%}}
  logs: {image: host, command: [forever], cpus: 0.2, x-rialto: {sidecar_of: web}}
  proxy: {image: host, command: [forever], x-rialto: {sidecar_of: web}}
";
    let spec = rialto_protocol::compose::parse(text, "compose.yaml").unwrap().spec;
    let mut cluster = TestCluster::new(71, 2);
    cluster.deploy(APP, spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect());
    cluster.run(3_000);
    load(&mut cluster, 100, 18);
    assert_eq!((size(&cluster, 0), cluster.running(APP)), (2, 6));
}
