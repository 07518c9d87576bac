//! Tests `x-rialto.max_unavailable`: random faults in many seeds, and each kind of voluntary stop.

use std::collections::BTreeSet;

use rialto_protocol::event::Request;
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{Pace, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_sim::InjectedBug;
use rialto_sim::disruptions::run;
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::invariants::{DISRUPTIONS, Violation};
use rialto_sim::test_cluster::{TestCluster, service};

/// Runs one phase for a seed, with an injected bug and with a trace.
type Trial = fn(u64, Option<InjectedBug>, bool) -> Vec<Violation>;

pub fn check_seeds(run: Trial, seeds: impl Iterator<Item = u64>, trace: bool) {
    let failure = |seed| run(seed, None, trace).first().map(|violation| format!("SEED={seed}: {violation:?}"));
    let failures = seeds.filter_map(failure).inspect(|failure| println!("{failure}")).count();
    assert_eq!(failures, 0);
}

#[test]
fn budgets_hold_under_random_faults() {
    check_seeds(run, 1..=12, false);
    let is_caught =
        |seed| run(seed, InjectedBug::named("ignore-permits"), false).iter().any(|one| one.promise == DISRUPTIONS);
    assert!((1..=12).any(is_caught));
}

#[test]
#[ignore = "slow"]
fn budgets_hold_in_many_seeds() {
    check_seeds_of_environment(run);
}

/// `SEED=n` replays one seed with a trace, and `SEEDS=a..b` runs a range.
pub fn check_seeds_of_environment(run: Trial) {
    check_seeds(run, rialto_test_support::seeds(2_000), std::env::var_os("SEED").is_some());
}

/// Three replicas on different machines with a budget of one. Each needs 2 s to become healthy, and the update policy
/// would replace all at once.
fn db(version: &str, cpu_millis: u64) -> Vec<(&'static str, ServiceSpec)> {
    let mut db = service(3, cpu_millis);
    db.environment.insert("VERSION".into(), version.into());
    db.placement.max_per_machine = 1;
    db.rollout.max_unavailable = Some(1);
    db.rollout.update = Some(Pace { parallelism: 0, ..Pace::unsaid() });
    let test = Some(HealthTest::Command(vec!["fit".into(), "2000".into()]));
    db.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    vec![("main", db)]
}

/// The number of slots of `db` that serve a version with this prefix.
fn serving(cluster: &TestCluster, version: &str) -> usize {
    let all = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, "db"));
    let fit = all.filter(|one| one.health.serves() && one.spec.environment["VERSION"].starts_with(version));
    fit.map(|one| &one.spec.task.slot).collect::<BTreeSet<_>>().len()
}

fn deployed(seed: u64, machines: usize, cpu_millis: u64) -> TestCluster {
    let mut cluster = TestCluster::new(seed, machines);
    cluster.deploy("db", db("1", cpu_millis));
    cluster.wait("three replicas", 20_000, |cluster| serving(cluster, "1") == 3);
    cluster.run(1_000);
    cluster
}

/// Waits for a condition, and checks meanwhile that two replicas serve.
fn wait_within_budget(cluster: &mut TestCluster, what: &str, is_so: impl Fn(&TestCluster) -> bool) {
    cluster.wait(what, 120_000, |cluster| {
        assert!(serving(cluster, "") >= 2, "{what}: {:?}", cluster.by_machine("db"));
        is_so(cluster)
    });
}

fn keep_within_budget(cluster: &mut TestCluster, ms: u64) {
    let until_ms = cluster.world.now_ms() + ms;
    wait_within_budget(cluster, "the end of the pause", |cluster| cluster.world.now_ms() >= until_ms);
}

fn explained(cluster: &TestCluster) -> String {
    cluster.view(cluster.at).explain(&Subject::of("db")).unwrap().services[0].steward.join("\n")
}

fn drain(cluster: &mut TestCluster, machine: usize, on: bool) {
    cluster.world.ask(machine, u64::MAX, Request::Drain { on });
}

#[test]
fn a_rollout_replaces_one_replica_at_a_time_whatever_its_parallelism() {
    let mut cluster = deployed(1, 3, 100);
    cluster.deploy("db", db("2", 100));
    wait_within_budget(&mut cluster, "the new version", |cluster| serving(cluster, "2") == 3);
}

#[test]
fn the_second_of_two_drains_waits_and_is_explained() {
    let mut cluster = deployed(2, 3, 100);
    [1, 2].into_iter().for_each(|machine| drain(&mut cluster, machine, true));
    keep_within_budget(&mut cluster, 100_000);
    let (gone, held) = if cluster.by_machine("db")[1] == 0 { (1, 2) } else { (2, 1) };
    assert_eq!((cluster.by_machine("db")[gone], cluster.by_machine("db")[held]), (0, 1));
    let expected =
        format!("on m{held}, because its stop waits for the disruption budget: max_unavailable is 1, and replica");
    assert!(explained(&cluster).contains(&expected), "{}", explained(&cluster));
    let forecast = foresee(&cluster.view(0).snapshot(), &WhatIf::default()).unwrap();
    assert!(forecast.remarks.iter().any(|remark| remark.contains(&expected)), "{forecast:?}");

    drain(&mut cluster, gone, false);
    wait_within_budget(&mut cluster, "the second drain", |cluster| cluster.by_machine("db")[held] == 0);
}

