//! The summaries of services' use: what they recommend, what they cost, and where they are kept.

use rialto_protocol::Input;
use rialto_protocol::api::Advice;
use rialto_protocol::base::injected_bug::SummaryBug;
use rialto_protocol::model::autoscale::Autoscale;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::sample::{MachineSample, TaskSample};
use rialto_protocol::model::{Mode, Resources, ServiceSpec};
use rialto_sim::invariants::SUMMARIES;
use rialto_sim::oracle::AppEdit;
use rialto_sim::summaries::{run, run_with};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::usage::Usage;

use super::disruption_budgets::check_seeds;

const APP: &str = "shop";
const MIB: u64 = 1 << 20;
/// The time over which CPU use is averaged, in ms.
const WINDOW_MS: u64 = 300_000;

fn advice(cluster: &TestCluster, at: usize) -> Advice {
    cluster.view(at).advice(None).unwrap().finish()
}

/// Waits until the client's machine knows this peak of every service.
fn await_peak(cluster: &mut TestCluster, mib: u64) {
    cluster.wait("the peak is known", 120_000, |cluster| {
        let rows = advice(cluster, cluster.at).services;
        !rows.is_empty() && rows.iter().all(|row| row.used.get(MEMORY_BYTES) == mib * MIB)
    });
}

/// Deploys a service whose tasks use a tenth of a core and 100 MiB.
fn measured(seed: u64, machines: usize, web: ServiceSpec) -> TestCluster {
    let mut cluster = TestCluster::with_capacity(seed, machines, &Resources::of(4_000, 4_096 * MIB));
    cluster.world.set_usage(APP, "web", |_, _| Usage::new(100, 100 * MIB));
    cluster.deploy(APP, vec![("web", web)]);
    await_peak(&mut cluster, 100);
    await_cpu(&mut cluster);
    cluster
}

/// Waits until the client's machine knows the CPU use of the first service, and returns it.
fn await_cpu(cluster: &mut TestCluster) -> u64 {
    let used = |cluster: &TestCluster| advice(cluster, cluster.at).services[0].used.get(CPU_MILLIS);
    cluster.wait("the CPU use is known", WINDOW_MS + 120_000, |cluster| used(cluster) > 0);
    used(cluster)
}

/// The machines that have written a summary, each with the sequence number of its record.
fn records(cluster: &TestCluster) -> Vec<(usize, u64)> {
    let all = cluster.view(cluster.at).snapshot().records;
    let summaries =
        all.iter().map(|one| &one.record).filter(|one| one.key.kind.name() == "summary" && one.value.is_some());
    summaries.map(|record| (cluster.world.machine_of(&record.owner).unwrap(), record.seq)).collect()
}

#[test]
fn peaks_are_kept_under_random_faults() {
    check_seeds(run, 1..=4, false);
    assert!((1..=10).any(|seed| run_with(seed, SummaryBug::Overwrite).iter().any(|one| one.promise == SUMMARIES)));
}

#[test]
fn advice_counts_the_machines_that_it_frees_or_needs() {
    let mut cluster = measured(1, 4, service(8, 2_000));
    let freeing = advice(&cluster, 0);
    let row = &freeing.services[0];
    assert_eq!((row.tasks, &row.reserved, row.provisional), (8, &Resources::of(2_000, MIB), true));
    assert_eq!((&row.used, &row.recommended), (&Resources::of(100, 100 * MIB), &Resources::of(150, 150 * MIB)));
    assert_eq!((freeing.machines_freed, freeing.recommended.get(CPU_MILLIS)), (3, 1_200));

    // The busiest task decides.
    cluster
        .world
        .set_usage(APP, "web", |task, _| Usage::new(100, if task.task.slot == "5" { 2_048 } else { 100 } * MIB));
    await_peak(&mut cluster, 2_048);
    assert_eq!(advice(&cluster, 0).machines_freed, -4);

    cluster.set_quota("other", Quota::default());
    let other = cluster.view(0).in_namespace("other");
    assert!(other.advice(Some(APP)).is_none());
    assert_eq!(other.advice(None).unwrap().finish(), Advice::default());
}

#[test]
fn advice_respects_limits_autoscaling_and_global_services() {
    let limits = Resources::of(0, 120 * MIB);
    let cluster =
        measured(2, 2, ServiceSpec { limits, autoscale: Some(Autoscale::new(1, 2, 80)), ..service(1, 1_000) });
    let row = &advice(&cluster, 0).services[0];
    assert_eq!((&row.recommended.0, row.remarks.len()), (&[(MEMORY_BYTES.to_string(), 120 * MIB)].into(), 2));

    let cluster = measured(2, 3, ServiceSpec { mode: Mode::Global, ..service(1, 4_000) });
    assert_eq!(advice(&cluster, 0).machines_freed, 0);
}

