//! Tests requests for all GPUs of a machine or for GPUs by number, and the choice between scarce and plentiful GPUs.

use rialto_protocol::model::gpus::GpuSelection;
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_sim::test_cluster::{TestCluster, service};

/// A service that reserves `share` thousandths of each GPU in `ids`. With 0, it reserves the default.
fn selecting(replicas: u32, ids: &str, share: u64) -> ServiceSpec {
    let mut web = service(replicas, 100);
    web.container.gpus = GpuSelection::of(ids.split(',')).ok();
    web.reservations.set("gpu_milli", share);
    web
}

/// The GPUs of an app's tasks, and their commands.
fn tasks(cluster: &TestCluster, app: &str) -> Vec<String> {
    let containers = (0..2).flat_map(|at| cluster.containers(at, app));
    containers.map(|one| format!("{} {}", one.spec.environment["RIALTO_GPUS"], one.spec.command.join(" "))).collect()
}

#[test]
fn selected_gpus_are_shared_replaced_in_place_and_explained() {
    let mut capacity = Resources::of(4_000, 1 << 30);
    (0..2).for_each(|gpu| capacity.set(format!("gpu_milli:{gpu}"), 1_000));
    for seed in 1..=3 {
        let mut cluster = TestCluster::with_capacity(seed, 2, &capacity);
        for app in ["first", "second"] {
            cluster.deploy(app, vec![("web", selecting(1, "all", 0))]);
            cluster.wait(app, 10_000, |cluster| cluster.running(app) == 1);
        }
        assert_ne!(cluster.by_machine("first"), cluster.by_machine("second"), "idle GPUs come first, seed {seed}");
        assert_eq!(tasks(&cluster, "first"), ["0,1 forever"]);

        // These tasks fill GPU 1 of both machines, so each replacement needs the share of its predecessor.
        cluster.deploy("large", vec![("web", selecting(2, "1", 900))]);
        cluster.wait("the large ones", 10_000, |cluster| cluster.running("large") == 2);
        let command = vec!["forever".into(), "again".into()];
        cluster.deploy("large", vec![("web", ServiceSpec { command, ..selecting(2, "1", 900) })]);
        cluster.wait("the rollout", 60_000, |cluster| tasks(cluster, "large") == ["1 forever again"; 2]);

        for (app, ids, reason) in
            [("late", "1", "its GPU 1 is in use"), ("lacking", "7", "the constraint device_ids: 7 is not met")]
        {
            cluster.deploy(app, vec![("web", selecting(1, ids, 0))]);
            cluster.run(5_000);
            let explained = cluster.view(cluster.steward(app)).explain(&Subject::of(app)).unwrap();
            let why: Vec<_> = explained.services[0].machines.iter().map(|row| (row.text.as_str(), row.count)).collect();
            assert_eq!(why, [(reason, 2)], "seed {seed}");
        }
        cluster.scale("large", 0);
        cluster.wait("the late one", 30_000, |cluster| cluster.running("late") == 1);
    }
}

#[test]
fn tasks_with_a_choice_leave_scarce_gpus_to_constrained_tasks() {
    let mut capacity = Resources::of(4_000, 1 << 30);
    (0..4).for_each(|gpu| capacity.set(format!("gpu_milli:{gpu}"), 1_000));
    let mut anywhere = service(1, 100);
    anywhere.reservations.set("gpu", 1);
    let constraints = vec!["node.labels.rack == r0".parse().unwrap()];
    let constrained = ServiceSpec { constraints, ..anywhere.clone() };
    for seed in 1..=3 {
        let mut cluster = TestCluster::with_capacity(seed, 3, &capacity);
        // Packing alone would put the later tasks beside the first.
        for (app, web) in [("constrained", &constrained), ("one", &anywhere), ("two", &anywhere)] {
            cluster.deploy(app, vec![("web", web.clone())]);
            cluster.wait(app, 10_000, |cluster| cluster.running(app) == 1);
            cluster.run(1_000);
            assert_eq!(cluster.by_machine(app)[0], usize::from(app == "constrained"), "{app}, seed {seed}");
        }
        cluster.scale("constrained", 4);
        cluster.wait("the constrained tasks", 10_000, |cluster| cluster.running("constrained") == 4);
    }
}
