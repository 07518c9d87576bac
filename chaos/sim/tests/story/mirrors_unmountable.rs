//! Copies on machines that cannot mount block volumes.

use rialto_protocol::api::{MIRROR_DEGRADED, MIRROR_HEALTHY, MirrorStatus};
use rialto_protocol::event::Request;
use rialto_protocol::model::copies::Fault;
use rialto_sim::test_cluster::TestCluster;

use super::mirrors::{DATA, cluster, db, holder, id_of, in_sync, mirrored, runs_on, secondary, synced};

const REASON: &str = "it has no loop devices; run `modprobe loop`";

/// A mirror with two copies on three machines. Returns its primary, its secondary and the third machine too.
fn pair(seed: u64) -> (TestCluster, usize, usize, usize) {
    let cluster = mirrored(cluster(seed, 3), db(&[("data", 2)]));
    let primary = holder(&cluster, DATA);
    let second = secondary(&cluster, DATA);
    (cluster, primary, second, 3 - primary - second)
}

fn disable(cluster: &mut TestCluster, machine: usize) {
    cluster.world.set_copy_support(machine, Err(REASON.into()));
}

/// The state as a machine with a copy sees it.
fn status(cluster: &TestCluster, machine: usize) -> MirrorStatus {
    cluster.view(machine).own_mirrors().remove(0).1
}

fn is_stored_on(cluster: &TestCluster, mut machines: Vec<usize>) -> bool {
    machines.sort_unstable();
    in_sync(cluster, DATA) == machines && cluster.world.copies_of(id_of(cluster, DATA)) == machines
}

#[test]
fn a_copy_that_cannot_be_mounted_is_reported_and_replaced() {
    let (mut cluster, primary, second, third) = pair(1);
    disable(&mut cluster, second);
    cluster.run(3_000);

    let degraded = status(&cluster, primary);
    assert!(degraded.state == MIRROR_DEGRADED && degraded.problems[0].contains(REASON), "{degraded:?}");
    let view = cluster.view(primary);
    assert_eq!(view.successor(&id_of(&cluster, DATA)), None);
    assert!(view.machine_ties(&|_, _| Vec::new()).iter().any(|tie| tie.object.contains(REASON)));
    let refusal = view.plan_promotion(DATA, Some(cluster.world.machines[second].id), false).unwrap_err();
    assert!(refusal.to_string().contains(REASON), "{refusal}");

    cluster.wait("the copy has moved", 60_000, |cluster| {
        assert!(in_sync(cluster, DATA).len() >= 2, "the old copy left before the new one was in sync");
        is_stored_on(cluster, vec![primary, third])
    });
    cluster.run(3_000);
    assert_eq!((status(&cluster, primary).state.as_str(), cluster.world.counts.containers), (MIRROR_HEALTHY, 1));
}

#[test]
fn a_passing_fault_moves_no_copy_and_stops_no_task() {
    let (mut cluster, primary, second, _) = pair(2);
    for machine in [primary, second] {
        disable(&mut cluster, machine);
        cluster.run(15_000);
        assert!(status(&cluster, primary).problems.concat().contains(REASON));
        cluster.world.set_copy_support(machine, Ok(()));
        cluster.run(60_000);
    }
    assert!(is_stored_on(&cluster, vec![primary, second]));
    assert_eq!(cluster.world.counts.containers, 1);
}

#[test]
fn without_another_machine_the_copy_stays_and_a_drain_waits() {
    let (mut cluster, primary, second, third) = pair(3);
    disable(&mut cluster, second);
    disable(&mut cluster, third);
    cluster.at = primary;
    cluster.ask(Request::Drain { on: true });
    cluster.run(700_000);
    assert!(is_stored_on(&cluster, vec![primary, second]));
    assert_eq!((holder(&cluster, DATA), cluster.running("shop"), cluster.world.counts.containers), (primary, 1, 1));

    cluster.world.set_copy_support(third, Ok(()));
    runs_on(&mut cluster, third, 60_000);
}

#[test]
fn a_copy_that_can_be_mounted_takes_over_first() {
    for (which, has_full_disk) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut cluster = cluster(4, 3);
        cluster.deploy("shop", vec![("db", db(&[("data", 3)]))]);
        synced(&mut cluster, DATA, 3);
        let primary = holder(&cluster, DATA);
        let others: Vec<usize> = (0..3).filter(|machine| *machine != primary).collect();
        let (unable, able) = (others[which], others[1 - which]);
        cluster.at = able;
        disable(&mut cluster, unable);
        cluster.run(3_000);

        let id = id_of(&cluster, DATA);
        match has_full_disk {
            true => cluster.world.alter_copy(primary, id, |report| report.fault = Some(Fault::DiskFull)),
            false => cluster.world.crash(primary, true),
        }
        cluster.wait("the task runs again", 60_000, |cluster| {
            assert_ne!(cluster.world.register_of(id).unwrap().primary, cluster.world.machines[unable].id);
            cluster.containers(able, "shop").len() == 1
        });
    }
}

#[test]
fn the_last_copy_in_sync_fills_one_that_can_be_mounted() {
    let (mut cluster, primary, second, third) = pair(5);
    disable(&mut cluster, second);
    cluster.run(1_000);
    cluster.world.crash(primary, true);
    runs_on(&mut cluster, third, 60_000);
    assert!(in_sync(&cluster, DATA).contains(&second));
}

#[test]
fn a_primary_that_cannot_mount_after_a_reboot_hands_over() {
    for copies in [1, 2] {
        let mut cluster = cluster(6, 3);
        cluster.deploy("shop", vec![("db", db(&[("data", copies)]))]);
        synced(&mut cluster, DATA, copies.into());
        let primary = holder(&cluster, DATA);
        cluster.at = (primary + 1) % 3;

        cluster.world.crash(primary, true);
        disable(&mut cluster, primary);
        cluster.world.start(primary);
        cluster.wait("the task runs elsewhere", 25_000, |cluster| {
            let new = holder(cluster, DATA);
            new != primary && cluster.containers(new, "shop").len() == 1
        });
        cluster.wait("the old copy is replaced", 90_000, |cluster| {
            let machines = cluster.world.copies_of(id_of(cluster, DATA));
            machines.len() == usize::from(copies) && !machines.contains(&primary)
        });
    }
}

#[test]
fn a_volume_is_not_blocked_while_its_tasks_stop_for_a_switchover() {
    let (mut cluster, primary, ..) = pair(7);
    cluster.at = primary;
    cluster.ask(Request::Drain { on: true });
    cluster.wait("the switchover begins", 30_000, |cluster| !status(cluster, primary).notes.is_empty());
    assert_eq!(status(&cluster, primary).state, MIRROR_HEALTHY);
}
