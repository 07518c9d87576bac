//! Tests failed rollouts and the operator's responses: rollback, scaling during a rollout and restart. Also tests jobs
//! that run once on each machine.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::{
    Batch, CatchUp, FailureAction, Mode, Pace, Restart, RolloutCommand, RolloutPolicy, Schedule, Sequence, ServiceSpec,
};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";

fn web(version: &str, command: &[&str], rollout: &RolloutPolicy) -> Vec<(&'static str, ServiceSpec)> {
    let environment = [("VERSION".to_string(), version.to_string())].into();
    let command = command.iter().map(ToString::to_string).collect();
    let rollout = rollout.clone();
    vec![("web", ServiceSpec { environment, command, rollout, drain_ms: Some(0), ..service(6, 10) })]
}

/// Counts the tasks that run a version.
fn of_version(cluster: &TestCluster, version: &str) -> usize {
    let live = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, APP));
    live.filter(|one| one.spec.environment.get("VERSION").is_some_and(|held| held == version)).count()
}

/// Returns the phase of the last rollout.
fn phase(cluster: &TestCluster) -> String {
    let rows = cluster.view(cluster.at).rollouts(APP).unwrap_or_default();
    rows.first().map(|row| row.phase.clone()).unwrap_or_default()
}

#[test]
fn a_rollback_needs_no_canary_promotion() {
    for by_file in [true, false] {
        let mut cluster = TestCluster::new(31, 3);
        let policy = RolloutPolicy { canary: 1, ..RolloutPolicy::default() };
        cluster.deploy(APP, web("1", &["forever"], &policy));
        cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
        cluster.deploy(APP, web("2", &["forever"], &policy));
        cluster.wait("a canary", 20_000, |cluster| phase(cluster) == "canary");
        if by_file {
            cluster.deploy(APP, web("1", &["forever"], &policy));
        } else {
            let history = cluster.view(cluster.at).history(APP, false).expect("it is there");
            let (change, to) = (ChangeId([99; 16]), history.revisions[0].revision.clone());
            cluster.ask(Request::Rollback { change, author: "test".into(), app: APP.into(), to });
        }
        cluster
            .wait("the previous version", 60_000, |cluster| of_version(cluster, "1") == 6 && phase(cluster) == "done");
    }
}

#[test]
fn a_removed_app_returns_as_its_next_generation() {
    let mut cluster = TestCluster::new(41, 3);
    let policy = RolloutPolicy::default();
    cluster.deploy(APP, web("1", &["forever"], &policy));
    cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
    let to = cluster.view(cluster.at).history(APP, false).expect("it is there").revisions[0].revision.clone();
    let (author, app) = ("test".to_string(), APP.to_string());
    let back = |change| {
        let (author, app, to) = (author.clone(), app.clone(), to.clone());
        Request::Rollback { change: ChangeId([change; 16]), author, app, to }
    };
    cluster.ask(Request::Remove { change: ChangeId([97; 16]), author: author.clone(), app: app.clone() });
    cluster.wait("nothing", 20_000, |cluster| cluster.running(APP) == 0);
    cluster.ask(back(98));
    cluster.wait("the first again", 20_000, |cluster| of_version(cluster, "1") == 6);
    // A live app can also be rolled back to an earlier generation.
    cluster.deploy(APP, web("2", &["forever"], &policy));
    cluster.wait("the second", 60_000, |cluster| of_version(cluster, "2") == 6);
    cluster.ask(back(99));
    cluster.wait("the first once more", 60_000, |cluster| of_version(cluster, "1") == 6);
    let history = cluster.view(cluster.at).history(APP, false).expect("it is there");
    let authors: Vec<&str> = history.revisions.iter().map(|row| row.author.as_str()).collect();
    assert_eq!((history.generation, authors), (2, vec!["test"; 3]));
    let text: Vec<&str> = history.revisions.iter().filter_map(|row| row.summary.split(':').next()).collect();
    assert_eq!(text, ["roll back", "deploy", "roll back"]);
}

#[test]
fn tasks_added_during_a_failed_rollout_run_the_old_version() {
    let mut cluster = TestCluster::new(32, 3);
    let pace = Pace { monitor_ms: 1_000, failure_action: FailureAction::Pause, ..Pace::default() };
    let policy = RolloutPolicy { update: Some(pace), ..RolloutPolicy::default() };
    cluster.deploy(APP, web("1", &["forever"], &policy));
    cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
    cluster.deploy(APP, web("2", &["fail", "3"], &policy));
    cluster.wait("a failure", 40_000, |cluster| phase(cluster) == "failed");
    cluster.scale(APP, 12);
    cluster.wait("more of the first", 60_000, |cluster| of_version(cluster, "1") == 11);
    cluster.run(10_000);
    assert_eq!((of_version(&cluster, "1"), phase(&cluster).as_str()), (11, "failed"));
}

