//! Tests failed rollouts and the operator's responses: rollback, scaling during a rollout and restart. Also tests jobs
//! that run once on each machine.

use std::collections::BTreeMap;

use rialto_protocol::event::{Description, Request};
use rialto_protocol::ids::ChangeId;
use rialto_protocol::model::{
    Batch, CatchUp, FailureAction, Mode, OrderWord, Pace, Restart, RolloutPolicy, Schedule, Sequence, ServiceSpec,
};
use rialto_sim::test_cluster::{Town, service};

const APP: &str = "shop";

fn web(version: &str, command: &[&str], rollout: &RolloutPolicy) -> Vec<(&'static str, ServiceSpec)> {
    let environment = [("VERSION".to_string(), version.to_string())].into();
    let command = command.iter().map(ToString::to_string).collect();
    let rollout = rollout.clone();
    vec![("web", ServiceSpec { environment, command, rollout, drain_ms: Some(0), ..service(6, 10) })]
}

/// Counts the tasks that run a version.
fn of_version(town: &Town, version: &str) -> usize {
    let live = (0..town.world.machines.len()).flat_map(|at| town.containers(at, APP));
    live.filter(|one| one.spec.environment.get("VERSION").is_some_and(|held| held == version)).count()
}

/// Returns the phase of the last rollout.
fn phase(town: &Town) -> String {
    let rows = town.view(town.at).rollouts(APP).unwrap_or_default();
    rows.first().map(|row| row.phase.clone()).unwrap_or_default()
}

#[test]
fn a_rollback_needs_no_canary_promotion() {
    for by_file in [true, false] {
        let mut town = Town::new(31, 3);
        let policy = RolloutPolicy { canary: 1, ..RolloutPolicy::default() };
        town.deploy(APP, web("1", &["forever"], &policy));
        town.wait("the first", 20_000, |town| of_version(town, "1") == 6);
        town.deploy(APP, web("2", &["forever"], &policy));
        town.wait("a canary", 20_000, |town| phase(town) == "canary");
        if by_file {
            town.deploy(APP, web("1", &["forever"], &policy));
        } else {
            let history = town.view(town.at).history(APP, false).expect("it is there");
            let (change, to) = (ChangeId([99; 16]), history.revisions[0].revision.clone());
            town.ask(Request::Rollback { change, author: "test".into(), app: APP.into(), to });
        }
        town.wait("the previous version", 60_000, |town| of_version(town, "1") == 6 && phase(town) == "done");
    }
}

#[test]
fn a_removed_app_returns_as_its_next_generation() {
    let mut town = Town::new(41, 3);
    let policy = RolloutPolicy::default();
    town.deploy(APP, web("1", &["forever"], &policy));
    town.wait("the first", 20_000, |town| of_version(town, "1") == 6);
    let to = town.view(town.at).history(APP, false).expect("it is there").revisions[0].revision.clone();
    let (author, app) = ("test".to_string(), APP.to_string());
    let back = |change| {
        let (author, app, to) = (author.clone(), app.clone(), to.clone());
        Request::Rollback { change: ChangeId([change; 16]), author, app, to }
    };
    town.ask(Request::Remove { change: ChangeId([97; 16]), author: author.clone(), app: app.clone() });
    town.wait("nothing", 20_000, |town| town.running(APP) == 0);
    town.ask(back(98));
    town.wait("the first again", 20_000, |town| of_version(town, "1") == 6);
    // A live app can also be rolled back to an earlier generation.
    town.deploy(APP, web("2", &["forever"], &policy));
    town.wait("the second", 60_000, |town| of_version(town, "2") == 6);
    town.ask(back(99));
    town.wait("the first once more", 60_000, |town| of_version(town, "1") == 6);
    let history = town.view(town.at).history(APP, false).expect("it is there");
    let authors: Vec<&str> = history.revisions.iter().map(|row| row.author.as_str()).collect();
    assert_eq!((history.generation, authors), (2, vec!["test"; 3]));
    let said: Vec<&str> = history.revisions.iter().filter_map(|row| row.summary.split(':').next()).collect();
    assert_eq!(said, ["roll back", "deploy", "roll back"]);
}

