//! Tests `x-rialto.resources: auto`: resizes in place, kills for memory, replacements, quotas and random faults.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::ResizeBug;
use rialto_protocol::event::Request;
use rialto_protocol::model::change::ChangeKind;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::{AppSpec, Pace, Resources, Restart, Sequence, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_sim::World;
use rialto_sim::invariants::{CAPACITY, HARD_LIMIT, RESIZES};
use rialto_sim::resizes::{run, with_bounds};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::usage::Usage;

const APP: &str = "shop";
const MIB: u64 = 1 << 20;

/// A service whose tasks reserve 1,000 millicores, and have a memory limit that is also their reservation.
fn stated(replicas: u32, mib: u64) -> ServiceSpec {
    let limits = Resources([(MEMORY_BYTES.into(), mib * MIB)].into());
    ServiceSpec { reservations: Resources::of(1_000, 0), limits, ..service(replicas, 0) }
}

fn auto(service: ServiceSpec) -> ServiceSpec {
    at_least(service, 0)
}

fn at_least(service: ServiceSpec, cpu_millis: u64) -> ServiceSpec {
    with_bounds(service, Resources::of(cpu_millis, 0), Resources::default())
}

fn deploy(cluster: &mut TestCluster, web: ServiceSpec) {
    cluster.deploy(APP, vec![("web", web)]);
    cluster.run(3_000);
}

fn set_use(cluster: &mut TestCluster, cpu_millis: u64, mib: u64) {
    cluster.world.set_usage(APP, "web", move |_, _| Usage::new(cpu_millis, mib * MIB));
}

/// The millicores and MiB that a new task would reserve.
fn size(cluster: &TestCluster) -> (u64, u64) {
    let need = cluster.view(cluster.at).app(APP).unwrap().spec.services["web"].need();
    (need.get(CPU_MILLIS), need.get(MEMORY_BYTES) / MIB)
}

/// The reserved millicores and the memory limit in MiB of each running container, sorted.
fn containers(cluster: &TestCluster) -> Vec<(u64, u64)> {
    let all = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, APP));
    let mut sizes: Vec<_> =
        all.map(|one| (one.spec.reserved_cpu_millis, one.spec.limits.get(MEMORY_BYTES) / MIB)).collect();
    sizes.sort_unstable();
    sizes
}

fn starts(cluster: &TestCluster) -> usize {
    cluster.world.promises.history.all().filter(|(task, _)| task.app.name == APP).map(|(_, runs)| runs.len()).sum()
}

fn kinds(cluster: &TestCluster) -> Vec<ChangeKind> {
    cluster.view(cluster.at).typed_history(APP, false).unwrap().revisions.iter().map(|one| one.kind).collect()
}

fn summaries(cluster: &TestCluster) -> Vec<String> {
    cluster.view(cluster.at).history(APP, false).unwrap().revisions.into_iter().map(|one| one.summary).collect()
}

fn explanation(cluster: &TestCluster) -> String {
    cluster.view(cluster.at).explain(&Subject::of(APP)).unwrap().services[0].steward.join("\n")
}

/// Reserves 2,500 millicores on each machine that runs the app, which leaves 500 beside one task.
fn crowd(cluster: &mut TestCluster) {
    let hosts = cluster.world.machines.iter().filter(|machine| machine.executor.of_app(APP) > 0);
    let values: Vec<String> = hosts.map(|machine| machine.name.clone()).collect();
    let count = values.len();
    let constraints = vec![Constraint { label: None, equal: true, values }];
    cluster.deploy("filler", vec![("main", ServiceSpec { constraints, ..service(count as u32, 2_500) })]);
    cluster.wait("the fillers run", 10_000, |cluster| cluster.running("filler") == count);
}

#[test]
fn sizes_hold_under_random_faults() {
    for seed in 1..=6 {
        assert_eq!(run(seed, None), [], "seed {seed}");
    }
    for (bug, promises) in [
        (ResizeBug::GrowUnchecked, &[CAPACITY, HARD_LIMIT][..]),
        (ResizeBug::IgnoreKills, &[RESIZES][..]),
        (ResizeBug::StopWithoutRoom, &[RESIZES][..]),
    ] {
        let violations = run(3, Some(bug));
        assert!(violations.first().is_some_and(|one| promises.contains(&one.promise)), "{bug:?}: {violations:?}");
    }
}