#[test]
fn only_canaries_are_updated_before_promotion() {
    for (order, replicas) in [(Sequence::StopFirst, 9), (Sequence::StartFirst, 9), (Sequence::StartFirst, 6)] {
        let mut cluster = TestCluster::new(36, 3);
        let update = Some(Pace { order, ..Pace::default() });
        let policy = RolloutPolicy { update, canary: 1, ..RolloutPolicy::default() };
        cluster.deploy(APP, web("1", &["forever"], &policy));
        cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
        let mut second = web("2", &["forever"], &policy);
        second[0].1.replicas = replicas;
        cluster.deploy(APP, second);
        let has_one =
            |cluster: &TestCluster| (of_version(cluster, "1"), of_version(cluster, "2")) == (replicas as usize - 1, 1);
        cluster.wait("a canary", 60_000, has_one);
        cluster.run(10_000);
        assert!(has_one(&cluster), "{order:?}");
        // Scaling to zero and back does not bypass the canaries.
        cluster.scale(APP, 0);
        cluster.wait("nothing", 20_000, |cluster| cluster.running(APP) == 0);
        cluster.scale(APP, replicas);
        cluster.wait("a canary again", 60_000, has_one);
        cluster.run(10_000);
        assert!(has_one(&cluster) && phase(&cluster) == "canary", "{order:?}");
    }
}

#[test]
fn a_global_task_is_restored_while_its_rollout_waits() {
    let mut cluster = TestCluster::new(37, 4);
    let policy = RolloutPolicy { canary: 1, ..RolloutPolicy::default() };
    let each = |version: &str| {
        let mut services = web(version, &["forever"], &policy);
        (services[0].1.mode, services[0].1.replicas) = (Mode::Global, 1);
        services
    };
    cluster.deploy(APP, each("1"));
    cluster.wait("one on each", 20_000, |cluster| of_version(cluster, "1") == 4);
    cluster.deploy(APP, each("2"));
    cluster.wait("a canary", 20_000, |cluster| phase(cluster) == "canary" && of_version(cluster, "1") == 3);
    let steward = cluster.steward(APP);
    let has_old = |at: &usize| cluster.containers(*at, APP).iter().any(|one| one.spec.environment["VERSION"] == "1");
    let lost = (1..4).find(|at| *at != steward && has_old(at)).expect("three have it");
    cluster.world.crash(lost, true);
    cluster.world.start(lost);
    cluster.wait("its task again", 60_000, |cluster| of_version(cluster, "1") == 3);
}

#[test]
fn an_array_is_updated_while_most_of_its_tasks_are_queued() {
    let mut cluster = TestCluster::new(38, 3);
    let array = |version: &str, command: &[&str]| {
        let mut services = web(version, command, &RolloutPolicy::default());
        let batch = Batch { parallelism: 4, ..Batch::default() };
        services[0].1 = ServiceSpec { replicas: 40, restart: Restart::No, batch, ..services[0].1.clone() };
        services
    };
    cluster.deploy(APP, array("1", &["forever"]));
    cluster.wait("the first four", 20_000, |cluster| of_version(cluster, "1") == 4);
    cluster.deploy(APP, array("2", &["sleep", "300"]));
    cluster.wait("all of the second", 60_000, |cluster| ran(cluster).len() == 40 && cluster.running(APP) == 0);
    cluster.run(5_000);
    assert_eq!((cluster.running(APP), phase(&cluster).as_str()), (0, "done"));
}

#[test]
fn a_stopped_schedule_does_not_catch_up_when_redeployed() {
    let mut cluster = TestCluster::new(39, 3);
    let cron = "*/5 * * * * *".to_string();
    let schedule = Some(Schedule { cron, catch_up: CatchUp::All, ..Schedule::default() });
    let command = vec!["true".to_string()];
    let job = vec![("job", ServiceSpec { command, schedule, restart: Restart::No, ..service(1, 10) })];
    cluster.deploy(APP, job.clone());
    cluster.run(20_000);
    cluster.scale(APP, 0);
    cluster.run(60_000);
    let before = ran(&cluster).len();
    cluster.deploy(APP, job);
    cluster.run(20_000);
    let runs = ran(&cluster).len() - before;
    assert!((2..=6).contains(&runs), "{runs} runs in twenty seconds");
}

#[test]
fn a_rollback_keeps_the_current_replica_count() {
    let mut cluster = TestCluster::new(33, 3);
    let policy = RolloutPolicy::default();
    cluster.deploy(APP, web("1", &["forever"], &policy));
    cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
    cluster.deploy(APP, web("2", &["forever"], &policy));
    cluster.wait("the second", 60_000, |cluster| of_version(cluster, "2") == 6 && phase(cluster) == "done");
    cluster.scale(APP, 9);
    cluster.wait("more", 20_000, |cluster| of_version(cluster, "2") == 9);
    let (change, author, app, service) = (ChangeId([99; 16]), "test".into(), APP.into(), None);
    cluster.ask(Request::Rollout { change, author, app, service, word: RolloutCommand::Back });
    cluster.wait("as many of the first", 60_000, |cluster| of_version(cluster, "1") == 9 && phase(cluster) == "done");
}

