//! Tests that a confined run survives the loss and the return of its holders.

use rialto_protocol::base::injected_bug::ConfinementBug;
use rialto_sim::World;

use super::fixture::{Cluster, KEPT_MS, Run, task};

/// The time within which a lost task has an outcome, in ms.
const RECOVERY_MS: u64 = 90_000;

/// The roles in an undisturbed run that m0 accepts, and the times after the acknowledgement at which something happens.
struct Course {
    seed: u64,
    steward: usize,
    machine: usize,
    moments_ms: Vec<u64>,
}

fn submitted(seed: u64, run: &Run) -> Cluster {
    let mut cluster = Cluster::new(seed);
    assert_eq!(cluster.submit(0, run), 3);
    cluster
}

/// The moments are those right before and after each change of the run on any disk.
fn course_of(seed: u64, run: &Run) -> Course {
    let mut cluster = submitted(seed, run);
    let mut moments_ms = vec![0];
    let versions = |cluster: &Cluster| {
        let records = cluster.machines().filter_map(|at| cluster.stored(at, run)).flat_map(|stored| stored.records);
        records.map(|record| (record.key.clone(), record.seq)).collect::<std::collections::BTreeSet<_>>()
    };
    for ms in 0..1_000 {
        let before = versions(&cluster);
        cluster.run(1);
        if versions(&cluster) != before {
            moments_ms.extend([ms, ms + 1]);
        }
    }
    moments_ms.dedup();
    assert!(cluster.outcome(0, run).is_some());
    Course { seed, steward: cluster.steward(&run.app.name), machine: cluster.machine_of(run), moments_ms }
}

fn course_with_three_roles(run: &Run) -> Course {
    let has_three_roles = |course: &Course| course.steward != 0 && ![0, course.steward].contains(&course.machine);
    (22..40).map(|seed| course_of(seed, run)).find(has_three_roles).unwrap()
}

/// Applies a fault at each moment of a run. The run must get an outcome, and its task must not start twice.
fn at_each_moment(may_be_lost: bool, fault: impl Fn(&mut Cluster, &Course)) {
    let run = Run::new("job", task(300));
    let course = course_with_three_roles(&run);
    for ms in &course.moments_ms {
        let mut cluster = submitted(course.seed, &run);
        cluster.run(*ms);
        fault(&mut cluster, &course);
        let has_outcome = |cluster: &Cluster| cluster.up().into_iter().any(|at| cluster.outcome(at, &run).is_some());
        let until_ms = cluster.world.now_ms() + RECOVERY_MS;
        while !has_outcome(&cluster) && cluster.world.now_ms() < until_ms {
            cluster.run(1_000);
        }
        cluster.run(10_000);
        let at = *cluster.up().last().unwrap();
        let outcome = cluster.fetch_outcome(at, &run).unwrap_or_else(|| panic!("no outcome after a fault at {ms} ms"));
        let starts = cluster.starts("job");
        let is_right = if outcome.exit_code == Some(0) { starts == 1 } else { may_be_lost && starts <= 1 };
        assert!(is_right, "{starts} starts after a fault at {ms} ms: {outcome:?}");
    }
}

#[test]
fn the_steward_and_the_submitter_die_at_each_moment() {
    at_each_moment(false, |cluster, course| [0, course.steward].into_iter().for_each(|at| cluster.kill(at)));
}

#[test]
fn the_steward_restarts_at_each_moment() {
    at_each_moment(false, |cluster, course| {
        cluster.world.crash(course.steward, true);
        cluster.start(course.steward);
    });
}

#[test]
fn the_machine_dies_at_each_moment() {
    at_each_moment(true, |cluster, course| cluster.kill(course.machine));
}

#[test]
fn all_daemons_restart_at_each_moment() {
    at_each_moment(false, |cluster, _| {
        cluster.machines().for_each(|at| cluster.world.crash(at, false));
        cluster.start_all();
    });
}