#[test]
fn a_burst_at_the_start_counts_as_a_part_of_five_minutes() {
    let mut cluster = TestCluster::with_capacity(5, 1, &Resources::of(4_000, 4_096 * MIB));
    cluster.deploy(APP, vec![("web", service(1, 500))]);
    let calm_ms = cluster.world.now_ms() + 45_000;
    cluster
        .world
        .set_usage(APP, "web", move |_, now_ms| Usage::new(if now_ms < calm_ms { 1_000 } else { 0 }, 100 * MIB));

    await_peak(&mut cluster, 100);
    let early = advice(&cluster, 0).services.remove(0);
    assert_eq!(early.recommended.0, [(MEMORY_BYTES.to_string(), 150 * MIB)].into());

    let used = await_cpu(&mut cluster);
    assert!((60..=160).contains(&used), "{used} millicores");
}

#[test]
fn advice_remembers_a_kill_of_a_task_or_of_one_process() {
    let limited = |mib: u64| ServiceSpec { limits: Resources::of(0, mib * MIB), ..service(1, 500) };
    for is_whole_task in [true, false] {
        let mut cluster = measured(6, 1, limited(200));
        if is_whole_task {
            cluster
                .world
                .set_usage(APP, "web", |task, _| Usage::new(100, if task.attempt == 1 { 400 } else { 100 } * MIB));
        } else {
            let claim = *cluster.world.machines[0].executor.live.keys().next().unwrap();
            let mut task = TaskSample::new(claim, 100, 100 * MIB);
            task.oom_kills = 1;
            cluster.world.tell(0, Input::Sample(Box::new(MachineSample::new(vec![task], None))));
        }
        cluster.run(30_000);
        let row = advice(&cluster, 0).services.remove(0);
        assert_eq!(row.recommended.get(MEMORY_BYTES), 200 * MIB);
        assert_eq!(row.remarks, ["a task was killed for memory"]);

        cluster.deploy(APP, vec![("web", limited(1_024))]);
        cluster.run(30_000);
        assert_eq!(advice(&cluster, 0).services[0].recommended.get(MEMORY_BYTES), 300 * MIB);
    }
}

#[test]
fn advice_names_a_kill_before_the_first_measurement() {
    let mut cluster = TestCluster::with_capacity(7, 1, &Resources::of(4_000, 4_096 * MIB));
    cluster.world.set_usage(APP, "web", |_, _| Usage::new(100, 400 * MIB));
    cluster.deploy(APP, vec![("web", ServiceSpec { limits: Resources::of(0, 200 * MIB), ..service(1, 500) })]);
    cluster.run(60_000);

    let row = advice(&cluster, 0).services.remove(0);
    assert!(row.used.0.is_empty(), "{:?}", row.used);
    assert_eq!(row.remarks, ["a task was killed for memory"]);
}

#[test]
fn steady_use_writes_nothing() {
    let mut cluster = measured(3, 3, service(3, 500));
    cluster
        .world
        .set_usage(APP, "web", |_, now_ms| Usage::new(100 - now_ms / 1_000 % 7, (100 - now_ms / 1_000 % 9) * MIB));
    cluster.run(30_000);
    let before = records(&cluster);
    cluster.run(900_000);
    assert_eq!((before.len(), &records(&cluster)), (1, &before));
}

#[test]
fn a_new_steward_merges_the_summary_and_removal_deletes_it() {
    let mut cluster = measured(4, 3, service(3, 500));
    let first = cluster.steward(APP);
    cluster.at = (first + 1) % 3;
    await_peak(&mut cluster, 100);
    cluster.world.set_usage(APP, "web", |_, _| Usage::new(800, 10 * MIB));
    cluster.world.crash(first, true);
    cluster.wait("a second steward writes the new peak", 2 * WINDOW_MS + 120_000, |cluster| {
        records(cluster).len() == 2 && advice(cluster, cluster.at).services[0].used == Resources::of(800, 100 * MIB)
    });

    cluster.world.start(first);
    cluster.run(100_000);
    cluster.world.set_usage(APP, "web", |_, _| Usage::new(100, 200 * MIB));
    await_peak(&mut cluster, 200);
    cluster.wait(
        "only the steward has a record",
        60_000,
        |cluster| matches!(records(cluster)[..], [(owner, _)] if owner == cluster.steward(APP)),
    );
    assert_eq!(advice(&cluster, first).services[0].used, Resources::of(800, 200 * MIB));

    cluster.edit_in("default", APP, &AppEdit::Remove);
    cluster.wait("the record is deleted", 60_000, |cluster| records(cluster).is_empty());
}
