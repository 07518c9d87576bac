//! Tests that all peers agree on which of them may be stewards.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, OnLost, Restart, ServiceSpec};
use rialto_sim::World;
use rialto_sim::network::NetworkConditions;
use rialto_sim::test_cluster::service;

const MACHINES: usize = 8;
const RUNS: u8 = 16;

/// A peer that starts within 15 s of the founder is eligible at once. Clock reports arrive late, so every peer
/// underestimates the age of the others.
#[test]
fn runs_start_once_when_machines_join_at_the_edge_of_the_cohort() {
    for (seed, skew_ms) in [(1, 0), (2, 0), (3, 700), (4, 6_000), (5, -3_600_000)] {
        let mut world = World::new(seed, MACHINES);
        world.network.weather = NetworkConditions { delay_us: 40_000, ..NetworkConditions::FAIR };
        world.machines[1].wall_offset_ms = skew_ms;
        world.start(0);
        world.join(1, 2_000);
        (2..MACHINES).for_each(|at| world.join(at, 15_400 + 70 * at as u64));
        world.run_until(40_000);
        for number in 0..RUNS {
            let command = vec!["sleep".into(), "500".into()];
            let task = ServiceSpec { command, restart: Restart::No, on_lost: OnLost::Retry(0), ..service(1, 10) };
            let spec = AppSpec { services: [("run".into(), task)].into(), single_run: true };
            let (change, author, app) = (ChangeId([number + 1; 16]), "test".into(), format!("run-{number}"));
            world.ask(0, number.into(), Request::Deploy { change, author, app, spec });
        }
        world.run_until(50_000);
        let starts: Vec<usize> = world.promises.history.all().map(|(_, containers)| containers.len()).collect();
        assert_eq!(starts, [1; RUNS as usize], "SEED={seed}");
    }
}
