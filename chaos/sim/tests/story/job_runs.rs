//! The runs of jobs: their results, and what stops and cancellations do to them.

use rialto_protocol::api::{JobRun, JobState};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::ResultBug;
use rialto_protocol::event::{ClientRequest, Request, ServiceAction};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::{AppSpec, Batch, Condition, Overlap, Restart, Schedule, ServiceSpec};
use rialto_sim::executor::Phase;
use rialto_sim::invariants::RUNS_TRUE;
use rialto_sim::job_runs;
use rialto_sim::test_cluster::{TestCluster, service};

/// The app `etl` in a cluster of three machines.
struct Etl {
    cluster: TestCluster,
    requests: u8,
}

fn job(count: u32) -> ServiceSpec {
    ServiceSpec { restart: Restart::No, ..service(count, 10) }
}

impl Etl {
    fn new(services: Vec<(&str, ServiceSpec)>) -> Self {
        let mut cluster = TestCluster::new(1, 3);
        cluster.deploy("etl", services);
        cluster.run(5_000);
        Self { cluster, requests: 100 }
    }

    /// `load` waits for the success of `extract`.
    fn pipeline(extract: ServiceSpec, loads: u32) -> Self {
        let depends_on = [("extract".to_string(), Condition::ServiceCompletedSuccessfully)].into();
        Self::new(vec![("extract", extract), ("load", ServiceSpec { depends_on, ..job(loads) })])
    }

    fn send(&mut self, action: ServiceAction) {
        self.requests += 1;
        let (scope, change) = (Scope::administrator("ada"), ChangeId([self.requests; 16]));
        let request = ClientRequest::Services { scope, change, app: "etl".into(), action };
        self.cluster.world.submit(0, self.requests.into(), request);
    }

    fn act(&mut self, action: ServiceAction) {
        self.send(action);
        self.cluster.run(5_000);
    }

    fn cancel(&mut self, name: &str) {
        let tasks = self.cluster.view(0).tasks_to_cancel(name).expect("the name means a run");
        self.act(ServiceAction::Cancel { tasks });
    }

    /// Makes the app's containers in this phase exit with code 0. Returns whether there were any.
    fn exit_all(&mut self, phase: Phase) -> bool {
        let mut found = Vec::new();
        for (at, machine) in self.cluster.world.machines.iter().enumerate() {
            found.extend(machine.executor.live.iter().filter(|(_, one)| one.phase == phase).map(|(id, _)| (at, *id)));
        }
        found.iter().for_each(|(at, claim)| self.cluster.world.exit_task(*at, *claim, 0));
        !found.is_empty()
    }

    fn finish_running_tasks(&mut self) {
        assert!(self.exit_all(Phase::Running));
        self.cluster.run(5_000);
    }

    /// The run that a name means, as a peer sees it that got none of the requests.
    fn named(&self, name: &str) -> JobRun {
        self.cluster.view(1).runs_named(name).pop().expect("the name means a run")
    }

    fn has_started(&self, service: &str) -> bool {
        self.cluster.world.promises.history.all().any(|(task, _)| task.service == service)
    }
}

fn only(service: &str) -> Option<String> {
    Some(service.to_string())
}

#[test]
fn a_stopped_array_is_cancelled_and_releases_nothing_until_it_is_started_and_succeeds() {
    let mut etl = Etl::pipeline(ServiceSpec { batch: Batch { parallelism: 1, ..Batch::default() }, ..job(2) }, 1);
    etl.finish_running_tasks();
    etl.act(ServiceAction::Stop { service: only("extract") });

    let run = etl.named("etl.extract");
    assert_eq!((run.state, run.counts.to_string().as_str()), (JobState::Cancelled, "1 succeeded, 1 cancelled"));
    assert!(etl.named("etl.load").blocked && !etl.has_started("load"));
    assert_eq!(etl.cluster.view(1).stopped_dependencies("etl")["load"], "extract");

    etl.act(ServiceAction::Start { service: only("extract") });
    assert!(etl.cluster.view(1).stopped_dependencies("etl").is_empty());
    etl.finish_running_tasks();
    assert_eq!(etl.named("etl.extract").state, JobState::Succeeded);
    assert!(etl.has_started("load"));
}

#[test]
fn a_task_that_exits_with_0_at_its_stop_has_not_succeeded() {
    let mut etl = Etl::pipeline(job(1), 1);
    etl.send(ServiceAction::Stop { service: only("extract") });

    let has_exited = (0..10_000).any(|_| {
        etl.cluster.run(1);
        etl.exit_all(Phase::Stopping)
    });
    assert!(has_exited);
    etl.cluster.run(5_000);

    let run = etl.named("etl.extract");
    assert_eq!((run.state, run.tasks[0].exit_code), (JobState::Cancelled, Some(0)));
    assert!(!etl.has_started("load"));
}

#[test]
fn an_earlier_listing_of_a_run_stays_open_only_while_the_run_does() {
    let array = || ServiceSpec { batch: Batch { parallelism: 1, ..Batch::default() }, ..job(2) };
    let ends: [fn(&mut Etl); 4] = [
        Etl::finish_running_tasks,
        |etl| etl.cancel("etl.extract"),
        |etl| etl.act(ServiceAction::Stop { service: only("extract") }),
        |etl| {
            etl.cluster.deploy("etl", vec![("extract", service(2, 10))]);
            etl.cluster.run(5_000);
        },
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut etl = Etl::new(vec![("extract", array())]);
        let listed = etl.named("etl.extract");
        etl.finish_running_tasks();
        assert!(etl.cluster.view(1).is_still_open(&listed), "case {case}");

        end(&mut etl);
        assert!(!etl.cluster.view(1).is_still_open(&listed), "case {case}");
    }
}

