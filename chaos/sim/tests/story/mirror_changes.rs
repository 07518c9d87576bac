//! Block volumes: changes of their copies and sizes, quotas, moves, conversions, restores and removal.

use rialto_protocol::Input;
use rialto_protocol::api::MoveState;
use rialto_protocol::base::ids::{ChangeId, MoveId, VolumeId};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::copies::{BlockSnapshot, Fault};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::volume_scan::VolumeScan;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_sim::test_cluster::TestCluster;

use super::mirrors::{DATA, GIB, cluster, db, holder, id_of, in_sync, mirrored, refusal, runs_on, secondary, synced};

fn sized(copies: u8, gib: u64) -> ServiceSpec {
    let mut db = db(&[("data", copies)]);
    db.container.mounts.sizes.insert("/data".into(), gib * GIB);
    db
}

/// The size that the primary of `shop/data` is ordered to have, in GiB.
fn size(cluster: &TestCluster) -> u64 {
    cluster.world.copy_order(holder(cluster, DATA), id_of(cluster, DATA)).unwrap().size / GIB
}

fn reserved(cluster: &TestCluster) -> u64 {
    cluster.view(cluster.at).machines().iter().map(|row| 100 - row.disk_bytes_free / GIB).sum()
}

fn states(cluster: &TestCluster) -> Vec<String> {
    let mut states: Vec<String> = cluster.view(cluster.at).volumes().into_iter().map(|row| row.state).collect();
    states.sort();
    states
}

fn is_block(cluster: &TestCluster, name: &str) -> bool {
    cluster.view(cluster.at).is_block_volume(&id_of(cluster, name))
}

fn limit_disk(cluster: &mut TestCluster, gib: u64) {
    let mut quota = Quota::default();
    quota.limit.set(DISK_BYTES, gib * GIB);
    cluster.set_quota("default", quota);
}

fn start_move(cluster: &mut TestCluster, to: usize) -> MoveId {
    let (id, volume) = (MoveId(u128::from(cluster.world.now_us).to_be_bytes()), id_of(cluster, DATA));
    let (source, to) = (holder(cluster, DATA), Some(cluster.world.machines[to].id));
    cluster.world.call(source, Request::VolumeMove { id, volume, to }).unwrap().unwrap();
    id
}

fn reach(cluster: &mut TestCluster, id: MoveId, state: MoveState) {
    let is_reached =
        |cluster: &TestCluster| cluster.view(cluster.at).volume_move(&id).is_some_and(|(row, _)| row.state == state);
    cluster.wait(state.word(), 60_000, is_reached);
    cluster.run(5_000);
}

fn restart(cluster: &mut TestCluster, round: u8) {
    let change = ChangeId([200 + round; 16]);
    cluster.ask(Request::Renew { change, author: "ada".into(), app: "shop".into(), service: None });
}

fn outsider(cluster: &TestCluster) -> usize {
    (0..cluster.world.machines.len()).find(|machine| !in_sync(cluster, DATA).contains(machine)).unwrap()
}

#[test]
fn a_deploy_changes_the_number_of_copies_without_a_restart() {
    let mut cluster = mirrored(cluster(1, 4), db(&[("data", 2)]));
    for copies in [3, 1, 2] {
        cluster.deploy("shop", vec![("db", db(&[("data", copies)]))]);
        synced(&mut cluster, DATA, copies.into());
        assert_eq!(cluster.world.copies_of(id_of(&cluster, DATA)), in_sync(&cluster, DATA));
        assert_eq!(reserved(&cluster), 10 * u64::from(copies));
    }
    assert_eq!(cluster.world.counts.containers, 1);
}

