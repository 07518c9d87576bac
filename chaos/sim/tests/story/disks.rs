//! Tests that peers report full and stalled disks.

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
