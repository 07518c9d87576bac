//! Tests permanently lost machines. Only a machine writes its own claims, so they show its tasks as running forever.
//! Once the tasks are replaced, no decision may rely on those claims.

use rialto_protocol::model::{FailureAction, Pace, Placement, RolloutPolicy, ServiceSpec};
use rialto_sim::test_cluster::{Town, service};

const APP: &str = "shop";

/// Permanently kills a machine after all peers know that it runs a task. Returns its index.
fn lose_one(town: &mut Town) -> usize {
    town.run(1_000);
    let lost = town.by_machine(APP).iter().position(|count| *count > 0).expect("it runs somewhere");
    town.at = (lost + 1) % town.world.machines.len();
    town.world.crash(lost, true);
    lost
}

/// Lists the versions of the running tasks.
fn versions(town: &Town) -> Vec<String> {
    let live = (0..town.world.machines.len()).flat_map(|at| town.containers(at, APP));
    live.filter_map(|one| one.spec.environment.get("VERSION").cloned()).collect()
}

#[test]
fn a_failed_rollout_restores_the_revision_that_ran_last() {
    let pace = Pace { failure_action: FailureAction::Rollback, ..Pace::default() };
    let rollout = RolloutPolicy { update: Some(pace), ..RolloutPolicy::default() };
    let db = |version: &str, command: &[&str]| {
        let environment = [("VERSION".to_string(), version.to_string())].into();
        let command = command.iter().map(ToString::to_string).collect();
        vec![("db", ServiceSpec { environment, command, rollout: rollout.clone(), ..service(1, 100) })]
    };
    // Either of two revisions may sort first.
    for [first, last] in [["1", "2"], ["2", "1"]] {
        let mut town = Town::new(41, 4);
        town.deploy(APP, db(first, &["forever"]));
        town.wait("the first", 20_000, |town| versions(town) == [first]);
        lose_one(&mut town);
        town.wait("another copy", 60_000, |town| versions(town) == [first]);
        town.deploy(APP, db(last, &["forever"]));
        town.wait("the last", 60_000, |town| versions(town) == [last]);
        // Wait for the monitoring period to end.
        town.run(10_000);
        town.deploy(APP, db("3", &["fail", "3"]));
        town.run(40_000);
        assert_eq!(versions(&town), [last]);
        let history = town.view(town.at).history(APP, false).expect("it is there");
        let told = history.revisions.last().map(|row| (row.author.as_str(), row.summary.as_str()));
        assert_eq!(told, Some(("steward", "roll db back")));
    }
}

#[test]
fn a_task_is_replaced_in_the_rack_that_lost_it() {
    for seed in 1..=5 {
        let mut town = Town::new(seed, 6);
        // Racks r0, r1 and r2 have two machines each.
        let placement = Placement { spread: vec!["rack".into()], ..Placement::default() };
        town.deploy(APP, vec![("web", ServiceSpec { placement, ..service(3, 100) })]);
        town.wait("one in each rack", 10_000, |town| town.running(APP) == 3);
        let lost = lose_one(&mut town);
        town.wait("another", 60_000, |town| town.running(APP) == 3);
        assert_eq!(town.by_machine(APP)[(lost + 3) % 6], 1, "SEED={seed}: {:?}", town.by_machine(APP));
    }
}
