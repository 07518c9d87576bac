//! Tests what the cluster does with a machine's scan of its disks: missing, unrecorded and anonymous volumes.

use std::collections::BTreeSet;

use rialto_protocol::api::VolumeRow;
use rialto_protocol::base::ids::{TaskId, VolumeId};
use rialto_protocol::event::Request;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::volume_scan::VolumeScan;
use rialto_protocol::model::{Mode, ServiceSpec, Volume};
use rialto_sim::test_cluster::{TestCluster, service};

pub fn mounting(name: &str) -> ServiceSpec {
    let (mut service, name) = (service(1, 100), Some(Named::Own(name.into())));
    service.container.mounts.volumes = vec![VolumeMount { path: "/d".into(), name, read_only: false, no_copy: false }];
    service
}

fn report(cluster: &mut TestCluster, machine: usize, fill: impl FnOnce(&mut VolumeScan)) {
    let mut scan = VolumeScan::default();
    fill(&mut scan);
    cluster.world.report_volumes(machine, scan);
    cluster.run(1_000);
}

/// Waits for the app's only task. Returns its machine and the IDs of its volumes.
fn placed(cluster: &mut TestCluster) -> (usize, Vec<VolumeId>) {
    cluster.wait("the task", 60_000, |cluster| cluster.running("shop") == 1);
    let machine = cluster.by_machine("shop").iter().position(|count| *count == 1).unwrap();
    (machine, cluster.containers(machine, "shop")[0].spec.volumes.values().copied().collect())
}

fn restart(cluster: &mut TestCluster, machine: usize) {
    let claim = *cluster.world.machines[machine].executor.live.keys().next().unwrap();
    cluster.world.call(machine, Request::Restart(claim)).unwrap().unwrap();
    cluster.wait("the stop", 30_000, |cluster| !cluster.world.machines[machine].executor.live.contains_key(&claim));
}

#[test]
fn a_task_waits_until_its_missing_volume_is_back_or_released() {
    for (template, name) in [("data", "shop/data"), ("data-{{.Task.Slot}}", "shop/data-1")] {
        let mut cluster = TestCluster::new(1, 3);
        cluster.deploy("shop", vec![("db", mounting(template))]);
        let (home, ids) = placed(&mut cluster);
        let other = (home + 1) % 3;
        let release =
            |cluster: &mut TestCluster| cluster.world.call(other, Request::VolumeRelease { name: name.into() });
        cluster.run(1_000);
        assert!(release(&mut cluster).unwrap().is_err());
        for is_released in [false, true] {
            report(&mut cluster, home, |scan| scan.missing.extend(&ids));
            assert_eq!(cluster.running("shop"), 1, "a running task still has its data open");
            restart(&mut cluster, home);
            cluster.run(30_000);
            assert_eq!((cluster.running("shop"), cluster.view(other).volumes()[0].state.as_str()), (0, "missing"));
            let warnings = cluster.view(other).status().warnings;
            let reason = format!("shop.db is pending: the data of volume {name} is missing on m{home}");
            assert!(matches!(&warnings[..], [only] if only.starts_with(&reason)), "{warnings:?}");
            let findings = cluster.view(other).findings();
            let shortage = findings.iter().find(|finding| finding.kind == "service_down").unwrap();
            assert!(template != "data" || shortage.cause == Some(("volume_damaged", name.into())), "{shortage:?}");
            match is_released {
                true => assert!(release(&mut cluster).unwrap().is_ok()),
                false => report(&mut cluster, home, |_| ()),
            }
            assert_eq!(placed(&mut cluster).1 == ids, !is_released);
        }
    }
}

#[test]
fn a_volume_on_the_disk_is_recorded_again_and_takes_no_name_that_is_in_use() {
    let mut cluster = TestCluster::new(2, 3);
    let forgotten = Volume { id: VolumeId([1; 16]), name: "shop/data".into(), made_at: 1, given_up: false };
    report(&mut cluster, 2, |scan| scan.forgotten.push(forgotten.clone()));
    cluster.deploy("shop", vec![("db", mounting("data"))]);
    assert_eq!(placed(&mut cluster), (2, vec![forgotten.id]));

    report(&mut cluster, 1, |scan| scan.unknown.push((VolumeId([2; 16]), "shop/data".into())));
    let states: Vec<String> = cluster.view(0).volumes().into_iter().map(|row| row.state).collect();
    assert_eq!(states, ["given up", "here"]);
    assert_eq!(placed(&mut cluster), (2, vec![forgotten.id]));

    // A scan that overlaps a removal does not undo it.
    cluster.world.call(1, Request::VolumeRemove { id: VolumeId([2; 16]), force: false }).unwrap().unwrap();
    report(&mut cluster, 1, |scan| scan.unknown.push((VolumeId([2; 16]), "shop/data".into())));
    assert_eq!(cluster.view(0).volumes().len(), 1);

    // The volume's disk is moved to another machine.
    cluster.world.crash(2, true);
    report(&mut cluster, 0, |scan| scan.unknown.push((forgotten.id, "shop/data".into())));
    cluster.run(20_000);
    assert_eq!(cluster.running("shop"), 0);
    let peer = cluster.world.machines[2].id;
    cluster.world.call(0, Request::Depart { peer, force: false, last: None }).unwrap().unwrap();
    assert_eq!(placed(&mut cluster), (0, vec![forgotten.id]));
}