#[test]
fn tasks_added_during_a_failed_rollout_run_the_old_version() {
    let mut town = Town::new(32, 3);
    let pace = Pace { monitor_ms: 1_000, failure_action: FailureAction::Pause, ..Pace::default() };
    let policy = RolloutPolicy { update: Some(pace), ..RolloutPolicy::default() };
    town.deploy(APP, web("1", &["forever"], &policy));
    town.wait("the first", 20_000, |town| of_version(town, "1") == 6);
    town.deploy(APP, web("2", &["fail", "3"], &policy));
    town.wait("a failure", 40_000, |town| phase(town) == "failed");
    town.scale(APP, 12);
    town.wait("more of the first", 60_000, |town| of_version(town, "1") == 11);
    town.run(10_000);
    assert_eq!((of_version(&town, "1"), phase(&town).as_str()), (11, "failed"));
}

#[test]
fn only_canaries_are_updated_before_promotion() {
    for (order, replicas) in [(Sequence::StopFirst, 9), (Sequence::StartFirst, 9), (Sequence::StartFirst, 6)] {
        let mut town = Town::new(36, 3);
        let update = Some(Pace { order, ..Pace::default() });
        let policy = RolloutPolicy { update, canary: 1, ..RolloutPolicy::default() };
        town.deploy(APP, web("1", &["forever"], &policy));
        town.wait("the first", 20_000, |town| of_version(town, "1") == 6);
        let mut second = web("2", &["forever"], &policy);
        second[0].1.replicas = replicas;
        town.deploy(APP, second);
        let has_one = |town: &Town| (of_version(town, "1"), of_version(town, "2")) == (replicas as usize - 1, 1);
        town.wait("a canary", 60_000, has_one);
        town.run(10_000);
        assert!(has_one(&town), "{order:?}");
        // Scaling to zero and back does not bypass the canaries.
        town.scale(APP, 0);
        town.wait("nothing", 20_000, |town| town.running(APP) == 0);
        town.scale(APP, replicas);
        town.wait("a canary again", 60_000, has_one);
        town.run(10_000);
        assert!(has_one(&town) && phase(&town) == "canary", "{order:?}");
    }
}

#[test]
fn a_global_task_is_restored_while_its_rollout_waits() {
    let mut town = Town::new(37, 4);
    let policy = RolloutPolicy { canary: 1, ..RolloutPolicy::default() };
    let each = |version: &str| {
        let mut services = web(version, &["forever"], &policy);
        (services[0].1.mode, services[0].1.replicas) = (Mode::Global, 1);
        services
    };
    town.deploy(APP, each("1"));
    town.wait("one on each", 20_000, |town| of_version(town, "1") == 4);
    town.deploy(APP, each("2"));
    town.wait("a canary", 20_000, |town| phase(town) == "canary" && of_version(town, "1") == 3);
    let steward = town.steward(APP);
    let has_old = |at: &usize| town.containers(*at, APP).iter().any(|one| one.spec.environment["VERSION"] == "1");
    let lost = (1..4).find(|at| *at != steward && has_old(at)).expect("three have it");
    town.world.crash(lost, true);
    town.world.start(lost);
    town.wait("its task again", 60_000, |town| of_version(town, "1") == 3);
}

#[test]
fn an_array_is_updated_while_most_of_its_tasks_are_queued() {
    let mut town = Town::new(38, 3);
    let array = |version: &str, command: &[&str]| {
        let mut services = web(version, command, &RolloutPolicy::default());
        let batch = Batch { parallelism: 4, ..Batch::default() };
        services[0].1 = ServiceSpec { replicas: 40, restart: Restart::No, batch, ..services[0].1.clone() };
        services
    };
    town.deploy(APP, array("1", &["forever"]));
    town.wait("the first four", 20_000, |town| of_version(town, "1") == 4);
    town.deploy(APP, array("2", &["sleep", "300"]));
    town.wait("all of the second", 60_000, |town| ran(town).len() == 40 && town.running(APP) == 0);
    town.run(5_000);
    assert_eq!((town.running(APP), phase(&town).as_str()), (0, "done"));
}

#[test]
fn a_stopped_schedule_does_not_catch_up_when_redeployed() {
    let mut town = Town::new(39, 3);
    let cron = "*/5 * * * * *".to_string();
    let schedule = Some(Schedule { cron, catch_up: CatchUp::All, ..Schedule::default() });
    let command = vec!["true".to_string()];
    let job = vec![("job", ServiceSpec { command, schedule, restart: Restart::No, ..service(1, 10) })];
    town.deploy(APP, job.clone());
    town.run(20_000);
    town.scale(APP, 0);
    town.run(60_000);
    let before = ran(&town).len();
    town.deploy(APP, job);
    town.run(20_000);
    let runs = ran(&town).len() - before;
    assert!((2..=6).contains(&runs), "{runs} runs in twenty seconds");
}

