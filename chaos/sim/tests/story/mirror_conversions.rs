//! Conversions to mirrors: which tasks restart and how often, and when the plain volume is deleted.

use rialto_protocol::api::VolumeDeletion;
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::kind::Condition;
use rialto_protocol::model::snapshots::{Origin, Snapshot, SnapshotRecord};
use rialto_sim::test_cluster::TestCluster;

use super::mirrors::{DATA, cluster, db, holder, id_of, refusal, secondary, synced};

const STATIC: &str = "shop/static";
const MEDIA: &str = "shop/media";

/// Two services with a volume each, and a third that depends on them and mounts both.
fn site(static_copies: u8, media_copies: u8) -> Vec<(&'static str, ServiceSpec)> {
    let files = ("static", static_copies);
    let media = ("media", media_copies);
    let depends_on = ["nginx", "worker"].map(|name| (name.to_string(), Condition::ServiceStarted)).into();
    vec![("nginx", db(&[files])), ("worker", db(&[media])), ("web", ServiceSpec { depends_on, ..db(&[files, media]) })]
}

/// Starts the site on plain volumes.
fn plain_site(seed: u64) -> TestCluster {
    let mut cluster = cluster(seed, 3);
    for name in [STATIC, MEDIA] {
        assert_eq!(refusal(&mut cluster, 0, Request::VolumeMake { name: name.into() }.into()), None);
    }
    cluster.run(1_000);
    cluster.deploy("shop", site(0, 0));
    cluster.wait("the tasks run", 20_000, |cluster| cluster.running("shop") == 3);
    cluster.run(1_000);
    cluster
}

#[test]
fn a_first_deploy_starts_each_task_once() {
    for seed in 1..=8 {
        let mut cluster = cluster(seed, 3);
        // An older client creates plain volumes, and so does a deploy that fills them.
        let is_block = seed % 4 == 0;
        for name in [STATIC, MEDIA] {
            let request = match is_block {
                true => {
                    ClientRequest::MakeBlockVolume { scope: Scope::administrator("ada"), name: name.into(), size: 0 }
                }
                false => Request::VolumeMake { name: name.into() }.into(),
            };
            assert_eq!(refusal(&mut cluster, 0, request), None);
        }
        cluster.run(1_000);
        let created = id_of(&cluster, STATIC);

        cluster.deploy("shop", site(2, 2));
        synced(&mut cluster, STATIC, 2);
        synced(&mut cluster, MEDIA, 2);
        cluster.run(10_000);
        assert_eq!((cluster.running("shop"), cluster.starts("shop")), (3, 3), "seed {seed}");
        assert_eq!(id_of(&cluster, STATIC) == created, is_block, "seed {seed}");
    }
}

#[test]
fn conversions_and_a_rollout_share_one_restart() {
    for seed in 1..=6 {
        let mut cluster = plain_site(seed);
        let mut services = site(2, 2);
        if seed % 2 == 0 {
            for (_, service) in &mut services {
                service.environment.insert("RELEASE".into(), "2".into());
            }
        }

        cluster.deploy("shop", services);
        synced(&mut cluster, STATIC, 2);
        synced(&mut cluster, MEDIA, 2);
        cluster.run(60_000);
        assert_eq!((cluster.running("shop"), cluster.starts("shop")), (3, 6), "seed {seed}");
    }
}

#[test]
fn a_conversion_restarts_only_the_tasks_that_mount_the_volume() {
    let mut cluster = plain_site(1);
    cluster.deploy("shop", site(2, 0));
    synced(&mut cluster, STATIC, 2);
    cluster.run(20_000);
    assert_eq!((cluster.running("shop"), cluster.starts("shop")), (3, 5));
}

#[test]
fn a_conversion_does_not_wait_for_a_dependency_that_waits_for_it() {
    let mut cluster = cluster(1, 3);
    cluster.deploy("shop", vec![("web", db(&[("data", 0)]))]);
    cluster.wait("the task runs", 10_000, |cluster| cluster.running("shop") == 1);
    cluster.run(1_000);

    let depends_on = [("setup".to_string(), Condition::ServiceStarted)].into();
    let mut web = ServiceSpec { depends_on, ..db(&[("data", 2)]) };
    web.environment.insert("RELEASE".into(), "2".into());
    cluster.deploy("shop", vec![("setup", db(&[("data", 2)])), ("web", web)]);
    cluster.run(60_000);
    assert_eq!((cluster.running("shop"), cluster.starts("shop")), (2, 3));
}