#[test]
fn an_unreachable_replica_uses_the_budget_and_an_undrain_cancels_the_stop() {
    let mut cluster = deployed(3, 3, 100);
    cluster.cut_off(2);
    drain(&mut cluster, 1, true);
    cluster.run(80_000);
    assert_eq!(cluster.by_machine("db"), [1, 1, 1]);
    assert!(explained(&cluster).contains("waits for the disruption budget"), "{}", explained(&cluster));
    drain(&mut cluster, 1, false);
    cluster.run(1_000);
    let containers = cluster.world.counts.containers;
    cluster.world.network.mend_all();
    cluster.run(20_000);
    assert_eq!((serving(&cluster, "1"), cluster.world.counts.containers), (3, containers));
    assert_eq!(explained(&cluster), "");
}

#[test]
fn a_stop_waits_for_a_quorum_although_every_replica_is_up() {
    let pair = |version: &str| vec![("main", ServiceSpec { replicas: 2, ..db(version, 100).remove(0).1 })];
    let mut cluster = TestCluster::new(4, 5);
    cluster.deploy("db", pair("1"));
    cluster.wait("two replicas", 20_000, |cluster| serving(cluster, "1") == 2);
    let (hosts, others): (Vec<usize>, Vec<usize>) = (0..5).partition(|at| cluster.by_machine("db")[*at] == 1);
    others.iter().for_each(|machine| cluster.world.crash(*machine, true));
    cluster.at = hosts[0];
    cluster.deploy("db", pair("2"));
    cluster.wait("the explanation", 120_000, |cluster| {
        explained(cluster).matches("a permit needs a quorum of the lock group").count() == 2
    });
    cluster.run(20_000);
    assert_eq!(serving(&cluster, "1"), 2);
    cluster.world.start(others[0]);
    cluster.wait("the new version", 120_000, |cluster| {
        assert!(serving(cluster, "") >= 1);
        serving(cluster, "2") == 2
    });
}

#[test]
fn a_permit_that_a_crash_left_unused_is_returned() {
    // The daemons crash at different points of the exchange, and the rollout is withdrawn meanwhile.
    for delay_ms in (0..60).step_by(4) {
        let mut cluster = deployed(5, 3, 100);
        cluster.deploy("db", db("2", 100));
        cluster.run(delay_ms);
        (0..3).for_each(|machine| cluster.world.crash(machine, false));
        (0..3).for_each(|machine| cluster.world.start(machine));
        cluster.deploy("db", db("1", 100));
        keep_within_budget(&mut cluster, 15_000);
        cluster.deploy("db", db("3", 100));
        wait_within_budget(&mut cluster, "the last version", |cluster| serving(cluster, "3") == 3);
    }
}

#[test]
fn preemption_takes_only_as_many_replicas_as_the_budget_allows() {
    let mut cluster = deployed(6, 3, 3_000);
    cluster.deploy("urgent", vec![("main", ServiceSpec { priority: 100, ..service(3, 3_000) })]);
    keep_within_budget(&mut cluster, 40_000);
    assert_eq!((cluster.running("urgent"), cluster.running("db")), (1, 2));
    let rows = cluster.view(0).tasks(&Default::default());
    let pending = rows.iter().filter(|row| row.app == "urgent" && row.state == "pending");
    assert_eq!(pending.count(), 2, "no task stays bound to a protected victim: {rows:?}");

    let mut unprotected = db("1", 3_000);
    unprotected[0].1.rollout.max_unavailable = None;
    cluster.deploy("db", unprotected);
    cluster.wait("the other preemptions", 30_000, |cluster| cluster.running("urgent") == 3);
}

#[test]
fn reclaiming_and_a_lowered_limit_respect_the_budget() {
    let mut quotas = [Quota::default(), Quota::default()];
    quotas[0].guaranteed.set(CPU_MILLIS, 9_000);
    quotas[1].limit.set(CPU_MILLIS, 1_000);
    for (namespace, quota) in ["owner", "borrower"].into_iter().zip(quotas) {
        let mut cluster = TestCluster::new(7, 3);
        cluster.set_quota("borrower", Quota::default());
        cluster.deploy_in("borrower", "db", db("1", 3_000));
        cluster.wait("three replicas", 20_000, |cluster| serving(cluster, "1") == 3);
        cluster.set_quota(namespace, quota);
        if namespace == "owner" {
            cluster.deploy_in("owner", "web", vec![("main", service(3, 3_000))]);
        }
        keep_within_budget(&mut cluster, 40_000);
        assert_eq!((cluster.running("db"), cluster.running("web")), (2, usize::from(namespace == "owner")));
    }
}

#[test]
fn a_budget_of_zero_allows_only_stops_that_another_copy_covers() {
    let mut cluster = TestCluster::new(8, 4);
    let mut services = db("1", 100);
    services[0].1.rollout.max_unavailable = Some(0);
    cluster.deploy("db", services);
    cluster.wait("three replicas", 20_000, |cluster| serving(cluster, "1") == 3);
    let drained = cluster.by_machine("db").iter().position(|tasks| *tasks == 1).unwrap();
    drain(&mut cluster, drained, true);
    cluster.wait("the drain", 30_000, |cluster| {
        assert_eq!(serving(cluster, "1"), 3);
        cluster.by_machine("db")[drained] == 0
    });
    cluster.scale("db", 1);
    cluster.wait("scaling down needs no permit", 10_000, |cluster| cluster.running("db") == 1);
}
