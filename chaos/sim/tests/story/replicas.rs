//! Tests replicas with identity: their volumes, their order and their names.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_protocol::model::{Health, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_sim::test_cluster::TestCluster;

const WITHIN_MS: u64 = 60_000;

/// A service with a volume per replica and these further keys.
fn database(keys: &str) -> ServiceSpec {
    let text = format!(
        "services: {{db: {{image: host, command: [forever], stop_grace_period: 1s, volumes: ['data:/data'], {keys}}}}}\n\
         volumes: {{data: {{x-rialto: {{per_replica: true}}}}}}"
    );
    compose::parse(&text, "f").unwrap().spec.services["db"].clone()
}

/// The machine and the volume of each running slot.
fn homes(cluster: &TestCluster) -> BTreeMap<String, (usize, VolumeId)> {
    let mut homes = BTreeMap::new();
    for at in 0..cluster.world.machines.len() {
        for one in cluster.containers(at, "shop") {
            let slot = &one.spec.task.slot;
            homes.insert(slot.clone(), (at, one.spec.volumes[&format!("shop/data-{slot}")]));
        }
    }
    homes
}

fn runs(cluster: &mut TestCluster, count: usize) {
    cluster.wait("the replicas", WITHIN_MS, |cluster| cluster.all().get("shop").copied().unwrap_or(0) == count);
    cluster.wait("their start", WITHIN_MS, |cluster| cluster.running("shop") == count);
}

/// Whether `count` tasks run with this value of `VERSION`.
fn have_version(cluster: &TestCluster, version: &str, count: usize) -> bool {
    let all = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, "shop"));
    all.filter(|one| one.spec.environment.get("VERSION").is_some_and(|own| own == version)).count() == count
}

fn reason(cluster: &TestCluster, slot: &str) -> String {
    let rows = cluster.view(cluster.at).tasks(&TaskFilter::default());
    let pending = rows.into_iter().find(|row| row.slot == slot && row.state == "pending");
    pending.and_then(|row| row.reason).unwrap_or_default()
}

#[test]
fn replicas_spread_and_find_their_volumes_again() {
    for seed in 1..=2 {
        let mut cluster = TestCluster::new(seed, 6);
        let version = |number: u32| {
            let keys = "deploy: {replicas: 3, update_config: {order: start-first}}";
            database(&format!("environment: {{VERSION: '{number}'}}, {keys}"))
        };
        cluster.deploy("shop", vec![("db", version(1))]);
        runs(&mut cluster, 3);
        let first = homes(&cluster);
        let racks: BTreeSet<&String> =
            first.values().map(|(at, _)| &cluster.world.machines[*at].labels["rack"]).collect();
        assert_eq!(racks.len(), 3, "{first:?}");

        cluster.deploy("shop", vec![("db", version(2))]);
        cluster.wait("the rollout", WITHIN_MS, |cluster| have_version(cluster, "2", 3));
        assert_eq!(homes(&cluster), first);

        cluster.scale("shop", 1);
        runs(&mut cluster, 1);
        let users: Vec<usize> = cluster.view(0).volumes().iter().map(|volume| volume.services.len()).collect();
        assert_eq!(users, [1, 0, 0], "scaling down keeps the volumes");
        cluster.scale("shop", 6);
        runs(&mut cluster, 6);
        assert!(first.iter().all(|(slot, home)| homes(&cluster)[slot] == *home));
        assert_eq!(cluster.by_machine("shop"), [1; 6]);
    }
}

