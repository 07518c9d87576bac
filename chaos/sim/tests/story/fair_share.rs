//! Fair share: saturating namespaces reach their weighted dominant shares, and idle capacity serves those that can use
//! it.

use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES, MEMORY_BYTES};
use rialto_protocol::model::{Resources, Restart, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const GIB: u64 = 1 << 30;
const NAMES: [&str; 3] = ["one", "two", "three"];
const DIMENSIONS: [&str; 3] = [CPU_MILLIS, MEMORY_BYTES, DISK_BYTES];
/// The capacity of a machine, and of each tenant's task. Tenant `n` has weight `n + 1` and dominant resource `n`.
const MACHINE: [u64; 3] = [16_000, 64 * GIB, 1_000 * GIB];
type Needs = [[u64; 3]; 3];
/// Only the disks become full.
const ONE_BOTTLENECK: Needs = [[1_000, GIB, 10 * GIB], [250, 4 * GIB, 10 * GIB], [250, GIB, 60 * GIB]];
/// CPU and memory are nearly full too.
const TIGHT: Needs = [[1_000, GIB, 5 * GIB], [400, 4 * GIB, 5 * GIB], [350, GIB, 60 * GIB]];

fn resources(amounts: [u64; 3]) -> Resources {
    Resources(DIMENSIONS.map(String::from).into_iter().zip(amounts).collect())
}

fn weighted(weight: u32) -> Quota {
    let mut quota = Quota::default();
    quota.weight = weight;
    quota
}

/// Each tenant's ideal number of tasks per machine. Every task needs every resource, so all stop at the first that is
/// full.
fn ideal(needs: &Needs) -> [f64; 3] {
    let part = |tenant: usize, resource: usize| needs[tenant][resource] as f64 / MACHINE[resource] as f64;
    let rates = [0, 1, 2].map(|tenant| (tenant + 1) as f64 / part(tenant, tenant));
    let load = |resource| (0..3).map(|tenant| rates[tenant] * part(tenant, resource)).sum::<f64>();
    let fullest = (0..3).map(load).fold(0.0, f64::max);
    rates.map(|rate| rate / fullest)
}

fn three_tenants(seed: u64, machines: usize) -> TestCluster {
    let mut cluster = TestCluster::with_capacity(seed, machines, &resources(MACHINE));
    NAMES.into_iter().zip(1..).for_each(|(name, weight)| cluster.set_quota(name, weighted(weight)));
    cluster
}

/// Deploys the tenants in this order, and checks that the shares come to rest within 5 % of the ideal.
fn converges(seed: u64, machines: usize, needs: &Needs, order: [usize; 3], pause_ms: u64) {
    let mut cluster = three_tenants(seed, machines);
    for tenant in order {
        let load = ServiceSpec { reservations: resources(needs[tenant]), ..service(17 * machines as u32, 0) };
        cluster.deploy_in(NAMES[tenant], "load", vec![("work", load)]);
        cluster.run(pause_ms);
    }
    let began = cluster.world.now_ms();
    let (mut started, mut changed_ms) = (0, began);
    while cluster.world.now_ms() < changed_ms + 25_000 {
        cluster.run(1_000);
        assert!(changed_ms < began + 180_000, "the shares do not settle");
        if std::mem::replace(&mut started, cluster.world.counts.containers) != started {
            changed_ms = cluster.world.now_ms();
        }
    }
    let (counts, ideal) = (NAMES.map(|name| cluster.running_in(name)), ideal(needs));
    let errors = [0, 1, 2].map(|tenant| 100.0 * (counts[tenant] as f64 / (ideal[tenant] * machines as f64) - 1.0));
    let report = format!(
        "{machines} machines, order {order:?}, {pause_ms} ms apart: {counts:?} tasks, {errors:.1?} % from the ideal, \
         settled after {} s and {started} starts",
        (changed_ms - began) / 1_000
    );
    println!("{report}");
    assert!(errors.iter().all(|error| error.abs() <= 5.0), "{report}");
}

#[test]
fn three_tenants_reach_their_dominant_shares() {
    converges(1, 12, &ONE_BOTTLENECK, [0, 1, 2], 0);
    converges(2, 12, &ONE_BOTTLENECK, [2, 1, 0], 10_000);
}

#[test]
#[ignore = "slow"]
fn three_tenants_reach_their_dominant_shares_on_100_machines() {
    for (seed, needs) in [(1, &ONE_BOTTLENECK), (2, &TIGHT)] {
        for (order, pause_ms) in [([0, 1, 2], 0), ([0, 1, 2], 20_000), ([2, 1, 0], 20_000)] {
            converges(seed, 100, needs, order, pause_ms);
        }
    }
}

/// Tenants with queues of short jobs get their shares on average, and keep the bottleneck allocated.
fn finite_tasks_converge(machines: usize) {
    let mut cluster = three_tenants(3, machines);
    for (name, need) in NAMES.into_iter().zip(ONE_BOTTLENECK) {
        for seconds in [13, 17, 23] {
            let command = vec!["sleep".into(), (seconds * 1_000).to_string()];
            let replicas = 19 * machines as u32;
            let job =
                ServiceSpec { command, restart: Restart::No, reservations: resources(need), ..service(replicas, 0) };
            cluster.deploy_in(name, &format!("job{seconds}"), vec![("work", job)]);
        }
    }
    cluster.run(20_000);
    let (mut mean, samples) = ([0.0; 3], 60);
    for _ in 0..samples {
        cluster.run(500);
        for (tenant, share) in NAMES.map(|name| cluster.view(0).share_of(name).unwrap()).into_iter().enumerate() {
            assert!(share.pending_tasks > 0, "{share:?}");
            mean[tenant] += cluster.running_in(NAMES[tenant]) as f64 / f64::from(samples) / machines as f64;
        }
    }
    let ideal = ideal(&ONE_BOTTLENECK);
    let errors = [0, 1, 2].map(|tenant| 100.0 * (mean[tenant] / ideal[tenant] - 1.0));
    println!("{machines} machines, finite tasks: {errors:.1?} % from the ideal");
    assert!(errors.iter().all(|error| error.abs() <= 5.0), "{errors:.1?}");
}

#[test]
fn finite_tasks_get_their_dominant_shares() {
    finite_tasks_converge(12);
}

#[test]
#[ignore = "slow"]
fn finite_tasks_get_their_dominant_shares_on_100_machines() {
    finite_tasks_converge(100);
}

#[test]
fn a_namespace_that_cannot_use_capacity_does_not_block_it() {
    let mut cluster = TestCluster::new(4, 3);
    let mut limited = weighted(100);
    limited.limit.set(CPU_MILLIS, 500);
    for (name, quota) in [("limited", limited), ("picky", weighted(100)), ("busy", weighted(1))] {
        cluster.set_quota(name, quota);
    }
    cluster.deploy_in("limited", "load", vec![("work", service(20, 500))]);
    let nowhere = ServiceSpec { constraints: vec!["node.labels.zone==moon".parse().unwrap()], ..service(20, 500) };
    let gang = ServiceSpec { gang: true, ..service(30, 500) };
    cluster.deploy_in("picky", "load", vec![("large", service(2, 5_000)), ("nowhere", nowhere), ("gang", gang)]);
    cluster.run(3_000);
    let job = ServiceSpec { command: vec!["sleep".into(), "7000".into()], restart: Restart::No, ..service(200, 500) };
    cluster.deploy_in("busy", "load", vec![("work", job)]);
    cluster.run(3_000);
    let mut allocated = 0;
    for _ in 0..300 {
        cluster.run(100);
        allocated += cluster.view(0).shares().iter().map(|share| share.allocated.get(CPU_MILLIS)).sum::<u64>();
    }
    assert!(allocated / 300 >= 12_000 * 90 / 100, "{} millicores on average", allocated / 300);
    assert_eq!((cluster.running_in("limited"), cluster.running_in("picky")), (1, 0));
}

#[test]
fn freed_capacity_goes_to_the_smallest_share_and_within_it_to_the_highest_priority() {
    let mut cluster = TestCluster::new(5, 2);
    let mut owner = Quota::default();
    owner.guaranteed.set(CPU_MILLIS, 8_000);
    cluster.set_quota("owner", owner);
    ["loud", "quiet"].into_iter().for_each(|name| cluster.set_quota(name, weighted(1)));
    cluster.deploy_in("owner", "filler", vec![("work", service(8, 1_000))]);
    cluster.wait("the cluster is full", 10_000, |cluster| cluster.running("filler") == 8);
    for (namespace, app, priority) in [("loud", "urgent", 900), ("quiet", "early", 0), ("quiet", "late", 5)] {
        cluster.deploy_in(namespace, app, vec![("work", ServiceSpec { priority, ..service(9, 1_000) })]);
        cluster.run(3_000);
    }
    cluster.run(15_000);
    assert_eq!(cluster.running("filler"), 8, "no priority preempts within a guarantee");
    let before = cluster.world.counts.containers;
    cluster.deploy_in("owner", "filler", vec![("work", service(0, 1_000))]);
    cluster.run(20_000);
    assert_eq!(["urgent", "early", "late"].map(|app| cluster.running(app)), [4, 0, 4]);
    assert!(cluster.world.counts.containers - before <= 9, "the order alone made the shares fair");
}
