//! Tests that the failed tasks of each kind of run can run again alone, and that a changed limit repeats no finished work.

use rialto_protocol::api::JobState;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::RetryBug;
use rialto_protocol::event::{ClientRequest, Request, Retry, ServiceAction};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::{AppSpec, OnLost, Restart, Schedule, ServiceSpec};
use rialto_sim::invariants::FINISHED;
use rialto_sim::retries;
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "sweep";
const JOB: &str = "sweep.main";
const HOUR_MS: u64 = 3_600_000;

/// A job whose tasks run until the test ends them.
fn job(count: u32, deadline_ms: u64) -> ServiceSpec {
    let mut job = ServiceSpec { restart: Restart::No, ..service(count, 100) };
    job.batch.deadline_ms = Some(deadline_ms);
    job
}

fn single_run(cluster: &mut TestCluster, app: &str, number: u8, job: ServiceSpec) {
    let spec = AppSpec { services: [("main".to_string(), job)].into(), single_run: true };
    cluster.ask(Request::Deploy {
        change: ChangeId([0xd0 + number; 16]),
        author: "test".into(),
        app: app.into(),
        spec,
    });
}

/// Waits for as many running tasks as there are `codes`, and ends them in the order of their slots. `None` leaves one.
fn end_tasks(cluster: &mut TestCluster, codes: &[Option<i32>]) {
    cluster.wait("the tasks run", 70_000, |cluster| cluster.running(APP) == codes.len());
    cluster.run(1_000);

    let mut tasks = Vec::new();
    for (at, machine) in cluster.world.machines.iter().enumerate() {
        let live = machine.executor.live.iter().filter(|(_, container)| container.spec.task.app.name == APP);
        tasks.extend(live.map(|(claim, container)| (container.spec.task.slot.clone(), at, *claim)));
    }
    tasks.sort();
    for ((_, at, claim), code) in tasks.into_iter().zip(codes) {
        if let Some(code) = code {
            cluster.world.exit_task(at, claim, *code);
        }
    }
    cluster.run(3_000);
}

/// Retries a run as the API does. Requests with the same `number` are the same request.
fn retry(cluster: &mut TestCluster, name: &str, number: u8, memory_bytes: Option<u64>) {
    let tasks = cluster.view(cluster.at).tasks_to_retry(name, false).unwrap().tasks;
    let action = ServiceAction::Retry(Retry { tasks, memory_bytes, deadline_ms: None });
    let (scope, change) = (Scope::administrator("test"), ChangeId([0xe0 + number; 16]));
    cluster.world.submit(cluster.at, 0, ClientRequest::Services { scope, change, app: APP.into(), action });
    cluster.run(3_000);
}

/// The number of starts of each task, in the order of their slots.
fn starts(cluster: &TestCluster) -> Vec<usize> {
    let tasks = cluster.world.promises.history.all().filter(|(task, _)| task.app.name == APP);
    tasks.map(|(_, runs)| runs.len()).collect()
}

fn state(cluster: &TestCluster, name: &str) -> Option<JobState> {
    cluster.view(cluster.at).runs_named(name).pop().map(|run| run.state)
}

#[test]
fn only_the_failed_tasks_run_again_and_only_once_for_a_repeated_request() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.deploy(APP, vec![("main", job(3, HOUR_MS))]);
    end_tasks(&mut cluster, &[Some(0), Some(1), Some(1)]);

    retry(&mut cluster, "sweep.main.2", 1, Some(32 << 20));
    assert_eq!(cluster.containers(0, APP)[0].spec.limits.get(MEMORY_BYTES), 32 << 20);
    end_tasks(&mut cluster, &[Some(1)]);
    retry(&mut cluster, "sweep.main.2", 1, Some(32 << 20));
    assert_eq!(starts(&cluster), [1, 2, 1]);

    retry(&mut cluster, JOB, 2, None);
    end_tasks(&mut cluster, &[Some(0), Some(0)]);
    assert_eq!(starts(&cluster), [1, 3, 2]);
    assert_eq!(state(&cluster, JOB), Some(JobState::Succeeded));
}

