//! Tests the one-off tasks that are based on a service: their volumes, networks and names.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_protocol::model::volume::Named;
use rialto_protocol::model::{AppSpec, TaskSpec};
use rialto_sim::World;
use rialto_sim::test_cluster::TestCluster;

const SHOP: &str = "services:
  web: {image: host, command: [forever], scale: 2, hostname: front, ports: ['8080:80'], networks: [front, back],
        volumes: ['data:/data']}
  db: {image: host, command: [forever], networks: [back]}
  vault: {image: host, command: [forever], networks: [safe]}
  agent: {image: host, command: [forever], network_mode: 'service:vault'}
networks: {front: {}, back: {}, safe: {}}
volumes: {data: {x-rialto: {per_replica: true}}}
";

fn shop() -> AppSpec {
    compose::parse(SHOP, "compose.yaml").unwrap().spec
}

fn run_of(service: &str, slot: &str) -> AppSpec {
    AppSpec {
        services: [("run".into(), shop().one_off("shop", service, slot, true).unwrap())].into(),
        single_run: true,
    }
}

fn deploy(world: &mut World, app: &str, spec: AppSpec) -> Result<(), String> {
    let change = ChangeId([app.len() as u8; 16]);
    let request = Request::Deploy { change, author: "ada".into(), app: app.into(), spec };
    world.call(0, request).unwrap().map(drop).map_err(|refusal| refusal.to_string())
}

fn started() -> TestCluster {
    let mut cluster = TestCluster::new(1, 4);
    deploy(&mut cluster.world, "shop", shop()).unwrap();
    cluster.wait("the services", 60_000, |cluster| cluster.running("shop") == 5);
    cluster
}

/// The machine and the spec of a live task.
fn find(cluster: &TestCluster, task: &str) -> (usize, TaskSpec) {
    let app = task.split('.').next().unwrap();
    let mut all = (0..4).flat_map(|at| cluster.containers(at, app).into_iter().map(move |one| (at, &one.spec)));
    all.find(|(_, spec)| spec.task.to_string() == task).map(|(at, spec)| (at, TaskSpec::clone(spec))).expect(task)
}

#[test]
fn a_one_off_task_has_the_volumes_and_names_of_its_service_but_no_traffic() {
    let mut cluster = started();
    deploy(&mut cluster.world, "migrate", run_of("web", "2")).unwrap();
    cluster.wait("the run", 30_000, |cluster| cluster.running("migrate") == 1);
    cluster.run(2_000);
    let ((home, replica), (at, task)) = (find(&cluster, "shop.web.2"), find(&cluster, "migrate.run.1"));
    assert_eq!((at, &task.volumes), (home, &replica.volumes));

    let (view, address) = (cluster.view(at), task.address.unwrap());
    let client = view.name_client(address).unwrap().task;
    assert!(view.resolve_for(&client, "db").is_some() && view.resolve_for(&client, "vault").is_none());
    let apps = view.network_apps(None);
    assert_eq!(apps["migrate"].members.keys().collect::<Vec<_>>(), ["shared shop_back", "shared shop_front"]);
    assert!(apps["migrate"].services.is_empty());
    assert!(apps["shop"].services.iter().all(|service| !service.tasks.contains(&address)));

    // The task has the service's host name, and does not inherit its traffic when the service stops.
    let db = find(&cluster, "shop.db.1").1.task;
    let (change, service) = (ChangeId([99; 16]), Some("web".into()));
    cluster.ask(Request::Scale { change, author: "ada".into(), app: "shop".into(), service, replicas: 0 });
    cluster.wait("the stop", 60_000, |cluster| cluster.running("shop") == 3);
    cluster.run(20_000);
    assert!(cluster.view(at).resolve_for(&db, "front").is_none());
    assert_eq!(cluster.running("migrate"), 1);
}

#[test]
fn a_one_off_task_joins_the_network_that_its_service_joins() {
    let mut cluster = started();
    deploy(&mut cluster.world, "probe", run_of("agent", "1")).unwrap();
    cluster.wait("the run", 30_000, |cluster| cluster.running("probe") == 1);
    let ((home, owner), (at, task)) = (find(&cluster, "shop.vault.1"), find(&cluster, "probe.run.1"));
    assert_eq!((at, task.address), (home, owner.address));
    let alone = shop().one_off("shop", "agent", "1", false).unwrap();
    assert_eq!((alone.container.network.shared_with, alone.networks), (None, vec!["shop_safe".to_string()]));
}

#[test]
fn only_a_single_run_may_refer_to_the_objects_of_its_base_service() {
    let mut run = run_of("web", "1");
    let mut task = run.services["run"].clone();
    assert_eq!((task.container.fault(), run.network_fault(&task)), (None, None));
    run.single_run = false;
    assert!(run.network_fault(&task).is_some());
    task.container.mounts.volumes[0].name = Some(Named::Shared { name: "blog/data".into(), external: false });
    assert!(task.container.fault().is_some());
}

#[test]
fn a_cluster_with_an_older_peer_refuses_a_one_off_task() {
    let mut world = World::new(1, 2);
    world.earlier.insert(1);
    world.gather();
    assert!(deploy(&mut world, "migrate", run_of("db", "1")).unwrap_err().contains("rialto run --service"));
}