#[test]
fn tasks_follow_the_recommendation_in_place_and_no_deploy_undoes_that() {
    let mut cluster = TestCluster::new(521, 3);
    deploy(&mut cluster, auto(stated(2, 1_024)));
    assert!(explanation(&cluster).contains("too few measurements"), "{}", explanation(&cluster));
    set_use(&mut cluster, 100, 100);
    cluster.run(240_000);
    assert_eq!(size(&cluster), (1_000, 1_024), "the first minutes say too little");
    cluster.run(150_000);
    assert_eq!((size(&cluster), containers(&cluster)), ((500, 512), vec![(500, 1_024); 2]));
    let step = "resize web: cpu from 1 core to 0.5 cores, memory from 1 GiB to 512 MiB (measured use)";
    assert_eq!(summaries(&cluster), ["deploy", step]);

    set_use(&mut cluster, 100, 600);
    cluster.wait("the growth", 180_000, |cluster| containers(cluster).iter().all(|(_, limit)| *limit > 1_300));
    let grown = size(&cluster);
    assert!(grown.0 == 500 && (900..1_000).contains(&grown.1), "{grown:?}");
    let reserved = (0..3).map(|at| cluster.world.promises.capacity.used(at).get(MEMORY_BYTES) / MIB);
    assert_eq!(reserved.sum::<u64>(), 2 * grown.1);

    deploy(&mut cluster, auto(stated(2, 1_024)));
    assert_eq!(kinds(&cluster), [ChangeKind::Deploy, ChangeKind::Resize, ChangeKind::Resize]);
    deploy(&mut cluster, at_least(stated(2, 1_024), 700));
    assert_eq!(size(&cluster), (700, grown.1));
    let (change, to) = (ChangeId([200; 16]), cluster.view(0).history(APP, false).unwrap().revisions.remove(0).revision);
    cluster.ask(Request::Rollback { change, author: "test".into(), app: APP.into(), to });
    cluster.run(3_000);
    (0..3).for_each(|at| cluster.world.crash(at, false));
    (0..3).for_each(|at| cluster.world.start(at));
    cluster.run(20_000);
    assert_eq!((size(&cluster), containers(&cluster)[1].0), (grown, 500));

    deploy(&mut cluster, stated(2, 1_024));
    assert_eq!((containers(&cluster), starts(&cluster)), (vec![(1_000, 1_024); 2], 2));
}

#[test]
fn a_task_that_is_killed_for_memory_gets_more_at_once_within_its_bound() {
    let mut cluster = TestCluster::new(522, 2);
    deploy(&mut cluster, with_bounds(stated(2, 64), Resources::default(), Resources::of(0, 300 * MIB)));
    let first_only = |slot: &str| if slot == "1" { 120 } else { 10 };
    cluster.world.set_usage(APP, "web", move |spec, _| Usage::new(10, first_only(&spec.task.slot) * MIB));
    cluster.run(3_000);
    assert_eq!((size(&cluster).1, containers(&cluster), starts(&cluster)), (96, vec![(1_000, 144); 2], 3));
    assert_eq!(summaries(&cluster)[1], "resize web: memory from 64 MiB to 96 MiB (a task was killed for memory)");

    set_use(&mut cluster, 10, 500);
    cluster.run(20_000);
    assert_eq!((size(&cluster).1, kinds(&cluster).len()), (300, 4), "{:?}", summaries(&cluster));
    set_use(&mut cluster, 10, 10);
    cluster.wait("both tasks at the bound", 60_000, |cluster| containers(cluster) == [(1_000, 300); 2]);
}

#[test]
fn memory_does_not_shrink_after_a_kill_at_its_bound() {
    let mut cluster = TestCluster::new(529, 1);
    deploy(&mut cluster, with_bounds(stated(1, 200), Resources::default(), Resources::of(0, 200 * MIB)));
    cluster.world.set_usage(APP, "web", |spec, _| Usage::new(10, if spec.attempt == 1 { 400 } else { 20 } * MIB));
    cluster.wait("the CPU shrinks", 600_000, |cluster| size(cluster).0 < 1_000);
    assert_eq!((size(&cluster).1, cluster.world.usage_totals().limit_kills), (200, 1));
}

#[test]
fn the_retry_of_a_job_has_more_memory() {
    let mut cluster = TestCluster::new(523, 1);
    let command = vec!["sleep".into(), "4000".into()];
    set_use(&mut cluster, 10, 100);
    deploy(&mut cluster, auto(ServiceSpec { command, restart: Restart::OnFailure, ..stated(1, 64) }));
    cluster.run(20_000);
    assert_eq!((cluster.world.usage_totals().limit_kills, starts(&cluster), cluster.running(APP)), (1, 2, 0));
}

