//! Tests the spread of records that frames alone do not deliver.

use rialto_protocol::ledger::record::{FRAME_BYTES_MAX, Kind};
use rialto_protocol::model::ServiceSpec;
use rialto_sim::SimRng;
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";
const MACHINES: usize = 20;
/// Counts the machines that know the app.
fn know(cluster: &TestCluster) -> usize {
    (0..MACHINES).filter(|at| cluster.view(*at).app(APP).is_some()).count()
}

/// A service without tasks, whose change has about 60 KB. Random digits compress to just under half their size.
fn large_service(seed: u64) -> ServiceSpec {
    let mut rng = SimRng::new(seed, "table");
    let table: String = (0..6_000).map(|_| rng.number().to_string()).collect();
    ServiceSpec { environment: [("TABLE".to_string(), table)].into(), ..service(0, 100) }
}

/// The frame only names such a record, and each receiver fetches it from a peer that has it.
#[test]
fn a_change_larger_than_a_frame_is_fetched_by_every_peer() {
    for (seed, loss) in [(1, 0.0), (2, 0.0), (3, 0.0), (4, 0.03), (5, 0.03), (6, 0.03)] {
        let mut cluster = TestCluster::new(seed, MACHINES);
        cluster.world.network.weather.loss = loss;
        // The app has no tasks, because their records would trigger additional fetches.
        cluster.deploy(APP, vec![("web", large_service(seed))]);
        // A lost request is retried up to twice, a second apart.
        let within_ms = if loss > 0.0 { 3_300 } else { 250 };
        cluster.wait("all know it", within_ms, |cluster| know(cluster) == MACHINES);
        let written = cluster.world.machines[cluster.at].disk.records.values();
        let changes = written.filter(|one| one.record.key.kind == Kind::CHANGE);
        let largest = changes.map(|one| one.record.size()).max();
        assert!(largest > Some(2 * FRAME_BYTES_MAX), "SEED={seed}: {largest:?} bytes fit a frame");
    }
}

#[test]
fn records_after_a_permanent_gap_reach_every_peer() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.at = 2;
    // These cuts are too short for a link to break. Only machine 0 gets the second change, and it cannot ask for the first.
    for (from, to) in [(2, 0), (2, 1), (0, 2), (1, 2), (0, 1)] {
        cluster.world.network.cut(from, to);
    }
    cluster.deploy("lost", vec![("web", service(0, 100))]);
    cluster.run(300);
    cluster.world.network.mend(2, 0);
    cluster.deploy(APP, vec![("web", service(0, 100))]);
    cluster.wait("machine 0 has the change", 1_000, |cluster| cluster.view(0).app(APP).is_some());
    cluster.world.crash(2, true);
    cluster.run(300);
    assert!(cluster.view(1).app(APP).is_none());
    cluster.world.network.mend_all();
    cluster.wait("machine 1 has the change", 60_000, |cluster| cluster.view(1).app(APP).is_some());
    assert!(cluster.view(1).app("lost").is_none(), "the gap was filled");
}

#[test]
fn a_heavy_writer_does_not_delay_the_records_of_another_owner() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.world.crash(3, true);
    // In the order of their IDs, the heavy writer would be served first.
    let mut owners = [1, 2];
    owners.sort_by_key(|at| cluster.world.machines[*at].id);
    cluster.at = owners[0];
    // These changes do not fit into one exchange.
    for number in 0..50 {
        cluster.deploy(&format!("large-{number}"), vec![("web", large_service(number))]);
        cluster.run(100);
    }
    cluster.at = owners[1];
    cluster.deploy(APP, vec![("web", service(0, 100))]);
    cluster.run(5_000);
    // Machine 0 alone has the records of both.
    owners.into_iter().for_each(|owner| cluster.world.crash(owner, true));
    cluster.world.start(3);
    cluster.wait("the first exchange", 30_000, |cluster| cluster.view(3).apps().len() >= 2);
    assert!(cluster.view(3).app(APP).is_some(), "{} large apps came first", cluster.view(3).apps().len());
}
