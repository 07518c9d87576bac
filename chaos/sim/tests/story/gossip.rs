//! Tests gossip of records that are too large for a frame. The frame only names them, and each receiver fetches them
//! from a peer that has them.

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

#[test]
fn a_change_larger_than_a_frame_is_fetched_by_every_peer() {
    for (seed, loss) in [(1, 0.0), (2, 0.0), (3, 0.0), (4, 0.03), (5, 0.03), (6, 0.03)] {
        let mut cluster = TestCluster::new(seed, MACHINES);
        cluster.world.network.weather.loss = loss;
        // Random digits compress to just under half their size.
        let mut rng = SimRng::new(seed, "table");
        let table: String = (0..6_000).map(|_| rng.number().to_string()).collect();
        let environment = [("TABLE".to_string(), table)].into();
        // The app has no tasks, because their records would trigger additional fetches.
        cluster.deploy(APP, vec![("web", ServiceSpec { environment, ..service(0, 100) })]);
        // A lost request is retried up to twice, a second apart.
        let within_ms = if loss > 0.0 { 3_300 } else { 250 };
        cluster.wait("all know it", within_ms, |cluster| know(cluster) == MACHINES);
        let written = cluster.world.machines[cluster.at].disk.records.values();
        let changes = written.filter(|one| one.record.key.kind == Kind::CHANGE);
        let largest = changes.map(|one| one.record.size()).max();
        assert!(largest > Some(2 * FRAME_BYTES_MAX), "SEED={seed}: {largest:?} bytes fit a frame");
    }
}