#[test]
fn a_renamed_machine_keeps_the_volume_of_its_global_task() {
    let mut cluster = TestCluster::new(3, 1);
    cluster.deploy("shop", vec![("db", ServiceSpec { mode: Mode::Global, ..mounting("data-{{.Task.Slot}}") })]);
    let before = placed(&mut cluster);
    cluster.world.crash(0, false);
    let mut renamed = cluster.world.machines[0].description();
    renamed.name = "other".into();
    cluster.world.machines[0].own = Some(renamed);
    cluster.world.start(0);
    cluster.wait("the new slot", 60_000, |cluster| {
        assert!(cluster.all().values().all(|count| *count == 1), "two tasks write to the volume");
        cluster.containers(0, "shop").iter().any(|one| one.spec.task.slot == "other")
    });
    assert_eq!(placed(&mut cluster), before);
    assert_eq!(cluster.view(0).volumes()[0].name, "shop/data-other");
}

#[test]
fn a_replica_prefers_its_anonymous_volumes_and_leaves_them_when_it_must_move() {
    let mut cluster = TestCluster::new(4, 4);
    cluster.deploy("shop", vec![("db", service(1, 100))]);
    let (home, _) = placed(&mut cluster);
    let task = cluster.containers(home, "shop")[0].spec.task.clone();
    let keep =
        |cluster: &mut TestCluster, machine| report(cluster, machine, |scan| scan.anonymous.extend([task.clone()]));
    let is_obsolete = |cluster: &TestCluster, machine, task: &TaskId| {
        !cluster.view(machine).obsolete_anonymous_volumes(BTreeSet::from([task.clone()])).is_empty()
    };
    keep(&mut cluster, home);
    for _ in 0..6 {
        restart(&mut cluster, home);
        assert_eq!(placed(&mut cluster).0, home);
    }
    cluster.scale("shop", 0);
    cluster.wait("the stop", 30_000, |cluster| cluster.all().is_empty());
    assert!(!is_obsolete(&cluster, home, &task));
    cluster.deploy("shop", vec![("db", service(1, 200))]);
    assert_eq!(placed(&mut cluster).0, home);
    assert!(is_obsolete(&cluster, home, &TaskId { slot: "2".into(), ..task.clone() }));

    cluster.world.call(home, Request::Drain { on: true }).unwrap().unwrap();
    cluster.wait("the drain", 60_000, |cluster| cluster.world.machines[home].executor.live.is_empty());
    let (next, _) = placed(&mut cluster);
    assert!(!is_obsolete(&cluster, home, &task), "the new machine has not reported the move");
    keep(&mut cluster, next);
    assert!(is_obsolete(&cluster, home, &task) && !is_obsolete(&cluster, next, &task));

    cluster.deploy("shop", vec![("web", service(1, 100))]);
    cluster.wait("the removal", 60_000, |cluster| is_obsolete(cluster, next, &task));
}

#[test]
fn the_old_claim_of_a_returning_machine_does_not_delete_newer_anonymous_volumes() {
    let mut cluster = TestCluster::new(5, 3);
    cluster.deploy("shop", vec![("db", service(1, 100))]);
    let (home, _) = placed(&mut cluster);
    let task = cluster.containers(home, "shop")[0].spec.task.clone();
    report(&mut cluster, home, |scan| scan.anonymous.extend([task.clone()]));
    cluster.world.crash(home, true);
    let (next, _) = placed(&mut cluster);
    report(&mut cluster, next, |scan| scan.anonymous.extend([task.clone()]));
    let claim = *cluster.world.machines[next].executor.live.keys().next().unwrap();
    cluster.at = next;
    cluster.scale("shop", 0);
    cluster.wait("the stop", 30_000, |cluster| !cluster.world.machines[next].executor.live.contains_key(&claim));
    cluster.run(5_000);

    cluster.world.start(home);
    for _ in 0..5_000 {
        cluster.run(1);
        assert!(cluster.view(next).obsolete_anonymous_volumes(BTreeSet::from([task.clone()])).is_empty());
    }
}

#[test]
fn the_volume_of_a_stopped_replica_has_a_warning() {
    let mut cluster = TestCluster::new(6, 1);
    cluster.deploy("shop", vec![("db", ServiceSpec { replicas: 2, ..mounting("data-{{.Task.Slot}}") })]);
    cluster.wait("the tasks", 60_000, |cluster| cluster.running("shop") == 2);
    for (replicas, expected) in [(2, [(1, 0), (1, 0)]), (1, [(1, 0), (0, 1)]), (0, [(1, 0), (1, 0)])] {
        cluster.scale("shop", replicas);
        cluster.run(5_000);
        let view = cluster.view(0);
        let of = |row: &VolumeRow| view.volume_dependents(&VolumeId::from_hex(&row.id).unwrap());
        let found: Vec<_> = view.volumes().iter().map(of).collect();
        assert_eq!(found.iter().map(|one| (one.dependents.len(), one.warnings.len())).collect::<Vec<_>>(), expected);
        assert!(found.iter().flat_map(|one| &one.warnings).all(|text| text.contains("stopped replica of shop.db")));
    }
}

#[test]
fn only_force_removes_the_volume_of_a_stopped_service() {
    for name in ["data", "data-{{.Task.Slot}}"] {
        let mut cluster = TestCluster::new(7, 1);
        cluster.deploy("shop", vec![("db", mounting(name))]);
        let id = placed(&mut cluster).1[0];
        cluster.scale("shop", 0);
        cluster.run(5_000);
        assert_eq!(cluster.view(0).volume_dependents(&id).names(), "shop.db (stopped)");
        let refusal = cluster.world.call(0, Request::VolumeRemove { id, force: false }).unwrap().unwrap_err();
        assert!(refusal.to_string().contains("is referenced by shop/db (stopped)"), "{refusal}");
        cluster.world.call(0, Request::VolumeRemove { id, force: true }).unwrap().unwrap();
        assert_eq!(cluster.view(0).volumes(), []);
    }
}