#[test]
fn a_size_grows_and_never_shrinks() {
    let mut cluster = mirrored(cluster(2, 3), sized(2, 4));
    let (id, primary) = (id_of(&cluster, DATA), holder(&cluster, DATA));
    cluster.world.alter_copy(primary, id, |report| report.used = 4 * GIB);
    cluster.deploy("shop", vec![("db", sized(2, 5))]);
    cluster.run(10_000);
    assert_eq!((size(&cluster), reserved(&cluster), cluster.running("shop")), (5, 10, 1));
    let spec = AppSpec { services: [("db".to_string(), sized(2, 3))].into(), single_run: false };
    let request = Request::Deploy { change: ChangeId([99; 16]), author: "ada".into(), app: "shop".into(), spec };
    let refused = refusal(&mut cluster, 0, request.into()).unwrap();
    assert!(refused.contains("volume shop/data cannot shrink from 5"), "{refused}");
}

#[test]
fn the_default_size_doubles_within_the_quota_and_the_disks() {
    let mut cluster = cluster(3, 3);
    limit_disk(&mut cluster, 19);
    cluster.deploy("shop", vec![("db", db(&[("data", 2)]))]);
    cluster.run(10_000);
    assert_eq!((cluster.running("shop"), reserved(&cluster)), (0, 0), "both copies count");
    limit_disk(&mut cluster, 41);
    synced(&mut cluster, DATA, 2);
    let (id, primary) = (id_of(&cluster, DATA), holder(&cluster, DATA));
    let mut snapshot = BlockSnapshot::default();
    snapshot.bytes = GIB;
    cluster.world.alter_copy(primary, id, |report| report.snapshots = vec![snapshot]);
    let fill = |cluster: &mut TestCluster, gib: u64| {
        cluster.world.alter_copy(primary, id, |report| report.used = gib * GIB);
        cluster.run(5_000);
        size(cluster)
    };
    assert_eq!(fill(&mut cluster, 7), 10);
    assert_eq!(fill(&mut cluster, 8), 10, "each copy has the snapshot");
    limit_disk(&mut cluster, 1_000);
    assert_eq!([8, 16, 32, 64].map(|gib| fill(&mut cluster, gib)), [20, 40, 80, 80]);
    assert_eq!(cluster.world.counts.containers, 1);
}

#[test]
fn a_volume_without_inodes_doubles_once_and_a_full_one_is_a_problem() {
    for (db, gib, grown) in [(db(&[("data", 2)]), 10, 20), (sized(2, 4), 4, 4)] {
        let mut cluster = mirrored(cluster(3, 3), db);
        let (id, primary) = (id_of(&cluster, DATA), holder(&cluster, DATA));
        let mut fill = |bytes_percent: u8, inodes_percent: u8| {
            cluster.world.alter_copy(primary, id, |report| {
                report.room.bytes = gib * GIB / 100 * 97;
                report.room.bytes_percent = bytes_percent;
                report.room.inodes_percent = inodes_percent;
            });
            cluster.run(10_000);
            (size(&cluster), cluster.view(cluster.at).remarks().concat())
        };
        assert_eq!(fill(5, 79), (gib, String::new()));
        assert_eq!(fill(5, 80), (grown, String::new()));
        let (size, remarks) = fill(93, 100);
        assert!(remarks.contains("93% of its space") && remarks.contains("100% of its inodes"), "{remarks}");
        assert_eq!((size, remarks.contains("raise its `size`")), (grown, gib == grown));
        assert_eq!(fill(5, 5), (grown, String::new()));
    }
}