#[test]
fn the_retry_of_a_failed_task_does_not_resume_a_stopped_one() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.deploy(APP, vec![("main", job(2, HOUR_MS))]);
    end_tasks(&mut cluster, &[Some(1), None]);
    cluster.scale(APP, 0);
    cluster.run(30_000);

    assert!(cluster.view(0).tasks_to_retry("sweep.main.1", false).is_err());
    assert!(cluster.view(0).tasks_to_retry("sweep.main.2", false).is_ok());
    assert!(cluster.view(0).tasks_to_retry(JOB, false).is_ok());
}

#[test]
fn a_rollback_that_changes_only_a_limit_repeats_nothing() {
    let mut cluster = TestCluster::new(2, 2);
    let other = ServiceSpec { image: "other".into(), ..job(1, HOUR_MS) };
    for version in [job(1, HOUR_MS), other, job(1, 2 * HOUR_MS)] {
        cluster.deploy(APP, vec![("main", version)]);
        end_tasks(&mut cluster, &[Some(0)]);
    }

    let to = cluster.view(cluster.at).history(APP, false).unwrap().revisions.remove(0).revision;
    cluster.ask(Request::Rollback { change: ChangeId([0xc0; 16]), author: "test".into(), app: APP.into(), to });
    cluster.run(10_000);

    assert_eq!(cluster.view(cluster.at).app_spec(APP).unwrap().services["main"].batch.deadline_ms, Some(HOUR_MS));
    assert_eq!((cluster.running(APP), state(&cluster, JOB)), (0, Some(JobState::Succeeded)));
}

#[test]
fn a_longer_deadline_repeats_only_the_failed_task_and_reaches_the_running_one() {
    let mut cluster = TestCluster::new(2, 2);
    cluster.deploy(APP, vec![("main", job(3, 30_000))]);
    end_tasks(&mut cluster, &[Some(0), Some(1), None]);

    cluster.deploy(APP, vec![("main", job(3, 90_000))]);
    cluster.run(60_000);
    assert_eq!((starts(&cluster), cluster.running(APP)), (vec![1, 2, 1], 2));

    cluster.run(60_000);
    assert_eq!((starts(&cluster), cluster.running(APP)), (vec![1, 2, 1], 0), "the new deadline holds too");
}

#[test]
fn a_requested_run_is_retried_without_the_others() {
    let mut cluster = TestCluster::new(3, 2);
    cluster.deploy(APP, vec![("main", job(2, HOUR_MS))]);
    end_tasks(&mut cluster, &[Some(0), Some(0)]);
    let change = ChangeId([0xa1; 16]);
    cluster.ask(Request::Run { change, author: "test".into(), app: APP.into(), service: "main".into() });
    end_tasks(&mut cluster, &[Some(1), Some(0)]);

    retry(&mut cluster, JOB, 1, None);
    assert_eq!(state(&cluster, JOB), Some(JobState::Running));
    end_tasks(&mut cluster, &[Some(0)]);
    assert_eq!(starts(&cluster), [1, 1, 2, 1]);
    assert_eq!(state(&cluster, JOB), Some(JobState::Succeeded));
}

#[test]
fn the_latest_scheduled_run_can_be_retried_at_once_and_hours_later() {
    for later_ms in [0, 2 * HOUR_MS] {
        let mut cluster = TestCluster::new(4, 1);
        let schedule = Some(Schedule { cron: "* * * * *".into(), ..Schedule::default() });
        cluster.deploy(APP, vec![("main", ServiceSpec { schedule, ..job(3, HOUR_MS) })]);
        end_tasks(&mut cluster, &[Some(1), Some(0), Some(1)]);
        cluster.scale(APP, 0);
        cluster.run(1_000 + later_ms);

        retry(&mut cluster, JOB, 1, None);
        end_tasks(&mut cluster, &[Some(0), Some(0)]);
        assert_eq!(starts(&cluster), [2, 1, 2], "after {later_ms} ms");
        assert_eq!(state(&cluster, JOB), Some(JobState::Succeeded), "after {later_ms} ms");
    }
}

