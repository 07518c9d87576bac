//! Tests award failures: the award or its response is lost, and the steward or the winner dies or restarts before the
//! retry. In the end exactly the desired tasks run, and no capacity stays reserved for others.

use rialto_protocol::event::Event;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::wire::Message;
use rialto_protocol::wire::market::{Bid, Offer};
use rialto_sim::test_cluster::{TestCluster, service};

const MACHINES: usize = 4;
/// The number of desired tasks. `ROOM` is the number that fit on one machine.
const WANTED: usize = 8;
const ROOM: usize = 4;

/// Selects the message to drop.
type Word = fn(&Message) -> bool;
const ASK: Word = |message| matches!(message, Message::Award(_));
const ANSWER: Word = |message| matches!(message, Message::Verdict(_));

/// Returns a cluster with an app whose tasks are about to be awarded, and its steward. The client uses another machine,
/// so the request survives the steward.
fn about_to_award(seed: u64) -> (TestCluster, usize) {
    let mut cluster = TestCluster::new(seed, MACHINES);
    cluster.deploy("shop", vec![("web", service(0, 1_000))]);
    cluster.run(6_000);
    let steward = cluster.steward("shop");
    cluster.at = usize::from(steward == 0);
    cluster.scale("shop", WANTED as u32);
    (cluster, steward)
}

/// Asserts that each task runs once and that all remaining capacity is usable.
fn assert_recovers(mut cluster: TestCluster, seed: u64, machines: usize) {
    let is_whole =
        |cluster: &TestCluster| cluster.running("shop") == WANTED && cluster.all().get("shop") == Some(&WANTED);
    cluster.wait("the tasks", 60_000, is_whole);
    cluster.run(10_000);
    assert!(is_whole(&cluster), "SEED={seed}: {:?}", cluster.by_machine("shop"));
    let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
    let slots: std::collections::BTreeSet<&str> = live.map(|one| one.spec.task.slot.as_str()).collect();
    assert_eq!(slots.len(), WANTED, "SEED={seed}: a task runs twice");
    let rest = machines * ROOM - WANTED;
    cluster.deploy("rest", vec![("web", service(rest as u32, 1_000))]);
    cluster.wait("the remaining capacity", 2_000, |cluster| cluster.running("rest") == rest);
}

fn made(cluster: &TestCluster) -> usize {
    cluster.world.promises.history.all().map(|(_, runs)| runs.len()).sum()
}

#[test]
fn a_lost_award_is_sent_again() {
    for seed in 1..=5 {
        let (mut cluster, steward) = about_to_award(seed);
        let (from, _) = cluster.lose(ASK);
        assert_eq!(from, steward);
        cluster.wait("all of them", 2_000, |cluster| cluster.running("shop") == WANTED);
        assert_eq!(made(&cluster), WANTED, "SEED={seed}");
        assert_recovers(cluster, seed, MACHINES);
    }
}

#[test]
fn a_lost_award_response_causes_no_duplicate() {
    for seed in 1..=5 {
        let (mut cluster, steward) = about_to_award(seed);
        let (_, to) = cluster.lose(ANSWER);
        assert_eq!(to, steward);
        cluster.wait("all of them", 2_000, |cluster| cluster.running("shop") == WANTED);
        cluster.run(10_000);
        assert_eq!(made(&cluster), WANTED, "SEED={seed}");
        assert_recovers(cluster, seed, MACHINES);
    }
}

#[test]
fn the_next_steward_recovers_an_award_of_a_dead_steward() {
    for seed in 1..=5 {
        for lost in [ASK, ANSWER] {
            let (mut cluster, steward) = about_to_award(seed);
            cluster.lose(lost);
            cluster.world.crash(steward, true);
            assert_recovers(cluster, seed, MACHINES - 1);
        }
    }
}

#[test]
fn a_task_awarded_to_a_dead_machine_runs_elsewhere() {
    for seed in 1..=5 {
        for lost in [ASK, ANSWER] {
            let (mut cluster, steward) = about_to_award(seed);
            let (from, to) = cluster.lose(lost);
            let machine = if from == steward { to } else { from };
            cluster.at = (0..MACHINES).find(|at| *at != machine).expect("there are others");
            cluster.world.crash(machine, true);
            assert_recovers(cluster, seed, MACHINES - 1);
        }
    }
}

#[test]
fn a_restarted_machine_keeps_only_the_awards_that_it_accepted() {
    for seed in 1..=5 {
        for (lost, power) in [(ASK, false), (ASK, true), (ANSWER, false), (ANSWER, true)] {
            let (mut cluster, steward) = about_to_award(seed);
            let (from, to) = cluster.lose(lost);
            let machine = if from == steward { to } else { from };
            cluster.world.crash(machine, power);
            cluster.run(500);
            cluster.world.start(machine);
            assert_recovers(cluster, seed, MACHINES);
        }
    }
}

/// A machine that has just joined can know a pending task before it knows the task's volume.
#[test]
fn an_offer_gets_no_award_while_the_volume_is_on_another_machine() {
    let mut cluster = TestCluster::new(1, 3);
    let (mut db, name) = (service(1, 100), Some(Named::Own("data".into())));
    db.container.mounts.volumes.push(VolumeMount { path: "/srv".into(), name, read_only: false, no_copy: false });
    cluster.deploy("shop", vec![("db", db)]);
    cluster.run(5_000);
    let holder = cluster.by_machine("shop").iter().position(|tasks| *tasks == 1).unwrap();
    cluster.at = (holder + 1) % 3;
    cluster.world.crash(holder, true);
    cluster.run(30_000);

    let steward = cluster.steward("shop");
    let revision = cluster.view(steward).app_spec("shop").unwrap().services["db"].revision();
    let bid = Bid { count: 1, ..Bid::default() };
    let message = Message::Offer(Offer { app: super::sleep::app_id(&cluster), service: "db".into(), revision, bid });
    let from = cluster.world.machines[3 - steward - holder].id;
    cluster.world.network.loses = Some(ASK);
    cluster.world.tell(steward, Event::Received { from, message, verified: true }.into());
    cluster.run(1_000);
    assert_eq!(cluster.world.network.lost, None, "the steward has sent an award");
}

#[test]
fn the_tasks_of_a_deploy_that_its_steward_could_not_store_are_stopped() {
    let is_orphaned = |seed: &u64| {
        let mut cluster = TestCluster::new(*seed, 3);
        cluster.world.fill(0);
        cluster.deploy("shop", vec![("web", service(6, 100))]);
        cluster.run(500);
        cluster.world.make_room(0);
        // The awards must leave before the write fails, and machine 0 must be the steward.
        let has_tasks = cluster.running("shop") > 0;
        assert!(!has_tasks || cluster.view(1).app("shop").is_none());
        cluster.wait("the end of the tasks", 140_000, |cluster| cluster.running("shop") == 0);
        has_tasks
    };
    assert!((1..=12).filter(is_orphaned).count() > 0);
}
