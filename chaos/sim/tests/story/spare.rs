//! Tests spare tasks: lending, eviction, limits and shares. Also tests bids on a machine whose memory is in use.

use std::sync::Arc;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::SpareBug;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::framework::{Call, GroupRequest, Outcome, TaskState};
use rialto_protocol::model::namespace::{Namespace, Quota};
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::{AppSpec, OnLost, Resources, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::view::explain::Subject;
use rialto_sim::World;
use rialto_sim::invariants::SPARE;
use rialto_sim::spare::{run, spare, working};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::usage::Usage;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

#[test]
fn spare_tasks_give_way_and_finish_under_random_faults() {
    for seed in 1..=6 {
        assert_eq!(run(seed, None), [], "SEED={seed}");
    }
    for (bug, text) in [(SpareBug::IgnoreShortage, "short of memory"), (SpareBug::FailEvicted, "failed")] {
        let violations = run(3, Some(bug));
        assert!(
            violations.iter().any(|one| one.promise == SPARE && one.text.contains(text)),
            "{bug:?}: {violations:?}"
        );
    }
}

fn uses(cluster: &mut TestCluster, app: &str, cpu_millis: u64, memory_bytes: u64) {
    cluster.world.set_usage(app, "main", move |_, _| Usage::new(cpu_millis, memory_bytes));
}

/// Machines of 4 cores and 8 GiB. The app `shop` reserves all of them, and uses little.
fn reserved(machines: usize) -> TestCluster {
    let mut cluster = TestCluster::new(1, machines);
    let shop = ServiceSpec { reservations: Resources::of(4_000, 8 * GIB), ..service(machines as u32, 0) };
    uses(&mut cluster, "shop", 800, GIB);
    cluster.deploy("shop", vec![("main", shop)]);
    cluster.wait("the service runs", 5_000, |cluster| cluster.running("shop") == machines);
    cluster
}

fn reasons(cluster: &TestCluster, app: &str) -> String {
    let explained = cluster.view(cluster.steward(app)).explain(&Subject::of(app)).unwrap();
    explained.services[0].machines.iter().map(|reason| reason.text.as_str()).collect()
}

/// The reasons for which an app's tasks were preempted.
fn evictions(cluster: &TestCluster, app: &str) -> Vec<String> {
    let rows =
        cluster.view(cluster.at).tasks(&TaskFilter { app: Some(app.into()), all: true, ..TaskFilter::default() });
    rows.into_iter().filter(|row| row.state == "preempted" && !row.oom_killed).filter_map(|row| row.reason).collect()
}

#[test]
fn spare_tasks_fill_what_is_reserved_and_unused() {
    let mut cluster = reserved(3);
    cluster.deploy("batch", vec![("main", spare(20, 1_000, GIB))]);
    cluster.run(3_000);
    assert_eq!(cluster.running("batch"), 0, "a task that has just started counts in full");
    cluster.wait("the machines lend", 25_000, |cluster| cluster.by_machine("batch") == [3, 3, 3]);
    cluster.run(15_000);
    assert_eq!(cluster.running("batch"), 9);
    assert!(reasons(&cluster, "batch").contains("not enough spare cpu"), "{}", reasons(&cluster, "batch"));
    uses(&mut cluster, "shop", 0, GIB);
    cluster.wait("they lend more", 150_000, |cluster| cluster.running("batch") == 12);
}

#[test]
fn spare_tasks_that_run_or_wait_delay_no_ordinary_task() {
    let mut cluster = TestCluster::new(1, 2);
    let names: Vec<String> = (0..70).map(|n| format!("s{n}")).collect();
    let urgent = ServiceSpec { priority: 1_000, ..spare(1, 1_000, GIB) };
    cluster.deploy("batch", names.iter().map(|name| (name.as_str(), urgent.clone())).collect());
    cluster.wait("the machines are full", 20_000, |cluster| cluster.running("batch") == 8);
    cluster
        .deploy("shop", vec![("main", ServiceSpec { reservations: Resources::of(4_000, 8 * GIB), ..service(2, 0) })]);
    cluster.wait("the service runs", 500, |cluster| cluster.running("shop") == 2);
    assert_eq!(cluster.running("batch"), 8, "a reservation alone evicts nothing");
}

#[test]
fn a_shortage_of_memory_evicts_the_youngest_task_and_uses_no_retry() {
    let mut cluster = reserved(1);
    for (app, bytes) in [("old", 2 * GIB), ("young", 2 * GIB + MIB)] {
        uses(&mut cluster, app, 100, bytes);
        let job = ServiceSpec { on_lost: OnLost::Retry(1), ..working(spare(1, 100, 2 * GIB), 1_000_000) };
        cluster.deploy(app, vec![("main", job)]);
        cluster.wait("the job runs", 30_000, |cluster| cluster.running(app) == 1);
        cluster.run(60_000);
    }
    // The brain evicts in the first surge. The kernel is faster in the second.
    for (round, bytes) in [3_600 * MIB, 4_200 * MIB].into_iter().enumerate() {
        uses(&mut cluster, "shop", 800, bytes);
        cluster.run(4_000);
        assert_eq!((cluster.running("old"), cluster.running("young")), (1, 0));
        assert_eq!(cluster.world.usage_totals().spare_kills, round as u64);
        assert_eq!(evictions(&cluster, "young"), vec!["evicted because its machine was short of memory"; round + 1]);
        uses(&mut cluster, "shop", 800, GIB);
        cluster.wait("the job runs again", 120_000, |cluster| cluster.running("young") == 1);
    }
    let lost_cpu_ms = cluster.world.usage_totals().lost_cpu_ms;
    assert!((6_000..8_000).contains(&lost_cpu_ms), "a minute at 0.1 cores is lost, not {lost_cpu_ms} ms");
    cluster.world.crash(0, true);
    cluster.world.start(0);
    cluster.wait("the job still has its retry", 60_000, |cluster| cluster.running("young") == 1);
}

#[test]
fn a_drain_does_not_wait_for_a_spare_run() {
    let mut cluster = TestCluster::new(1, 2);
    let job = ServiceSpec { on_lost: OnLost::Retry(1), ..working(spare(1, 100, GIB), 1_000_000) };
    cluster.deploy("batch", vec![("main", job)]);
    cluster.wait("the job runs", 5_000, |cluster| cluster.running("batch") == 1);
    for _ in 0..3 {
        let machine = cluster.by_machine("batch").iter().position(|count| *count == 1).unwrap();
        cluster.world.call(machine, Request::Drain { on: true }).unwrap().unwrap();
        cluster.wait("the job moves", 15_000, |cluster| cluster.by_machine("batch")[1 - machine] == 1);
        assert!(cluster.view(machine).drain_report(&cluster.world.machines[machine].id).remaining.is_empty());
        cluster.world.call(machine, Request::Drain { on: false }).unwrap().unwrap();
        cluster.run(1_000);
    }
}

#[test]
fn a_spare_task_that_exceeds_its_own_limit_fails() {
    let mut cluster = TestCluster::new(1, 1);
    uses(&mut cluster, "leak", 100, 2 * GIB);
    let job = ServiceSpec { limits: Resources::of(0, GIB), ..working(spare(1, 100, GIB), 1_000_000) };
    cluster.deploy("leak", vec![("main", job)]);
    cluster.run(20_000);
    let rows = cluster.view(0).tasks(&TaskFilter::default());
    assert_eq!(rows.iter().map(|row| (row.done, row.oom_killed)).collect::<Vec<_>>(), [(true, true)]);
}

#[test]
fn only_lasting_starvation_evicts() {
    let mut cluster = reserved(1);
    uses(&mut cluster, "batch", 1_000, GIB);
    cluster.deploy("batch", vec![("main", spare(3, 1_000, GIB))]);
    cluster.wait("the machine lends", 30_000, |cluster| cluster.running("batch") == 3);
    for (busy_ms, running) in [(45_000, 3), (120_000, 0)] {
        uses(&mut cluster, "shop", 4_000, GIB);
        cluster.run(busy_ms);
        assert_eq!(cluster.running("batch"), running);
        uses(&mut cluster, "shop", 800, GIB);
        cluster.run(60_000);
    }
    assert_eq!(evictions(&cluster, "batch"), ["evicted because ordinary tasks left it too little CPU"; 3]);
    assert_eq!(cluster.running("batch"), 3);
}

#[test]
fn a_framework_sees_an_eviction_as_a_preemption_and_can_replace_the_worker() {
    let mut cluster = reserved(1);
    let call =
        |cluster: &mut TestCluster, call| match cluster.world.call(0, Request::Framework { name: "jobs".into(), call })
        {
            Some(Ok(Reply::Framework(Outcome::Accepted { epoch, .. }))) => epoch,
            other => panic!("{other:?}"),
        };
    let epoch = call(&mut cluster, Call::Open { failover_ms: 600_000, priority: None, epoch: None, driver: None });
    let mut request = GroupRequest::default();
    (request.epoch, request.want, request.template) = (epoch, 1, Some(Arc::new(spare(0, 100, GIB))));
    call(&mut cluster, Call::Group { name: "w".into(), request: request.clone() });
    cluster.wait("the worker runs", 30_000, |cluster| cluster.running("jobs") == 1);
    uses(&mut cluster, "shop", 800, 7_800 * MIB);
    cluster.wait("it is evicted", 4_000, |cluster| cluster.running("jobs") == 0);
    uses(&mut cluster, "shop", 800, GIB);
    cluster.run(1_000);
    call(&mut cluster, Call::Group { name: "w".into(), request });
    cluster.wait("a worker runs again", 60_000, |cluster| cluster.running("jobs") == 1);
    let events = cluster.view(0).framework_events("jobs", None, usize::MAX).unwrap().events;
    assert!(events.iter().any(|event| event.state == TaskState::Preempted), "{events:?}");
}

#[test]
fn namespaces_share_spare_capacity_by_weight_whatever_their_guarantees() {
    let mut cluster = reserved(4);
    for (name, weight, guaranteed) in [("early", 1, 8_000), ("late", 3, 0)] {
        let mut quota = Quota::default();
        quota.weight = weight;
        quota.guaranteed.0.extend((guaranteed > 0).then(|| (CPU_MILLIS.to_string(), guaranteed)));
        cluster.set_quota(name, quota);
    }
    cluster.deploy_in("early", "batch", vec![("main", spare(40, 500, 100 * MIB))]);
    cluster.wait("one namespace has it all", 40_000, |cluster| cluster.running_in("early") == 24);
    cluster.deploy_in("late", "batch", vec![("main", spare(40, 500, 100 * MIB))]);
    let shares = |cluster: &TestCluster| ["early", "late"].map(|name| cluster.running_in(name));
    cluster.wait("the shares follow the weights", 60_000, |cluster| shares(cluster) == [6, 18]);
    let starts = cluster.world.counts.containers;
    cluster.run(30_000);
    assert_eq!((cluster.world.counts.containers, cluster.running("shop")), (starts, 4));
}

#[test]
fn spare_tasks_count_against_a_limit_and_leave_it_to_ordinary_tasks() {
    for hard in [false, true] {
        let (mut cluster, mut namespace) = (TestCluster::new(1, 3), Namespace::new("default"));
        namespace.quota.limit.set(CPU_MILLIS, 3_000);
        namespace.quota.hard = hard;
        if hard {
            for request in cluster.view(0).hard_limit_requests("default", &namespace.quota.limit) {
                cluster.world.request_rights(0, &request).unwrap();
            }
        }
        cluster.world.call(0, Request::SetNamespace(namespace)).unwrap().unwrap();
        cluster.run(1_000);
        cluster.deploy("batch", vec![("main", spare(10, 500, MIB))]);
        cluster.wait("the limit is reached", 30_000, |cluster| cluster.running("batch") == 6);
        cluster.run(15_000);
        assert_eq!(cluster.running("batch"), 6);
        cluster.deploy("shop", vec![("main", service(1, 2_000))]);
        cluster.wait("the ordinary task runs", 30_000, |cluster| {
            assert!(4 * cluster.running("shop") + cluster.running("batch") <= 6);
            cluster.running("shop") == 1
        });
        cluster.run(15_000);
        assert_eq!((cluster.running("batch"), evictions(&cluster, "batch").len()), (2, 4), "hard: {hard}");
    }
}

#[test]
fn a_machine_does_not_bid_while_its_memory_is_in_use() {
    let mut cluster = TestCluster::new(1, 2);
    uses(&mut cluster, "hog", 100, 7_900 * MIB);
    let plain = |replicas| ServiceSpec { reservations: Resources::default(), ..service(replicas, 0) };
    cluster.deploy("hog", vec![("main", plain(1))]);
    cluster.run(15_000);
    let full = cluster.by_machine("hog").iter().position(|count| *count == 1).unwrap();
    cluster.deploy("web", vec![("main", plain(4))]);
    cluster.wait("the other machine takes all", 5_000, |cluster| cluster.by_machine("web")[1 - full] == 4);

    let capacity = cluster.world.machines[0].capacity.get(MEMORY_BYTES);
    cluster.world.set_host_memory(1 - full, capacity - 100 * MIB);
    cluster.run(15_000);
    cluster.deploy("late", vec![("main", plain(1))]);
    cluster.run(15_000);
    assert!(reasons(&cluster, "late").contains("memory is in use"), "{}", reasons(&cluster, "late"));
    let revised = ServiceSpec { command: vec!["newer".into()], ..plain(4) };
    cluster.deploy("web", vec![("main", revised)]);
    let newer = |cluster: &TestCluster| {
        cluster.containers(1 - full, "web").iter().filter(|one| one.spec.command == ["newer"]).count()
    };
    cluster.wait("a rollout goes on in place", 120_000, |cluster| newer(cluster) == 4);
    assert_eq!(cluster.running("late"), 0);
    uses(&mut cluster, "hog", 100, GIB);
    cluster.wait("the machine bids again", 15_000, |cluster| cluster.by_machine("late")[full] == 1);
}

#[test]
fn measurements_cause_no_traffic() {
    let messages = |is_measured: bool| {
        let mut cluster = TestCluster::new(1, 3);
        cluster.deploy("batch", vec![("main", spare(3, 1_000, GIB))]);
        cluster.run(20_000);
        if is_measured {
            cluster.world.set_usage("batch", "main", |_, ms| Usage::new(500 + ms % 7_000 / 20, GIB));
        }
        let before = cluster.world.counts.messages;
        cluster.run(120_000);
        cluster.world.counts.messages - before
    };
    let (without, with) = (messages(false), messages(true));
    assert!(with <= without + without / 50, "{with} messages instead of {without}");
}

#[test]
fn the_tier_is_refused_while_an_older_peer_is_a_member() {
    let mut world = World::new(1, 2);
    world.earlier.insert(1);
    world.gather();
    let spec = AppSpec { services: [("main".to_string(), spare(1, 100, MIB))].into(), single_run: false };
    let request = Request::Deploy { change: ChangeId([1; 16]), author: "ada".into(), app: "batch".into(), spec };
    let refusal = world.call(0, request).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("the spare tier") && refusal.contains("m1"), "{refusal}");
}