#[test]
fn a_run_that_a_new_schedule_cuts_short_is_cancelled_and_can_be_retried() {
    let array = |cron: &str| {
        let schedule = Some(Schedule { cron: cron.into(), ..Schedule::default() });
        let mut array = ServiceSpec { schedule, ..job(2, HOUR_MS) };
        array.batch.parallelism = 1;
        array
    };
    let mut cluster = TestCluster::new(4, 1);
    cluster.deploy(APP, vec![("main", array("* * * * *"))]);
    end_tasks(&mut cluster, &[None]);
    cluster.deploy(APP, vec![("main", array("@yearly"))]);
    end_tasks(&mut cluster, &[Some(0)]);

    assert_eq!(state(&cluster, JOB), Some(JobState::Cancelled));
    assert!(cluster.view(0).schedules().schedules[0].last_run.as_ref().is_some_and(|run| run.cancelled));

    retry(&mut cluster, JOB, 1, None);
    end_tasks(&mut cluster, &[Some(0)]);
    assert_eq!((starts(&cluster), state(&cluster, JOB)), (vec![1, 1], Some(JobState::Succeeded)));
}

#[test]
fn a_lost_task_of_a_single_run_is_retried_on_another_machine() {
    let mut cluster = TestCluster::new(5, 3);
    single_run(&mut cluster, APP, 1, ServiceSpec { on_lost: OnLost::Retry(0), ..job(1, HOUR_MS) });
    cluster.wait("the task runs", 10_000, |cluster| cluster.running(APP) == 1);
    cluster.run(2_000);

    let victim = cluster.by_machine(APP).iter().position(|count| *count == 1).unwrap();
    cluster.at = (victim + 1) % 3;
    cluster.world.crash(victim, true);
    cluster.wait("the task is lost", 180_000, |cluster| state(cluster, APP) == Some(JobState::Failed));

    retry(&mut cluster, APP, 1, None);
    cluster.world.start(victim);
    cluster.run(20_000);
    end_tasks(&mut cluster, &[Some(0)]);
    assert_eq!((starts(&cluster), state(&cluster, APP)), (vec![2], Some(JobState::Succeeded)));
}

#[test]
fn a_gang_is_retried_whole() {
    let mut cluster = TestCluster::new(6, 2);
    cluster.deploy(APP, vec![("main", ServiceSpec { gang: true, ..job(2, HOUR_MS) })]);
    end_tasks(&mut cluster, &[Some(0), None]);
    assert!(cluster.view(0).tasks_to_retry(JOB, true).is_err(), "a member still runs");
    end_tasks(&mut cluster, &[Some(1)]);

    retry(&mut cluster, JOB, 1, None);
    end_tasks(&mut cluster, &[Some(0), Some(0)]);
    assert_eq!((starts(&cluster), state(&cluster, JOB)), (vec![2, 2], Some(JobState::Succeeded)));
}

#[test]
fn a_failed_sweep_is_kept_longer_than_one_that_has_succeeded() {
    let mut cluster = TestCluster::new(7, 1);
    single_run(&mut cluster, "good", 1, ServiceSpec { command: vec!["true".into()], ..job(2, HOUR_MS) });
    single_run(&mut cluster, APP, 2, job(2, HOUR_MS));
    end_tasks(&mut cluster, &[Some(0), Some(1)]);

    cluster.run(2 * HOUR_MS);
    assert_eq!((state(&cluster, "good"), state(&cluster, APP)), (None, Some(JobState::Failed)));

    retry(&mut cluster, APP, 1, Some(32 << 20));
    end_tasks(&mut cluster, &[Some(0)]);
    assert_eq!((starts(&cluster), state(&cluster, APP)), (vec![1, 2], Some(JobState::Succeeded)));
}

#[test]
fn retries_under_faults_repeat_no_success() {
    for seed in 1..=4 {
        assert_eq!(retries::run(seed, None), [], "seed {seed}");
    }
}

#[test]
fn a_new_revision_for_a_changed_limit_is_detected() {
    let violations = retries::run(1, Some(RetryBug::ReviseForLimits));
    assert!(violations.iter().any(|violation| violation.promise == FINISHED), "{violations:?}");
}