/// Converts the volume of a running task. Returns the ID of the plain volume.
fn converted(seed: u64, copies: u8) -> (TestCluster, VolumeId) {
    let mut cluster = cluster(seed, 3);
    cluster.deploy("shop", vec![("db", db(&[("data", 0)]))]);
    cluster.wait("the task runs", 10_000, |cluster| cluster.running("shop") == 1);
    cluster.run(1_000);
    let plain = id_of(&cluster, DATA);
    cluster.at = holder(&cluster, DATA);

    cluster.deploy("shop", vec![("db", db(&[("data", copies)]))]);
    synced(&mut cluster, DATA, copies.into());
    cluster.run(35_000);
    (cluster, plain)
}

fn exists(cluster: &TestCluster, id: VolumeId) -> bool {
    cluster.view(cluster.at).volume(&id.hex(), None).is_ok()
}

fn deletion(cluster: &TestCluster, id: VolumeId) -> Option<VolumeDeletion> {
    let mut volumes = cluster.view(cluster.at).volume_list().volumes.into_iter();
    volumes.find(|volume| volume.row.id == id.hex())?.deletion
}

/// Advances all clocks, and leaves time for a deletion.
fn pass_hours(cluster: &mut TestCluster, hours: u8) {
    for machine in &mut cluster.world.machines {
        machine.wall_offset_ms += i64::from(hours) * 3_600_000;
    }
    cluster.run(100_000);
}

#[test]
fn the_plain_volume_is_deleted_a_day_after_its_mirror_was_verified() {
    let (mut cluster, plain) = converted(1, 2);
    let planned = deletion(&cluster, plain).unwrap();
    assert!(planned.at.is_some() && planned.blocker.is_none(), "{planned:?}");

    let machine = cluster.at;
    cluster.world.crash(machine, false);
    cluster.world.start(machine);
    pass_hours(&mut cluster, 23);
    assert_eq!(deletion(&cluster, plain), Some(planned));

    pass_hours(&mut cluster, 1);
    assert!(!exists(&cluster, plain));
    assert_eq!((cluster.view(machine).volumes().len(), cluster.running("shop")), (1, 1));
}

#[test]
fn the_plain_volume_stays_while_anything_is_wrong() {
    let (mut cluster, plain) = converted(2, 2);
    let machine = cluster.at;
    let other = secondary(&cluster, DATA);
    let mirror = id_of(&cluster, DATA);
    let expect_blocker = |cluster: &mut TestCluster, blocker: &str| {
        cluster.run(5_000);
        pass_hours(cluster, 25);
        let planned = deletion(cluster, plain).unwrap();
        assert!(planned.blocker.as_ref().is_some_and(|text| text.contains(blocker)), "{planned:?}");
    };

    cluster.world.alter_copy(other, mirror, |report| report.scrub.percent = 50);
    expect_blocker(&mut cluster, "no scrub has verified");
    cluster.world.alter_copy(other, mirror, |report| (report.scrub.percent, report.scrub.damaged) = (100, 1));
    expect_blocker(&mut cluster, "damaged");

    let snapshot = Snapshot::new(1, cluster.world.wall_ms(), Origin::Request);
    cluster.world.report_snapshots(machine, plain, SnapshotRecord::new(vec![snapshot], None));
    cluster.world.alter_copy(other, mirror, |report| report.scrub.damaged = 0);
    expect_blocker(&mut cluster, "snapshots");

    let replaced = Snapshot::new(2, cluster.world.wall_ms(), Origin::Restore);
    cluster.world.report_snapshots(machine, plain, SnapshotRecord::new(vec![replaced], None));
    expect_blocker(&mut cluster, "a restore");

    cluster.world.crash(other, true);
    cluster.world.report_snapshots(machine, plain, SnapshotRecord::default());
    expect_blocker(&mut cluster, "not healthy");

    cluster.world.start(other);
    cluster.wait("the deletion", 200_000, |cluster| !exists(cluster, plain));
}

#[test]
fn the_plain_volume_stays_while_a_copy_cannot_be_mounted() {
    let (mut cluster, plain) = converted(4, 2);
    let primary = cluster.at;
    for machine in (0..3).filter(|machine| *machine != primary) {
        cluster.world.set_copy_support(machine, Err("it has no FUSE".into()));
    }
    cluster.run(5_000);

    pass_hours(&mut cluster, 25);
    let planned = deletion(&cluster, plain).unwrap();
    assert!(planned.blocker.as_ref().is_some_and(|text| text.contains("not healthy")), "{planned:?}");
}

#[test]
fn other_leftovers_stay() {
    // One copy is no mirror. A conversion back ends the mirror, and leaves that too.
    for (copies, volumes) in [(1, 2), (2, 3)] {
        let (mut cluster, plain) = converted(3, copies);
        if copies == 2 {
            cluster.deploy("shop", vec![("db", db(&[("data", 0)]))]);
            cluster.run(30_000);
        }

        pass_hours(&mut cluster, 25);
        assert_eq!((exists(&cluster, plain), deletion(&cluster, plain)), (true, None));
        assert_eq!(cluster.view(cluster.at).volumes().len(), volumes);
    }
}