#[test]
fn tasks_that_cannot_grow_in_place_move_one_at_a_time() {
    for (order, least) in [(Sequence::StopFirst, 1), (Sequence::StartFirst, 2)] {
        let (mut cluster, mut web) = (TestCluster::new(524, 4), stated(2, 64));
        web.rollout.update = Some(Pace { order, delay_ms: 15_000, ..Pace::unsaid() });
        deploy(&mut cluster, auto(web.clone()));
        crowd(&mut cluster);
        deploy(&mut cluster, at_least(web, 2_000));
        assert!(explanation(&cluster).contains("shop.web.1 has only 1 core"), "{}", explanation(&cluster));
        let have_moved = |count: usize| {
            move |cluster: &TestCluster| {
                assert!(cluster.running(APP) >= least, "{order:?}");
                containers(cluster).iter().filter(|(cpu_millis, _)| *cpu_millis == 2_000).count() == count
            }
        };
        cluster.wait("the first move", 45_000, have_moved(1));
        assert!(cluster.wait("the second move", 45_000, have_moved(2)) >= 15_000, "{order:?}");
        cluster.run(5_000);
        assert_eq!((cluster.running(APP), starts(&cluster), cluster.running("filler")), (2, 4, 2), "{order:?}");
    }
}

#[test]
fn a_task_stays_while_its_budget_forbids_a_stop_and_grows_once_there_is_room() {
    let (mut cluster, mut web) = (TestCluster::new(525, 3), stated(1, 64));
    web.rollout.max_unavailable = Some(0);
    deploy(&mut cluster, auto(web.clone()));
    crowd(&mut cluster);
    deploy(&mut cluster, at_least(web, 2_000));
    cluster.run(60_000);
    assert!(explanation(&cluster).contains("budget"), "{}", explanation(&cluster));
    assert_eq!((containers(&cluster), starts(&cluster)), (vec![(1_000, 64)], 1));
    cluster.scale("filler", 0);
    cluster.wait("the growth", 10_000, |cluster| containers(cluster) == [(2_000, 64)]);
    cluster.run(30_000);
    assert_eq!(starts(&cluster), 1);
}

#[test]
fn a_raise_that_fits_nowhere_is_withdrawn() {
    let mut cluster = TestCluster::with_capacity(526, 1, &Resources::of(4_000, 1_000 * MIB));
    let filler = ServiceSpec { reservations: Resources::of(10, 750 * MIB), ..service(1, 0) };
    cluster.deploy("filler", vec![("main", filler)]);
    deploy(&mut cluster, auto(stated(1, 200)));
    cluster.world.set_usage(APP, "web", |spec, _| Usage::new(10, if spec.attempt == 1 { 210 } else { 20 } * MIB));
    cluster.run(5_000);
    assert_eq!((size(&cluster).1, cluster.running(APP)), (300, 0));
    cluster.wait("the task at its earlier size", 60_000, |cluster| cluster.running(APP) == 1);
    assert_eq!(summaries(&cluster)[2], "resize web: memory from 300 MiB to 200 MiB (the larger size fits nowhere)");
}

#[test]
fn tasks_that_grow_together_stay_within_the_limit_of_their_namespace() {
    for hard in [false, true] {
        let (mut cluster, mut quota) = (TestCluster::new(527, 4), Quota::default());
        quota.limit.set(CPU_MILLIS, 6_500);
        quota.hard = hard;
        for request in cluster.view(0).hard_limit_requests("default", &quota.limit).iter().filter(|_| hard) {
            cluster.world.request_rights(0, request).unwrap();
        }
        cluster.set_quota("default", quota);
        deploy(&mut cluster, auto(stated(4, 64)));
        cluster.wait("four tasks", 30_000, |cluster| cluster.running(APP) == 4);
        deploy(&mut cluster, at_least(stated(4, 64), 2_000));
        cluster.run(70_000);
        let sizes = [(1_000, 64), (1_000, 64), (2_000, 64), (2_000, 64)];
        assert_eq!((containers(&cluster), starts(&cluster)), (sizes.to_vec(), 4), "hard: {hard}");
    }
}

#[test]
fn the_option_is_refused_while_an_older_peer_is_a_member() {
    let mut world = World::new(528, 2);
    world.earlier.insert(1);
    world.gather();
    let spec = AppSpec { services: [("web".to_string(), auto(stated(1, 64)))].into(), single_run: false };
    let request = Request::Deploy { change: ChangeId([1; 16]), author: "test".into(), app: APP.into(), spec };
    let refusal = world.call(0, request).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("x-rialto.resources") && refusal.contains("m1"), "{refusal}");
}