#[test]
fn a_growth_that_needs_a_stop_and_a_full_copy_come_with_advice() {
    let mut cluster = mirrored(cluster(3, 2), sized(2, 4));
    let id = id_of(&cluster, DATA);
    let primary = holder(&cluster, DATA);
    let other = secondary(&cluster, DATA);
    let remarks = |cluster: &mut TestCluster| {
        cluster.run(5_000);
        cluster.view(cluster.at).remarks().concat()
    };

    cluster.world.alter_copy(primary, id, |report| (report.awaits_growth, report.room.bytes_percent) = (true, 95));
    let said = remarks(&mut cluster);
    assert!(said.contains("has not grown to") && said.contains("95% of its space; stop all its tasks"), "{said}");

    cluster.world.alter_copy(primary, id, |report| (report.awaits_growth, report.has_failed_to_grow) = (false, true));
    assert!(remarks(&mut cluster).contains("has failed to grow to"));

    cluster.world.alter_copy(primary, id, |report| report.has_failed_to_grow = false);
    cluster.world.alter_copy(other, id, |report| report.fault = Some(Fault::DiskFull));
    let said = remarks(&mut cluster);
    assert!(!said.contains("has not grown"), "{said}");
    assert!(said.contains(&format!("free disk space on m{other}, or delete files in the volume")), "{said}");
    assert_eq!(cluster.world.counts.containers, 1);
}

#[test]
fn a_release_is_refused_beside_a_copy_that_came_with_a_disk() {
    for is_restored in [true, false] {
        let mut cluster = cluster(12, 3);
        cluster.deploy("shop", vec![("db", db(&[("data", 1)]))]);
        synced(&mut cluster, DATA, 1);
        let (id, lost) = (id_of(&cluster, DATA), holder(&cluster, DATA));
        let (finder, other) = ((lost + 1) % 3, (lost + 2) % 3);
        if is_restored {
            let backup = cluster.view(other).backup();
            cluster.world = cluster.world.restore(&backup, 13, 3, 30_000);
        } else {
            cluster.world.crash(lost, true);
        }
        cluster.run(15_000);
        let mut scan = VolumeScan::default();
        scan.stray_copies.insert(id);
        cluster.world.report_volumes(finder, scan);
        cluster.run(1_000);
        let release = || Request::VolumeRelease { name: DATA.into() }.into();
        let advice = format!("rialtod export-copy DATA/volumes/copies/{}", id.hex());
        assert!(refusal(&mut cluster, other, release()).unwrap().contains(&advice));
        assert_eq!(cluster.view(other).remarks().concat().contains(&advice), is_restored);
        cluster.world.report_volumes(finder, VolumeScan::default());
        cluster.run(1_000);
        assert_eq!(refusal(&mut cluster, other, release()), None);
    }
}

#[test]
fn a_move_adds_a_copy_switches_over_and_drops_the_old_one() {
    for log in [2, 0] {
        let mut cluster = mirrored(cluster(4, 4), db(&[("data", 2), ("log", log)]));
        let (volume, kept, target) = (id_of(&cluster, DATA), secondary(&cluster, DATA), outsider(&cluster));
        let id = start_move(&mut cluster, target);
        reach(&mut cluster, id, MoveState::Done);
        assert_eq!((holder(&cluster, DATA), holder(&cluster, "shop/log")), (target, target));
        assert_eq!(cluster.world.copies_of(volume), [kept.min(target), kept.max(target)]);
        assert_eq!((cluster.containers(target, "shop").len(), cluster.world.counts.containers), (1, 2));
    }
}

#[test]
fn a_move_to_a_secondary_only_switches_over_and_a_failed_one_changes_nothing() {
    let mut cluster = mirrored(cluster(5, 4), db(&[("data", 2)]));
    let (volume, machines, target) = (id_of(&cluster, DATA), in_sync(&cluster, DATA), secondary(&cluster, DATA));
    let id = start_move(&mut cluster, target);
    reach(&mut cluster, id, MoveState::Done);
    assert_eq!((holder(&cluster, DATA), cluster.world.copies_of(volume)), (target, machines.clone()));
    let full = outsider(&cluster);
    let id = start_move(&mut cluster, full);
    cluster.wait("the target has a copy", 5_000, |cluster| cluster.world.copies_of(volume).contains(&full));
    cluster.world.alter_copy(full, volume, |report| report.fault = Some(Fault::DiskFull));
    reach(&mut cluster, id, MoveState::Failed);
    assert_eq!((cluster.world.copies_of(volume), cluster.world.counts.containers), (machines, 2));
}