#[test]
fn a_rollback_keeps_the_current_replica_count() {
    let mut town = Town::new(33, 3);
    let policy = RolloutPolicy::default();
    town.deploy(APP, web("1", &["forever"], &policy));
    town.wait("the first", 20_000, |town| of_version(town, "1") == 6);
    town.deploy(APP, web("2", &["forever"], &policy));
    town.wait("the second", 60_000, |town| of_version(town, "2") == 6 && phase(town) == "done");
    town.scale(APP, 9);
    town.wait("more", 20_000, |town| of_version(town, "2") == 9);
    let (change, author, app, service) = (ChangeId([99; 16]), "test".into(), APP.into(), None);
    town.ask(Request::Rollout { change, author, app, service, word: OrderWord::Back });
    town.wait("as many of the first", 60_000, |town| of_version(town, "1") == 9 && phase(town) == "done");
}

#[test]
fn a_restart_keeps_the_spec() {
    let mut town = Town::new(34, 3);
    town.deploy(APP, web("1", &["forever"], &RolloutPolicy::default()));
    town.wait("the first", 20_000, |town| of_version(town, "1") == 6);
    let (change, author, app) = (ChangeId([99; 16]), "test".into(), APP.into());
    town.ask(Request::Renew { change, author, app, service: Some("web".into()) });
    town.wait("all tasks to restart", 60_000, |town| {
        let runs: Vec<usize> = town.world.promises.history.all().map(|(_, runs)| runs.len()).collect();
        runs == [2; 6] && of_version(town, "1") == 6
    });
    let told = town.view(town.at).history(APP, false).expect("it is there").revisions;
    assert_eq!(told.last().map(|row| row.summary.as_str()), Some("restart web"));
}

#[test]
fn a_raised_priority_protects_running_tasks() {
    let mut town = Town::new(40, 3);
    let of_priority = |priority, replicas| vec![("web", ServiceSpec { priority, ..service(replicas, 1_000) })];
    town.deploy(APP, of_priority(0, 12));
    town.wait("the first", 20_000, |town| town.running(APP) == 12);
    town.deploy(APP, of_priority(50, 12));
    town.run(1_000);
    town.deploy("other", of_priority(10, 3));
    town.run(10_000);
    assert_eq!((town.running(APP), town.running("other")), (12, 0));
    town.deploy(APP, of_priority(0, 12));
    town.wait("the other", 30_000, |town| town.running("other") == 3);
}

/// Returns the machines on which each slot of a job ran.
fn ran(town: &Town) -> BTreeMap<String, Vec<usize>> {
    let all = town.world.promises.history.all();
    all.map(|(task, runs)| (task.slot.clone(), runs.iter().map(|run| run.machine).collect())).collect()
}

#[test]
fn a_global_job_runs_again_on_another_machine_with_the_same_name() {
    for (renamed, is_gone) in [(1, true), (3, true), (1, false), (3, false)] {
        let mut town = Town::new(35, 4);
        let job = ServiceSpec { mode: Mode::Global, restart: Restart::OnFailure, ..service(1, 10) };
        town.deploy(APP, vec![("setup", ServiceSpec { command: vec!["true".into()], ..job })]);
        town.wait("one run on each", 20_000, |town| ran(town).len() == 4);
        town.run(5_000);
        if is_gone {
            town.world.crash(2, true);
            town.run(20_000);
        }
        let description = town.world.machines[renamed].description();
        town.world.machines[renamed].own = Some(Description { name: "m2".into(), ..description });
        town.world.crash(renamed, false);
        town.world.start(renamed);
        let apart = format!("m2-{}", &town.world.machines[renamed].id.hex()[..6]);
        let (slot, want) = if is_gone { ("m2", vec![2, renamed]) } else { (apart.as_str(), vec![renamed]) };
        town.wait("its own run", 60_000, |town| ran(town).get(slot) == Some(&want));
        town.run(20_000);
        assert_eq!(ran(&town).values().map(Vec::len).sum::<usize>(), 5, "{renamed} {is_gone}: {:?}", ran(&town));
    }
}