#[test]
fn an_earlier_listing_does_not_hide_that_a_run_is_blocked() {
    let mut etl = Etl::pipeline(job(1), 1);
    let listed = etl.named("etl.load");
    etl.cancel("etl.extract");
    assert!(etl.named("etl.load").blocked && !etl.cluster.view(1).is_still_open(&listed));
}

#[test]
fn a_success_outlasts_a_stop() {
    let mut etl = Etl::pipeline(job(2), 1);
    etl.act(ServiceAction::Stop { service: only("load") });
    assert_eq!(etl.named("etl.load").state, JobState::Cancelled);

    etl.finish_running_tasks();
    etl.act(ServiceAction::Stop { service: only("extract") });
    etl.act(ServiceAction::Start { service: only("load") });
    assert_eq!(etl.named("etl.extract").state, JobState::Succeeded);
    assert!(etl.has_started("load"));
}

#[test]
fn a_job_that_is_deployed_without_tasks_has_no_run_to_wait_for() {
    let etl = Etl::pipeline(job(0), 1);
    assert!(etl.cluster.view(1).runs_named("etl.extract").is_empty());
    assert!(etl.has_started("load"));
}

#[test]
fn a_deploy_that_changes_a_job_and_takes_its_tasks_away_is_a_stop() {
    let mut etl = Etl::pipeline(job(1), 1);
    let mut spec = AppSpec::clone(&etl.cluster.view(0).app_spec("etl").unwrap());
    spec.services.insert("extract".into(), ServiceSpec { image: "other".into(), ..job(0) });
    etl.cluster.ask(Request::Deploy { change: ChangeId([99; 16]), author: "ada".into(), app: "etl".into(), spec });
    etl.cluster.run(5_000);

    assert_eq!(etl.named("etl.extract").state, JobState::Cancelled);
    assert!(!etl.has_started("load"));
}

#[test]
fn a_cancelled_task_ends_alone_and_is_not_retried() {
    let mut etl = Etl::pipeline(ServiceSpec { restart: Restart::OnFailure, ..job(3) }, 2);
    etl.cancel("etl.extract.2");
    assert_eq!((etl.cluster.running("etl"), etl.cluster.starts("etl")), (2, 3));
    assert_eq!(etl.named("etl.extract").state, JobState::Running);

    // The cancellation of a task that waits must not count as the start of its job.
    etl.cancel("etl.load.1");
    etl.finish_running_tasks();

    let run = etl.named("etl.extract");
    assert_eq!((run.state, run.reason.as_deref()), (JobState::Cancelled, Some("cancelled by ada")));
    assert_eq!(etl.named("etl.extract.1").state, JobState::Succeeded);
    assert!(!etl.has_started("load"));
}

#[test]
fn a_requested_run_has_a_result_of_its_own() {
    let mut etl = Etl::new(vec![("extract", job(2))]);
    let (change, author) = (ChangeId([0xab; 16]), "bob".to_string());
    etl.cluster.ask(Request::Run { change, author, app: "etl".into(), service: "extract".into() });
    etl.cluster.run(5_000);

    etl.cancel("etl.extract");
    etl.finish_running_tasks();

    let runs = etl.cluster.view(1).runs(Some("etl"));
    let results: Vec<_> = runs.iter().map(|run| (run.name.as_str(), run.state)).collect();
    assert_eq!(results, [("etl.extract", JobState::Cancelled), ("etl.extract.rabababa", JobState::Succeeded)]);
    assert_eq!(runs[1].user, "bob");
}

#[test]
fn a_schedule_goes_on_after_a_cancelled_run() {
    let schedule = Schedule { cron: "*/20 * * * * *".into(), overlap: Overlap::Forbid, ..Schedule::default() };
    let mut etl = Etl::new(vec![("report", ServiceSpec { schedule: Some(schedule), ..job(2) })]);
    etl.cluster.wait("the first run", 60_000, |cluster| cluster.running("etl") == 2);
    etl.cluster.run(1_000);

    let first = etl.named("etl.report").name;
    etl.cancel(&first);
    assert_eq!(etl.named(&first).state, JobState::Cancelled);

    etl.cluster.wait("the next run", 60_000, |cluster| cluster.starts("etl") == 4);
    etl.cluster.run(1_000);
    assert_ne!(etl.named("etl.report").name, first);
    assert_eq!((etl.named(&first).state, etl.cluster.running("etl")), (JobState::Cancelled, 2));
}

#[test]
fn a_stopped_single_run_keeps_its_size() {
    let mut cluster = TestCluster::new(1, 3);
    let spec = AppSpec { services: [("run".to_string(), job(3))].into(), single_run: true };
    cluster.ask(Request::Deploy { change: ChangeId([99; 16]), author: "ada".into(), app: "sweep".into(), spec });
    cluster.run(5_000);
    cluster.scale("sweep", 0);
    cluster.run(5_000);

    let run = cluster.view(0).runs_named("sweep").remove(0);
    assert_eq!((run.name.as_str(), run.user.as_str(), run.counts.cancelled), ("sweep", "ada", 3));
}

#[test]
fn results_stay_true_under_faults() {
    for seed in 1..=6 {
        assert_eq!(job_runs::run(seed, None), [], "seed {seed}");
    }
}

#[test]
fn a_stop_that_counts_as_a_success_is_detected() {
    let detects =
        |seed| job_runs::run(seed, Some(ResultBug::ReleaseAfterStop)).iter().any(|one| one.promise == RUNS_TRUE);
    assert!((1..=8).any(detects));
}