#[test]
fn a_run_whose_machine_dies_is_lost_and_not_repeated() {
    let run = Run::new("job", task(5_000));
    let mut cluster = submitted(22, &run);
    let machine = cluster.machine_of(&run);
    cluster.run(1_000);
    cluster.kill(machine);
    cluster.run(RECOVERY_MS);
    assert!(cluster.fetch_outcome((machine + 1) % 8, &run).unwrap().lost);
    cluster.world.machines[machine].dead = false;
    cluster.start(machine);
    cluster.run(30_000);
    assert!(cluster.fetch_outcome(machine, &run).unwrap().lost);
    assert_eq!(cluster.starts("job"), 1);
}

/// Cuts the power of all machines right after the acknowledgement. Returns whether the run has an outcome later.
fn survives_a_blackout(bug: Option<ConfinementBug>) -> bool {
    let (mut cluster, run) = (Cluster::of(World::new(23, 8), true, bug), Run::new("job", task(100)));
    assert_eq!(cluster.submit(0, &run), 3);
    cluster.machines().for_each(|at| cluster.world.crash(at, true));
    cluster.start_all();
    cluster.run(RECOVERY_MS);
    cluster.fetch_outcome(1, &run).is_some()
}

#[test]
fn an_acknowledged_run_survives_a_blackout() {
    assert!(survives_a_blackout(None));
    assert!(!survives_a_blackout(Some(ConfinementBug::StoreNothing)));
}

#[test]
fn a_machine_that_publishes_an_expired_run_does_not_revive_it() {
    let run = Run::new("job", task(2_000));
    let mut cluster = submitted(25, &run);
    let machine = cluster.machine_of(&run);
    cluster.run(1_000);
    // When the daemon resumes, it takes its task for a long one.
    cluster.world.pause(machine, KEPT_MS + RECOVERY_MS);
    cluster.run(KEPT_MS + RECOVERY_MS + 30_000);
    assert!(cluster.machines().all(|at| cluster.view(at).app("job").is_none()));
    assert_eq!(cluster.starts("job"), 1);
}

/// The submitter goes away before it learns of the task, and returns when the others could have forgotten the run.
/// Returns the number of starts.
fn starts_after_a_late_return(bug: Option<ConfinementBug>, is_paused: bool) -> usize {
    const AWAY_MS: u64 = 2 * KEPT_MS + 60_000;
    let run = Run::new("job", task(100));
    let mut cluster = Cluster::of(World::new(course_with_three_roles(&run).seed, 8), true, bug);
    cluster.submit(0, &run);
    if is_paused {
        cluster.world.pause(0, AWAY_MS);
        cluster.cut_off(0);
    } else {
        cluster.world.crash(0, true);
    }
    cluster.run(AWAY_MS - 1);
    assert_eq!((cluster.starts("job"), cluster.holders(&run)), (1, vec![0]));
    cluster.world.network.mend_all();
    cluster.start(0);
    cluster.run(2 * KEPT_MS + RECOVERY_MS);
    assert_eq!(cluster.remains(), [""; 0]);
    cluster.starts("job")
}

#[test]
fn a_holder_that_returns_after_the_run_has_expired_does_not_repeat_it() {
    assert_eq!(starts_after_a_late_return(None, false), 1);
    assert_eq!(starts_after_a_late_return(None, true), 1);
    assert_eq!(starts_after_a_late_return(Some(ConfinementBug::ForgetAbsentHolders), false), 2);
}

#[test]
fn a_lookup_finds_a_finished_run_after_the_peers_for_its_name_have_died() {
    let mut cluster = Cluster::of(World::new(24, 12), true, None);
    let runs: Vec<Run> = (0..12).map(|number| Run::new(&format!("run-{number}"), task(1))).collect();
    runs.iter().for_each(|run| _ = cluster.submit(0, run));
    cluster.run(3_000);
    for pair in [[1, 2], [3, 4]] {
        pair.into_iter().for_each(|at| cluster.kill(at));
        cluster.run(20_000);
    }
    runs.iter().for_each(|run| assert!(cluster.fetch_outcome(11, run).is_some(), "{}", run.app));
    assert_eq!(cluster.world.counts.containers, 12);
}
