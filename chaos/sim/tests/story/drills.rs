//! Drills: the volumes of the copy, and the machine that reads the backups.

use rialto_protocol::model::backup_target::Target;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::volume::Named;
use rialto_protocol::model::{Executor, ServiceSpec};
use rialto_sim::World;
use rialto_sim::test_cluster::TestCluster;

use super::mirrors::{DATA, GIB, cluster, db, mirrored};

fn block(gib: u64) -> ServiceSpec {
    let mut db = db(&[("data", 2)]);
    db.container.mounts.sizes.insert("/data".into(), gib * GIB);
    db
}

#[test]
fn the_copy_of_a_block_volume_is_one_unless_its_original_could_not_grow() {
    let mut cluster = mirrored(cluster(1, 3), block(10));
    cluster.deploy("drill-1", vec![("db", db(&[("data", 0)]))]);
    cluster.wait("the copy", 30_000, |cluster| cluster.running("drill-1") == 1);
    cluster.run(2_000);
    let pairs = [(DATA.to_string(), "drill-1/data".to_string())];

    let storage = cluster.view(0).drill_storage("drill-1", &pairs);
    assert_eq!(storage.sizes, [(Named::Own("data".into()), 10 * GIB)].into());
    assert_eq!(storage.blocks, ["drill-1/data"]);

    // This is enough for the copy, but not for the original's growth too.
    let mut quota = Quota::default();
    quota.limit.set(DISK_BYTES, 35 * GIB);
    cluster.set_quota("default", quota);
    cluster.run(2_000);
    let storage = cluster.view(0).drill_storage("drill-1", &pairs);
    assert!(storage.blocks.is_empty() && storage.plain[DATA].1.contains("disk quota"), "{storage:?}");
}

#[test]
fn a_drill_reads_on_another_machine_than_the_writer() {
    for machines in [1, 3] {
        let mut world = World::new(1, machines);
        world.machines.iter_mut().for_each(|machine| machine.described_executor = Executor::Container);
        world.gather();
        let mut cluster = TestCluster::of(world);
        cluster.run(2_000);
        let view = cluster.view(0);
        let writer = view.name_of(&cluster.world.machines[0].id);
        let mut source = view.backup_source_at(DATA, Target::parse("sftp:u@nas:/b").unwrap(), "key".into());
        source.machine = Some(writer.clone());

        let reader = view.drill_reader(&source).unwrap();
        assert_eq!(reader.is_some_and(|(_, name)| name != writer), machines > 1);
    }
}
