//! Tests the figures and the explanations that users see: restarts, free disk space and fair share.

use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::view::explain::Subject;
use rialto_sim::test_cluster::{TestCluster, service};

use super::restores::{deployed, home};

/// The restarts of `shop.web.1`, on which all peers must agree.
fn restarts(cluster: &TestCluster) -> u32 {
    let counts = [0, 1, 2].map(|at| cluster.view(at).restarts(&TaskFilter::default()).get("shop.web.1").copied());
    assert_eq!(counts, [counts[0]; 3]);
    counts[0].unwrap_or(0)
}

#[test]
fn only_failures_count_as_restarts_and_the_count_outlasts_their_claims() {
    let mut cluster = TestCluster::new(1, 3);
    let deploy = |cluster: &mut TestCluster, command: &[&str], version: u32| {
        let command = command.iter().map(ToString::to_string).collect();
        let environment = [("VERSION".to_string(), version.to_string())].into();
        cluster.deploy("shop", vec![("web", ServiceSpec { command, environment, ..service(1, 100) })]);
        cluster.run(60_000);
        assert_eq!(cluster.running("shop"), 1);
    };
    for version in 1..=3 {
        deploy(&mut cluster, &["forever"], version);
    }
    for replicas in [0, 1] {
        cluster.scale("shop", replicas);
        cluster.run(30_000);
    }
    let machine = cluster.by_machine("shop").iter().position(|count| *count > 0).unwrap();
    cluster.world.call(machine, Request::Drain { on: true });
    cluster.run(30_000);
    let last = cluster.view(0).tasks(&TaskFilter::default()).remove(0);
    assert_eq!((last.attempt, last.state.as_str(), restarts(&cluster)), (5, "running", 0));

    deploy(&mut cluster, &["until", "8", "forever"], 4);
    assert_eq!(restarts(&cluster), 2, "the attempts 6 and 7 have failed");
    cluster.run(3_700_000);
    assert_eq!(cluster.view(0).tasks(&TaskFilter { all: true, ..TaskFilter::default() }).len(), 1);
    assert_eq!(restarts(&cluster), 2);
    deploy(&mut cluster, &["forever"], 5);
    assert_eq!(restarts(&cluster), 2);
}

#[test]
fn every_peer_shows_no_more_free_disk_space_than_a_machine_has() {
    let mut capacity = Resources::of(1_000, 1 << 30);
    capacity.set(DISK_BYTES, 242 << 30);
    let mut cluster = TestCluster::with_capacity(1, 3, &capacity);
    for (measured, shown) in [(70, 70), (0, 0), (250, 242)] {
        cluster.world.report_free_space(1, measured << 30);
        cluster.wait("the report", 30_000, |cluster| {
            let free = |at| Vec::from_iter(cluster.view(at).machines().iter().map(|row| row.disk_bytes_free >> 30));
            (0..3).all(|at| free(at) == [242, shown, 242])
        });
    }
}

#[test]
fn fair_share_is_explained_only_to_a_task_that_lacks_capacity() {
    let mut cluster = deployed(3, "volumes: ['data:/data']", "data: {}");
    cluster.set_quota("team", Quota::default());
    let nowhere = vec!["node.hostname == none".parse().unwrap()];
    cluster.deploy("picky", vec![("web", ServiceSpec { constraints: nowhere, ..service(1, 100) })]);
    cluster.world.call(home(&cluster), Request::Drain { on: true });
    cluster.run(20_000);
    cluster.deploy("large", vec![("web", service(100, 1_000))]);
    cluster.run(20_000);
    for (app, lacks_capacity) in [("shop", false), ("picky", false), ("large", true)] {
        let told = cluster.view(cluster.steward(app)).explain(&Subject::of(app)).unwrap().services.remove(0);
        assert!(told.waiting > 0, "{told:?}");
        assert_eq!(told.steward.iter().any(|line| line.starts_with("fair share")), lacks_capacity, "{told:?}");
    }
}