#[test]
fn a_repeated_rollback_does_not_return_to_the_revision_that_it_has_left() {
    let mut cluster = TestCluster::new(33, 3);
    let policy = RolloutPolicy::default();
    cluster.deploy(APP, web("1", &["forever"], &policy));
    cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
    cluster.deploy(APP, web("2", &["forever"], &policy));
    cluster.wait("the second", 60_000, |cluster| of_version(cluster, "2") == 6 && phase(cluster) == "done");
    // The command is repeated at once, and after the rollback has ended.
    for (id, pause_ms) in [(97, 0), (98, 60_000), (99, 60_000)] {
        let (change, author, app, service) = (ChangeId([id; 16]), "test".into(), APP.into(), None);
        let request = Request::Rollout { change, author, app, service, word: RolloutCommand::Back };
        let reply = cluster.world.call(0, request).unwrap().unwrap();
        assert!(matches!(reply, Reply::Changed { changed, .. } if changed == (id == 97)), "{id}: {reply:?}");
        cluster.run(pause_ms);
    }
    assert_eq!((of_version(&cluster, "1"), of_version(&cluster, "2")), (6, 0));
}

#[test]
fn a_restart_keeps_the_spec() {
    let mut cluster = TestCluster::new(34, 3);
    cluster.deploy(APP, web("1", &["forever"], &RolloutPolicy::default()));
    cluster.wait("the first", 20_000, |cluster| of_version(cluster, "1") == 6);
    let (change, author, app) = (ChangeId([99; 16]), "test".into(), APP.into());
    cluster.ask(Request::Renew { change, author, app, service: Some("web".into()) });
    cluster.wait("all tasks to restart", 60_000, |cluster| {
        let runs: Vec<usize> = cluster.world.promises.history.all().map(|(_, runs)| runs.len()).collect();
        runs == [2; 6] && of_version(cluster, "1") == 6
    });
    let reported = cluster.view(cluster.at).history(APP, false).expect("it is there").revisions;
    assert_eq!(reported.last().map(|row| row.summary.as_str()), Some("restart web"));
}

#[test]
fn a_raised_priority_protects_running_tasks() {
    let mut cluster = TestCluster::new(40, 3);
    let of_priority = |priority, replicas| vec![("web", ServiceSpec { priority, ..service(replicas, 1_000) })];
    cluster.deploy(APP, of_priority(0, 12));
    cluster.wait("the first", 20_000, |cluster| cluster.running(APP) == 12);
    cluster.deploy(APP, of_priority(50, 12));
    cluster.run(1_000);
    cluster.deploy("other", of_priority(10, 3));
    cluster.run(10_000);
    assert_eq!((cluster.running(APP), cluster.running("other")), (12, 0));
    cluster.deploy(APP, of_priority(0, 12));
    cluster.wait("the other", 30_000, |cluster| cluster.running("other") == 3);
}

/// Returns the machines on which each slot of a job ran.
fn ran(cluster: &TestCluster) -> BTreeMap<String, Vec<usize>> {
    let all = cluster.world.promises.history.all();
    all.map(|(task, runs)| (task.slot.clone(), runs.iter().map(|run| run.machine).collect())).collect()
}

#[test]
fn a_global_job_runs_again_on_another_machine_with_the_same_name() {
    for (renamed, is_gone) in [(1, true), (3, true), (1, false), (3, false)] {
        let mut cluster = TestCluster::new(35, 4);
        let job = ServiceSpec { mode: Mode::Global, restart: Restart::OnFailure, ..service(1, 10) };
        cluster.deploy(APP, vec![("setup", ServiceSpec { command: vec!["true".into()], ..job })]);
        cluster.wait("one run on each", 20_000, |cluster| ran(cluster).len() == 4);
        cluster.run(5_000);
        if is_gone {
            cluster.world.crash(2, true);
            cluster.run(20_000);
        }
        let description = cluster.world.machines[renamed].description();
        cluster.world.machines[renamed].own = Some(Description { name: "m2".into(), ..description });
        cluster.world.crash(renamed, false);
        cluster.world.start(renamed);
        let apart = format!("m2-{}", &cluster.world.machines[renamed].id.hex()[..6]);
        let (slot, want) = if is_gone { ("m2", vec![2, renamed]) } else { (apart.as_str(), vec![renamed]) };
        cluster.wait("its own run", 60_000, |cluster| ran(cluster).get(slot) == Some(&want));
        cluster.run(20_000);
        assert_eq!(ran(&cluster).values().map(Vec::len).sum::<usize>(), 5, "{renamed} {is_gone}: {:?}", ran(&cluster));
    }
}
