//! Tests that a replica stays with its host paths and anonymous volumes, and that each loss of data is announced.

use rialto_protocol::event::Request;
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::volume::Bind;
use rialto_protocol::model::volume_scan::VolumeScan;
use rialto_sim::test_cluster::{TestCluster, service};

use super::restores::home;
use super::volume_presence::mounting;

fn writer(replicas: u32, cpu_millis: u64) -> ServiceSpec {
    let mut db = service(replicas, cpu_millis);
    db.container.mounts.binds.push(Bind { host: "/srv/db".into(), path: "/db".into(), ..Bind::default() });
    db
}

/// Machines that allow every bind mount.
fn cluster(seed: u64, machines: usize) -> TestCluster {
    let mut cluster = TestCluster::new(seed, machines);
    for at in 0..machines {
        let mut description = cluster.world.machines[at].description();
        description.allows = vec!["bind=/srv/*".into()];
        cluster.world.ask(at, 1_000, Request::Describe(description));
    }
    cluster.run(2_000);
    cluster
}

fn start(cluster: &mut TestCluster, db: ServiceSpec) {
    let replicas = db.replicas as usize;
    cluster.deploy("shop", vec![("db", db)]);
    cluster.run(20_000);
    assert_eq!(cluster.running("shop"), replicas);
}

fn events(cluster: &TestCluster) -> Vec<String> {
    let all = cluster.view(0).events("shop").into_iter();
    all.filter(|event| event.what == "volume").map(|event| event.text).collect()
}

fn drain(cluster: &mut TestCluster, machine: usize, on: bool) {
    cluster.world.call(machine, Request::Drain { on }).unwrap().unwrap();
    cluster.run(20_000);
}

/// Makes a machine report the anonymous volumes of its tasks.
pub fn keep_anonymous_volumes(cluster: &mut TestCluster, machine: usize, app: &str) {
    let mut scan = VolumeScan::default();
    scan.anonymous.extend(cluster.containers(machine, app).iter().map(|one| one.spec.task.clone()));
    cluster.world.report_volumes(machine, scan);
}

#[test]
fn a_replica_returns_to_its_host_path_even_after_a_long_stop() {
    let mut cluster = cluster(1, 3);
    start(&mut cluster, writer(1, 100));
    let first = home(&cluster);
    // The other machines are emptier, so they would win an ordinary auction.
    let mut neighbour = service(1, 2_000);
    neighbour.constraints.push(format!("node.hostname == m{first}").parse().unwrap());
    cluster.deploy("other", vec![("main", neighbour)]);
    for (round, stopped_ms) in [(1, 0), (2, 0), (3, 3_700_000), (4, 3_700_000)] {
        cluster.scale("shop", 0);
        cluster.run(5_000);
        // Finished claims are kept for an hour.
        cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms += stopped_ms);
        cluster.run(20_000);
        start(&mut cluster, writer(1, 100 * round));
        assert_eq!(home(&cluster), first, "round {round}");
    }
    assert_eq!(events(&cluster), [""; 0]);
}

#[test]
fn neither_a_rollout_nor_a_rebalance_spreads_replicas_away_from_their_data() {
    for has_host_path in [true, false] {
        let db = |cpu_millis| if has_host_path { writer(3, cpu_millis) } else { service(3, cpu_millis) };
        let mut cluster = cluster(2, 2);
        drain(&mut cluster, 1, true);
        start(&mut cluster, db(1_000));
        drain(&mut cluster, 1, false);
        if !has_host_path {
            assert!(!cluster.view(0).rebalance().1.is_empty(), "tasks without data would move");
            keep_anonymous_volumes(&mut cluster, 0, "shop");
            cluster.run(1_000);
        }
        assert!(cluster.view(0).rebalance().1.is_empty());
        start(&mut cluster, db(1_100));
        cluster.run(30_000);
        assert_eq!((cluster.starts("shop"), cluster.by_machine("shop")), (6, vec![3, 0]));
    }
}

#[test]
fn a_drain_and_an_event_name_the_data_that_stays_behind() {
    let mut cluster = cluster(3, 2);
    start(&mut cluster, writer(1, 100));
    let first = home(&cluster);
    keep_anonymous_volumes(&mut cluster, first, "shop");
    cluster.run(1_000);
    let warnings = cluster.view(0).drain_report(&cluster.world.machines[first].id).warnings;
    let data = "its anonymous volumes and the host path /srv/db";
    assert_eq!(warnings, [format!("shop.db.1 starts elsewhere without the data in {data} on m{first}")]);

    drain(&mut cluster, first, true);
    let next = home(&cluster);
    let [anonymous, host] = &events(&cluster)[..] else { panic!("{:?}", events(&cluster)) };
    assert!(anonymous.starts_with(&format!("moves from m{first} to m{next}, and starts with empty anonymous")));
    assert!(host.ends_with("without what it has written there to the host path /srv/db"), "{host}");
}

#[test]
fn a_deploy_that_replaces_a_volume_is_an_event() {
    let mut cluster = TestCluster::new(4, 1);
    start(&mut cluster, mounting("old"));
    start(&mut cluster, mounting("new"));
    let losses = events(&cluster).into_iter().filter(|text| text.contains("which stays in volume shop/old"));
    assert_eq!(losses.count(), 1, "{:?}", events(&cluster));
}
