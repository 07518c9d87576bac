//! Tests permanently lost machines. Only a machine writes its own claims, so they show its tasks as running forever.
//! Once the tasks are replaced, no decision may rely on those claims.

use rialto_protocol::model::{FailureAction, Pace, Placement, RolloutPolicy, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";

/// Permanently kills a machine after all peers know that it runs a task. Returns its index.
fn lose_one(cluster: &mut TestCluster) -> usize {
    cluster.run(1_000);
    let lost = cluster.by_machine(APP).iter().position(|count| *count > 0).expect("it runs somewhere");
    cluster.at = (lost + 1) % cluster.world.machines.len();
    cluster.world.crash(lost, true);
    lost
}

/// Lists the versions of the running tasks.
fn versions(cluster: &TestCluster) -> Vec<String> {
    let live = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, APP));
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
        let mut cluster = TestCluster::new(41, 4);
        cluster.deploy(APP, db(first, &["forever"]));
        cluster.wait("the first", 20_000, |cluster| versions(cluster) == [first]);
        lose_one(&mut cluster);
        cluster.wait("another copy", 60_000, |cluster| versions(cluster) == [first]);
        cluster.deploy(APP, db(last, &["forever"]));
        cluster.wait("the last", 60_000, |cluster| versions(cluster) == [last]);
        // Wait for the monitoring period to end.
        cluster.run(10_000);
        cluster.deploy(APP, db("3", &["fail", "3"]));
        cluster.run(40_000);
        assert_eq!(versions(&cluster), [last]);
        let history = cluster.view(cluster.at).history(APP, false).expect("it is there");
        let reported = history.revisions.last().map(|row| (row.author.as_str(), row.summary.as_str()));
        assert_eq!(reported, Some(("steward", "roll db back")));
        let typed = cluster.view(cluster.at).typed_history(APP, false).expect("it is there").revisions;
        let class = typed.last().map(|revision| (revision.kind, revision.by_steward));
        assert_eq!(class, Some((rialto_protocol::model::change::ChangeKind::ServiceRollback, true)));
    }
}

#[test]
fn a_task_is_replaced_in_the_rack_that_lost_it() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 6);
        // Racks r0, r1 and r2 have two machines each.
        let placement = Placement { spread: vec!["rack".into()], ..Placement::default() };
        cluster.deploy(APP, vec![("web", ServiceSpec { placement, ..service(3, 100) })]);
        cluster.wait("one in each rack", 10_000, |cluster| cluster.running(APP) == 3);
        let lost = lose_one(&mut cluster);
        cluster.wait("another", 60_000, |cluster| cluster.running(APP) == 3);
        assert_eq!(cluster.by_machine(APP)[(lost + 3) % 6], 1, "SEED={seed}: {:?}", cluster.by_machine(APP));
    }
}

/// Kills the steward's machine or another one. Returns the simulated time until its task runs elsewhere, in ms.
fn replacement_ms(seed: u64, machines: usize, is_steward: bool) -> u64 {
    let mut cluster = TestCluster::new(seed, machines);
    cluster.deploy(APP, vec![("web", service(machines as u32, 100))]);
    cluster.wait("one on each machine", 10_000, |cluster| cluster.by_machine(APP) == vec![1; machines]);
    cluster.run(1_000 + seed * 170);
    let lost = (cluster.steward(APP) + usize::from(!is_steward)) % machines;
    cluster.world.crash(lost, true);
    let ms = cluster.wait("the replacement", 20_000, |cluster| cluster.running(APP) == machines);
    cluster.run(5_000);
    assert_eq!(cluster.running(APP), machines, "SEED={seed}");
    ms
}

#[test]
fn the_death_of_the_steward_does_not_delay_a_replacement() {
    for seed in 1..=6 {
        let machines = 3 + 2 * (seed as usize % 3);
        let [other, steward] = [false, true].map(|is_steward| replacement_ms(seed, machines, is_steward));
        println!("SEED={seed}: {other} ms, and {steward} ms for the steward");
        assert!(other.max(steward) <= 7_200, "SEED={seed}: {other} ms, and {steward} ms for the steward");
    }
}