#[test]
fn a_deploy_converts_in_both_directions_with_one_restart_each() {
    let mut cluster = cluster(6, 3);
    cluster.deploy("shop", vec![("db", db(&[("data", 0), ("log", 0)]))]);
    cluster.wait("the task runs", 10_000, |cluster| cluster.running("shop") == 1);
    for (round, copies) in [(1, 2), (2, 0)] {
        // The new revision needs a restart too.
        let mut db = db(&[("data", copies), ("log", copies)]);
        db.environment.insert("ROUND".into(), round.to_string());
        cluster.deploy("shop", vec![("db", db)]);
        cluster.run(30_000);
        assert_eq!([DATA, "shop/log"].map(|name| in_sync(&cluster, name).len()), [usize::from(copies); 2]);
        assert_eq!((cluster.running("shop"), cluster.world.counts.containers), (1, 1 + round));
        assert_eq!(states(&cluster).iter().filter(|state| *state == "given up").count() as u64, 2 * round);
    }
}

#[test]
fn replicas_are_converted_one_at_a_time() {
    let mut cluster = cluster(7, 3);
    let replicas = |copies| vec![("db", ServiceSpec { replicas: 3, ..db(&[("data-{{.Task.Slot}}", copies)]) })];
    cluster.deploy("shop", replicas(0));
    cluster.wait("the tasks run", 10_000, |cluster| cluster.running("shop") == 3);
    cluster.run(1_000);
    cluster.deploy("shop", replicas(2));
    cluster.wait("all are converted", 60_000, |cluster| {
        assert!(cluster.running("shop") >= 2);
        cluster.running("shop") == 3 && (1..=3).all(|slot| is_block(cluster, &format!("{DATA}-{slot}")))
    });
}

#[test]
fn a_failed_conversion_keeps_the_tasks_and_is_repeated_at_their_next_restart() {
    let mut cluster = cluster(8, 3);
    cluster.deploy("shop", vec![("db", db(&[("data", 0)]))]);
    cluster.wait("the task runs", 10_000, |cluster| cluster.running("shop") == 1);
    cluster.run(1_000);
    let machine = holder(&cluster, DATA);
    cluster.at = machine;
    cluster.world.tell(machine, Input::CopySupport(Err("/dev/fuse is missing".into())));
    cluster.deploy("shop", vec![("db", db(&[("data", 2)]))]);
    cluster.run(100_000);
    let commits = cluster.world.counts.commits;
    cluster.run(100_000);
    assert_eq!((is_block(&cluster, DATA), cluster.world.counts.commits), (false, commits));

    cluster.world.tell(machine, Input::CopySupport(Ok(())));
    cluster.run(100_000);
    assert_eq!((is_block(&cluster, DATA), cluster.world.counts.containers), (false, 1));
    let remarks = cluster.view(machine).remarks().concat();
    assert!(remarks.contains("the next attempt is when all its tasks next restart"), "{remarks}");

    restart(&mut cluster, 1);
    cluster.wait("the new volume exists", 5_000, |cluster| !cluster.view(machine).copy_reports().is_empty());
    cluster.run(50);
    let (new, ..) = cluster.view(machine).copy_reports()[0];
    cluster.world.alter_copy(machine, new, |report| report.fault = Some(Fault::DiskFull));
    cluster.run(150_000);
    assert_eq!((is_block(&cluster, DATA), reserved(&cluster), cluster.world.copies_of(new)), (false, 0, vec![]));
    assert_eq!((cluster.running("shop"), cluster.world.counts.containers), (1, 2));

    restart(&mut cluster, 2);
    synced(&mut cluster, DATA, 2);
    runs_on(&mut cluster, machine, 5_000);
    assert_eq!(cluster.world.counts.containers, 3);
}

