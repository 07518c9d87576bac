//! Tests that a global service gets its room on a new machine before the tasks that wait.

use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Mode, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

use super::mirrors;

/// The machine that joins late.
const NEW: usize = 2;

fn agent() -> Vec<(&'static str, ServiceSpec)> {
    vec![("main", ServiceSpec { mode: Mode::Global, ..service(1, 1_000) })]
}

/// Fills the two machines, which run a global task each. Enough tasks are left waiting to fill another.
fn fill(cluster: &mut TestCluster) {
    cluster.deploy("web", vec![("main", service(12, 1_000))]);
    cluster.wait("the cluster is full", 30_000, |cluster| cluster.running("web") == 6);
    cluster.run(5_000);
}

#[test]
fn a_global_service_starts_on_a_machine_that_joins_a_full_cluster() {
    for seed in 1..=4 {
        let mut cluster = TestCluster::with_spares(seed, 2, 1);
        cluster.deploy("agent", agent());
        cluster.wait("the global tasks run", 30_000, |cluster| cluster.running("agent") == 2);
        fill(&mut cluster);

        cluster.world.join(NEW, cluster.world.now_ms() + 100);
        cluster.wait("the new machine is shared", 50_000, |cluster| {
            cluster.running("agent") == 3 && cluster.running("web") == 9
        });
    }
}

#[test]
fn a_global_service_returns_to_a_machine_whose_drain_ends() {
    for seed in 1..=4 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.world.call(NEW, Request::Drain { on: true }).unwrap().unwrap();
        cluster.run(2_000);
        cluster.deploy("agent", agent());
        cluster.wait("the global tasks run", 30_000, |cluster| cluster.running("agent") == 2);
        fill(&mut cluster);

        cluster.world.call(NEW, Request::Drain { on: false }).unwrap().unwrap();
        cluster.wait("the machine is shared", 50_000, |cluster| {
            cluster.running("agent") == 3 && cluster.running("web") == 9
        });
    }
}

#[test]
fn a_global_service_that_cannot_start_gives_its_room_up() {
    let mut cluster = TestCluster::with_spares(1, 2, 1);
    let mut quota = Quota::default();
    quota.limit.set(CPU_MILLIS, 2_000);
    cluster.set_quota("team", quota);
    cluster.deploy_in("team", "agent", agent());
    cluster.wait("the global tasks run", 30_000, |cluster| cluster.running_in("team") == 2);
    fill(&mut cluster);

    cluster.world.join(NEW, cluster.world.now_ms() + 100);
    cluster.run(40_000);
    assert_eq!(cluster.running("web"), 9, "the room is kept at first");

    cluster.wait("the room is released", 60_000, |cluster| cluster.running("web") == 10);
    assert_eq!(cluster.running_in("team"), 2);
}

#[test]
fn the_room_is_not_kept_from_a_task_that_returns_to_its_volume() {
    let mut cluster = mirrors::cluster(1, 3);
    let mut db = service(1, 3_500);
    let name = Some(Named::Own("data".into()));
    db.container.mounts.volumes.push(VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false });
    cluster.deploy("shop", vec![("db", db)]);
    cluster.wait("the database runs", 30_000, |cluster| cluster.running("shop") == 1);
    let home = cluster.by_machine("shop").iter().position(|tasks| *tasks == 1).unwrap();
    cluster.world.call(home, Request::Drain { on: true }).unwrap().unwrap();
    cluster.wait("the database stops", 60_000, |cluster| cluster.running("shop") == 0);

    // The quota keeps the global service out of the contest, so only its room could delay the database.
    let mut quota = Quota::default();
    quota.limit.set(CPU_MILLIS, 2_000);
    cluster.set_quota("team", quota);
    cluster.deploy_in("team", "agent", agent());
    cluster.wait("the global tasks run", 30_000, |cluster| cluster.running_in("team") == 2);

    // A stopped task keeps a room of its own for five minutes.
    cluster.run(320_000);
    cluster.world.call(home, Request::Drain { on: false }).unwrap().unwrap();
    cluster.wait("the database returns", 45_000, |cluster| cluster.running("shop") == 1);
}