#[test]
fn a_replica_waits_for_its_machine_while_the_others_carry_on() {
    let mut cluster = TestCluster::new(3, 4);
    cluster.deploy("shop", vec![("db", database("deploy: {replicas: 3}, x-rialto: {ordered: true}"))]);
    runs(&mut cluster, 3);
    let first = homes(&cluster);
    let (dead, rebooted) = (first["1"].0, first["2"].0);
    cluster.at = first["3"].0;
    cluster.world.crash(dead, true);
    cluster.wait("the reason", WITHIN_MS, |cluster| reason(cluster, "1").contains("volume shop/data-1 is on"));
    cluster.world.crash(rebooted, true);
    cluster.world.start(rebooted);
    cluster.run(30_000);
    assert_eq!((homes(&cluster).len(), homes(&cluster).get("2")), (2, first.get("2")));

    cluster.world.call(cluster.at, Request::VolumeRelease { name: "shop/data-1".into() }).unwrap().unwrap();
    cluster.wait("a new first replica", 2 * WITHIN_MS, |cluster| homes(cluster).len() == 3);
    assert!(cluster.by_machine("shop").iter().all(|count| *count <= 1));
}

#[test]
fn the_release_of_its_volume_wakes_a_replica_that_has_waited_long() {
    // The steward's sweep comes every 30 s, so it cannot explain both results.
    for waited_ms in [120_000, 135_000] {
        let mut cluster = TestCluster::new(3, 4);
        cluster.deploy("shop", vec![("db", database("deploy: {replicas: 3}"))]);
        runs(&mut cluster, 3);
        let first = homes(&cluster);
        cluster.at = first["3"].0;
        cluster.world.crash(first["1"].0, true);
        cluster.run(waited_ms);
        assert_eq!(homes(&cluster).len(), 2);

        cluster.world.call(cluster.at, Request::VolumeRelease { name: "shop/data-1".into() }).unwrap().unwrap();
        cluster.wait("a new first replica", 10_000, |cluster| homes(cluster).len() == 3);
    }
}

#[test]
fn replicas_start_in_order_and_a_bad_first_one_can_be_replaced() {
    let mut cluster = TestCluster::new(4, 3);
    let checked = |how: &str| {
        let keys = "deploy: {replicas: 3}, x-rialto: {ordered: true}";
        database(&format!("healthcheck: {{test: [CMD, {how}, '2000']}}, {keys}"))
    };
    cluster.deploy("shop", vec![("db", checked("unfit"))]);
    runs(&mut cluster, 1);
    cluster.run(10_000);
    assert_eq!((cluster.all()["shop"], reason(&cluster, "2").as_str()), (1, "waiting for replica 1 to be healthy"));

    cluster.deploy("shop", vec![("db", checked("ready"))]);
    cluster.wait("all replicas", WITHIN_MS, |cluster| {
        let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
        let health: BTreeMap<&str, Health> = live.map(|one| (one.spec.task.slot.as_str(), one.health)).collect();
        for (previous, slot) in [("1", "2"), ("2", "3")] {
            assert!(!health.contains_key(slot) || health.get(previous) == Some(&Health::Healthy), "{health:?}");
        }
        health.len() == 3 && cluster.running("shop") == 3
    });
    assert_eq!(cluster.by_machine("shop"), [1; 3]);
}

#[test]
fn services_that_share_the_volumes_of_replicas_run_slot_by_slot_together() {
    let mut cluster = TestCluster::new(5, 4);
    let pair = || database("deploy: {replicas: 3}");
    cluster.deploy("shop", vec![("db", pair()), ("backup", pair())]);
    runs(&mut cluster, 6);
    assert_eq!(cluster.view(0).volumes().len(), 3);
    assert!(cluster.by_machine("shop").iter().all(|count| [0, 2].contains(count)));
}

#[test]
fn a_global_service_gets_a_volume_on_each_machine() {
    let mut cluster = TestCluster::new(6, 3);
    let keys = "deploy: {mode: global}, environment: {WHO: '{{.Service.Name}}@{{.Node.Hostname}} {{.Other}}'}";
    cluster.deploy("shop", vec![("db", database(keys))]);
    runs(&mut cluster, 3);
    for (slot, (at, _)) in homes(&cluster) {
        assert_eq!(slot, cluster.world.machines[at].name);
        assert_eq!(cluster.containers(at, "shop")[0].spec.environment["WHO"], format!("shop_db@{slot} {{{{.Other}}}}"));
    }
    cluster.run(2_000);
    assert!(cluster.view(0).volumes().iter().all(|volume| volume.services == ["shop/db"]));
}
