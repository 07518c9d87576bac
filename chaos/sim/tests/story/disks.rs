//! Tests that peers report full and stalled disks, and detect a disk that was rolled back.

use rialto_protocol::base::ids::PeerId;
use rialto_sim::test_cluster::{TestCluster, service};

fn is_reported(cluster: &TestCluster) -> bool {
    cluster.view(0).status().warnings.iter().any(|warning| warning.contains("the disk is full on m2;"))
}

#[test]
fn other_machines_learn_of_a_full_disk_and_of_its_recovery() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.world.machines[2].short = true;
    cluster.wait("the warning", 10_000, is_reported);
    cluster.world.machines[2].short = false;
    cluster.wait("the end of the warning", 10_000, |cluster| !is_reported(cluster));
}

#[test]
fn a_peer_knows_how_long_its_write_has_been_pending() {
    let mut cluster = TestCluster::new(2, 1);
    assert_eq!(cluster.view(0).write_pending_ms(), 0);
    cluster.deploy("shop", vec![("web", service(1, 100))]);
    // The disk completes nothing while the clock advances.
    cluster.world.now_us += 6_000_000;
    assert!(cluster.view(0).write_pending_ms() >= 5_900);
}

/// The warning travels in clock reports, which are ordered by the time of their daemon's start.
#[test]
fn a_full_disk_is_reported_after_a_restart_with_an_earlier_clock() {
    let mut cluster = TestCluster::new(3, 3);
    cluster.run(20_000);
    cluster.world.crash(2, false);
    cluster.world.machines[2].wall_offset_ms = -3_600_000;
    cluster.world.start(2);
    cluster.world.machines[2].short = true;
    cluster.wait("the warning", 30_000, is_reported);
}

/// The highest sequence number of an owner on a machine's disk.
fn last_written(cluster: &TestCluster, at: usize, owner: PeerId) -> u64 {
    let records = cluster.world.machines[at].disk.records.values();
    records.filter(|one| one.record.owner == owner).map(|one| one.record.seq).max().unwrap_or(0)
}

/// Returns a cluster whose machine 0 is off with an old copy of its disk, and that machine's identity.
fn rolled_back(seed: u64) -> (TestCluster, PeerId) {
    let mut cluster = TestCluster::new(seed, 3);
    cluster.world.take_snapshot(0);
    cluster.deploy("shop", vec![("web", service(0, 100))]);
    cluster.run(2_000);
    assert!(cluster.world.put_back(0));
    let id = cluster.world.machines[0].id;
    (cluster, id)
}

#[test]
fn a_rolled_back_peer_retires_before_it_reuses_a_sequence_number() {
    let (mut cluster, id) = rolled_back(4);
    let last = last_written(&cluster, 0, id);
    // The peer would have time to write before it hears from the others.
    cluster.world.network.weather.delay_us = 50_000;
    cluster.world.start(0);
    cluster.deploy("other", vec![("web", service(0, 100))]);
    cluster.wait("the retirement", 10_000, |cluster| {
        assert!(last_written(cluster, 0, id) <= last, "the peer has reused a number");
        cluster.world.machines[0].id != id
    });
}

#[test]
fn a_rolled_back_peer_that_reused_sequence_numbers_in_a_partition_retires() {
    let (mut cluster, id) = rolled_back(5);
    cluster.cut_off(0);
    cluster.world.start(0);
    for app in ["one", "two", "three"] {
        cluster.deploy(app, vec![("web", service(0, 100))]);
        cluster.run(20_000);
    }
    assert!(last_written(&cluster, 0, id) > last_written(&cluster, 1, id), "the numbers alone reveal the rollback");
    cluster.world.network.mend_all();
    cluster.wait("the retirement", 60_000, |cluster| cluster.world.machines[0].id != id);
}
