//! Tests the repair of a corrupted ledger. The invariants check throughout that no sequence number is reused and that
//! the peer does not retire.

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::{Kind, RecordKey};
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::{ServiceSpec, Singleton};
use rialto_sim::executor::Phase;
use rialto_sim::invariants::convergence;
use rialto_sim::test_cluster::{TestCluster, service};

fn on(machine: usize, mut service: ServiceSpec) -> ServiceSpec {
    let constraint: Constraint = format!("node.hostname == m{machine}").parse().unwrap();
    service.constraints.push(constraint);
    service
}

/// The running containers of all machines.
fn running(cluster: &TestCluster) -> Vec<ClaimId> {
    let live = cluster.world.machines.iter().flat_map(|machine| &machine.executor.live);
    live.filter(|(_, container)| container.phase == Phase::Running).map(|(claim, _)| *claim).collect()
}

fn repair(cluster: &mut TestCluster, machine: usize) {
    cluster.world.corrupt(machine, false);
    cluster.world.start(machine);
    cluster.wait("the repair", 20_000, |cluster| cluster.world.machines[machine].is_up());
}

#[test]
fn a_repaired_peer_keeps_its_identity_its_tasks_and_their_leases() {
    for machine in 0..3 {
        let mut cluster = TestCluster::new(7, 3);
        let strict = ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) };
        cluster.deploy("shop", vec![("web", service(3, 100)), ("db", on(machine, strict))]);
        cluster.wait("the tasks", 20_000, |cluster| cluster.running("shop") == 4);
        cluster.run(1_000);
        let (id, before) = (cluster.world.machines[machine].id, running(&cluster));
        // The second repair starts from a ledger that the first has written.
        for _ in 0..2 {
            repair(&mut cluster, machine);
            cluster.run(30_000);
            assert_eq!((cluster.world.machines[machine].id, running(&cluster)), (id, before.clone()));
            assert_eq!(convergence::differences(&cluster.world), [""; 0]);
        }
        cluster.at = machine;
        cluster.deploy("next", vec![("web", on(machine, service(1, 100)))]);
        cluster.wait("a new task", 10_000, |cluster| cluster.running("next") == 1);
    }
}

#[test]
fn records_that_only_an_absent_peer_held_come_back() {
    let mut cluster = TestCluster::new(8, 3);
    // Only machine 1 learns of machine 0's last app, volume and claim.
    cluster.world.crash(2, false);
    cluster.deploy("late", vec![("web", on(0, service(1, 100)))]);
    cluster.ask(Request::VolumeMake { name: "late-data".into() });
    cluster.wait("the task", 30_000, |cluster| cluster.running("late") == 1);
    cluster.run(1_000);
    cluster.world.crash(1, false);
    cluster.world.corrupt(0, false);
    [2, 0].into_iter().for_each(|machine| cluster.world.start(machine));
    cluster.wait("the repair", 20_000, |cluster| cluster.world.machines[0].is_up());
    assert!(cluster.view(0).app("late").is_none() && cluster.view(0).volumes().is_empty());
    cluster.deploy("next", vec![("web", service(1, 100))]);
    cluster.wait("a new task", 60_000, |cluster| cluster.running("next") == 1);

    cluster.world.start(1);
    cluster.run(60_000);
    assert_eq!(convergence::differences(&cluster.world), [""; 0]);
    assert_eq!((cluster.running("late"), cluster.running("next"), cluster.view(0).volumes().len()), (1, 1, 1));
}

#[test]
fn a_lost_claim_is_deleted_only_after_its_container_has_gone() {
    let mut cluster = TestCluster::new(8, 3);
    // Only machine 1 learns of the claim.
    cluster.world.crash(2, false);
    cluster.deploy("late", vec![("web", on(0, service(1, 100)))]);
    cluster.wait("the task", 30_000, |cluster| cluster.running("late") == 1);
    cluster.run(1_000);
    let claim = running(&cluster)[0];
    let key = (cluster.world.machines[0].id, RecordKey { kind: Kind::CLAIM, id: claim.hex().as_str().into() });
    let is_held = |cluster: &TestCluster| {
        cluster.world.machines[1].disk.records.get(&key).is_some_and(|one| one.record.value.is_some())
    };
    cluster.world.crash(1, false);
    cluster.world.corrupt(0, false);
    // A container in this phase ignores the stop command.
    cluster.world.machines[0].executor.live.get_mut(&claim).unwrap().phase = Phase::Stopping;
    [2, 0].into_iter().for_each(|machine| cluster.world.start(machine));
    cluster.wait("the repair", 20_000, |cluster| cluster.world.machines[0].is_up());
    cluster.world.start(1);
    cluster.run(30_000);
    assert!(cluster.view(0).app("late").is_some(), "machine 0 has received its lost records");
    assert!(is_held(&cluster));

    // The container obeys the stop command of the next run.
    cluster.world.crash(0, false);
    cluster.world.machines[0].executor.live.get_mut(&claim).unwrap().phase = Phase::Running;
    cluster.world.start(0);
    cluster.wait("the deletion", 60_000, |cluster| !is_held(cluster));
    assert!(!cluster.world.machines[0].executor.live.contains_key(&claim));
    cluster.wait("the replacement", 60_000, |cluster| cluster.running("late") == 1);
}

#[test]
fn a_peer_without_a_source_does_not_start_until_it_has_one() {
    let mut cluster = TestCluster::new(9, 2);
    cluster.deploy("shop", vec![("web", service(2, 100))]);
    cluster.wait("the tasks", 20_000, |cluster| cluster.running("shop") == 2);
    cluster.run(1_000);
    cluster.world.crash(1, false);
    cluster.world.corrupt(0, false);
    cluster.world.start(0);
    cluster.run(100_000);
    assert!(!cluster.world.machines[0].is_up());
    cluster.world.start(1);
    cluster.wait("the repair", 10_000, |cluster| cluster.world.machines[0].is_up());
    assert!(cluster.view(0).app("shop").is_some());
}

#[test]
fn a_task_is_placed_again_if_its_claim_was_lost_before_the_steward_saw_it() {
    for machine in 0..3 {
        let mut cluster = TestCluster::new(9, 3);
        cluster.world.network.holes.insert(cluster.world.machines[machine].id);
        cluster.at = (machine + 1) % 3;
        cluster.deploy("shop", vec![("web", on(machine, service(1, 100)))]);
        cluster.wait("the task", 10_000, |cluster| cluster.running("shop") == 1);
        let lost = running(&cluster);
        repair(&mut cluster, machine);
        cluster.world.network.holes.clear();
        cluster.wait("the replacement", 40_000, |cluster| cluster.running("shop") == 1 && running(cluster) != lost);
    }
}