#[test]
fn a_restored_or_created_volume_is_converted_before_its_first_task() {
    for (machines, is_restored) in [(1, true), (3, false)] {
        let mut cluster = cluster(9, machines);
        let scope = Scope::administrator("ada");
        let request = match is_restored {
            true => ClientRequest::VolumeRestored { scope, name: DATA.into(), id: VolumeId([7; 16]) },
            false => Request::VolumeMake { name: DATA.into() }.into(),
        };
        assert_eq!(refusal(&mut cluster, 0, request), None);
        cluster.deploy("shop", vec![("db", db(&[("data", 2)]))]);
        runs_on(&mut cluster, 0, 15_000);
        synced(&mut cluster, DATA, machines.min(2));
        assert_eq!((cluster.world.counts.containers, states(&cluster).len()), (1, 1));
    }
}

#[test]
fn a_removal_reaches_the_copies_on_machines_that_are_down() {
    for is_primary_up in [true, false] {
        let mut cluster = mirrored(cluster(10, 5), db(&[("data", 2)]));
        let (id, primary, other) = (id_of(&cluster, DATA), holder(&cluster, DATA), secondary(&cluster, DATA));
        let remove = || Request::VolumeRemove { id, force: true }.into();
        assert!(refusal(&mut cluster, primary, remove()).unwrap().contains("is in use by shop.db.1"));
        cluster.scale("shop", 0);
        cluster.run(5_000);
        cluster.at = if is_primary_up { primary } else { outsider(&cluster) };
        let down = if is_primary_up { vec![other] } else { vec![primary, other] };
        down.iter().for_each(|machine| cluster.world.crash(*machine, true));
        cluster.run(15_000);
        let at = cluster.at;
        assert_eq!(refusal(&mut cluster, at, remove()), None);
        assert_eq!(states(&cluster), [""; 0]);
        cluster.scale("shop", 1);
        synced(&mut cluster, DATA, 2);
        down.iter().for_each(|machine| cluster.world.start(*machine));
        cluster.wait("all copies are deleted", 30_000, |cluster| cluster.world.copies_of(id).is_empty());
        cluster.run(5_000);
        assert!(id_of(&cluster, DATA) != id && cluster.world.register_of(id).is_none());
        assert_eq!((reserved(&cluster), cluster.running("shop")), (20, 1));
    }
}

#[test]
fn a_release_gives_up_all_copies_for_good() {
    let mut cluster = mirrored(cluster(11, 5), db(&[("data", 2)]));
    let (id, primary, other) = (id_of(&cluster, DATA), holder(&cluster, DATA), secondary(&cluster, DATA));
    let (at, release) = (outsider(&cluster), || Request::VolumeRelease { name: DATA.into() }.into());
    cluster.at = at;
    cluster.world.block_lock_traffic(other);
    cluster.world.crash(primary, true);
    cluster.run(15_000);
    assert!(refusal(&mut cluster, at, release()).unwrap().contains("has a copy in sync"));
    cluster.world.crash(other, true);
    cluster.run(15_000);
    assert_eq!(refusal(&mut cluster, at, release()), None);
    synced(&mut cluster, DATA, 2);
    let new = id_of(&cluster, DATA);
    for machine in [primary, other] {
        cluster.world.start(machine);
        cluster.run(30_000);
        assert_eq!((id_of(&cluster, DATA), cluster.running("shop")), (new, 1));
    }
    assert!(new != id && cluster.world.copies_of(id).len() == 2);
    assert_eq!(states(&cluster), ["given up", "here"]);
}

#[test]
fn force_removes_no_mirror_that_an_unreachable_machine_may_use() {
    let mut cluster = mirrored(cluster(11, 5), db(&[("data", 2)]));
    let (id, at) = (id_of(&cluster, DATA), outsider(&cluster));
    for machine in [holder(&cluster, DATA), secondary(&cluster, DATA)] {
        cluster.world.crash(machine, true);
    }
    cluster.at = at;
    cluster.run(15_000);
    let refused = refusal(&mut cluster, at, Request::VolumeRemove { id, force: true }.into());
    assert!(refused.unwrap().contains("is referenced by shop/db"));
}
