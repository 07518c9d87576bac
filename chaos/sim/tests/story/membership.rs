//! Tests membership inside the whole brain: the status of other machines, and the mass-failure guard.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, Mode, Placement, Resources, ServiceSpec};
use rialto_sim::World;
use rialto_sim::test_cluster::{TestCluster, service};

/// The time by which all peers see each other, in ms.
const FOUND_MS: u64 = 30_000;
/// The time by which a death is detected and replacement would begin, in ms.
const LOST_MS: u64 = 12_000;

/// Forms a cluster in which all peers see each other.
fn founded(seed: u64, machines: usize) -> World {
    let mut world = World::new(seed, machines);
    world.start(0);
    (1..machines).for_each(|newcomer| world.join(newcomer, 1_500));
    world.run_until(FOUND_MS);
    for at in 0..machines {
        assert_eq!(view(&world, at, |view| view.members_seen()) as usize, machines, "seed {seed}, m{at}");
    }
    world
}

fn view<T>(world: &World, at: usize, look: impl FnOnce(rialto_protocol::view::View<'_>) -> T) -> T {
    let machine = &world.machines[at];
    look(machine.brain.as_ref().expect("it runs").view(machine.now(world.now_us)))
}

fn drain(world: &mut World, machine: usize) {
    world.ask(machine, 1, Request::Drain { on: true });
    world.run_until(world.now_ms() + 1_000);
}

/// All peers ignore the records of a stolen key. App changes that others built on its changes still remain, even after
/// a restart.
#[test]
fn changes_built_on_those_of_a_stolen_key_remain() {
    let mut world = founded(7, 4);
    let thief = world.machines[2].id;
    let last = world.machines[0].brain.as_ref().map(|brain| brain.complete(&thief));
    let (author, app) = ("operator".to_string(), "shop".to_string());
    let web = ServiceSpec {
        image: "host".into(),
        command: vec!["forever".into()],
        replicas: 1,
        reservations: Resources::of(10, 1 << 20),
        ..ServiceSpec::default()
    };
    let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
    world.ask(2, 1, Request::Deploy { change: ChangeId([1; 16]), author: author.clone(), app: app.clone(), spec });
    world.run_until(world.now_ms() + 5_000);
    let scale = Request::Scale { change: ChangeId([2; 16]), author, app, service: None, replicas: 3 };
    world.ask(0, 2, scale);
    world.run_until(world.now_ms() + 5_000);
    world.ask(0, 3, Request::Depart { peer: thief, force: true, last });
    world.run_until(world.now_ms() + 5_000);
    for at in [1, 3] {
        world.crash(at, true);
        world.start(at);
    }
    world.run_until(world.now_ms() + 20_000);
    for at in [0, 1, 3] {
        let wanted = view(&world, at, |view| view.app("shop").map(|app| app.spec.services["web"].replicas));
        assert_eq!(wanted, Some(3), "m{at}");
        assert_eq!(view(&world, at, |view| view.members_seen()), 3);
    }
}

#[test]
fn a_live_draining_machine_counts_against_a_mass_failure() {
    for seed in 1..=4 {
        for (draining, dead, left) in [(0, 1, 2), (0, 2, 1), (1, 0, 2), (1, 2, 0), (2, 0, 1), (2, 1, 0)] {
            let mut world = founded(seed, 3);
            drain(&mut world, draining);
            world.crash(dead, true);
            world.run_until(world.now_ms() + LOST_MS);
            let held_ms = view(&world, left, |view| view.status().holding_back_ms);
            assert_eq!(held_ms, None, "seed {seed}: m{draining} drains, m{dead} is dead");
        }
    }
}

#[test]
fn drained_machines_that_leave_are_no_mass_failure() {
    for seed in 1..=4 {
        let mut world = founded(seed, 5);
        (1..4).for_each(|machine| drain(&mut world, machine));
        (1..4).for_each(|machine| world.crash(machine, true));
        world.run_until(world.now_ms() + LOST_MS);
        for at in [0, 4] {
            let (seen, held_ms) = view(&world, at, |view| (view.members_seen(), view.status().holding_back_ms));
            assert_eq!((seen, held_ms), (2, None), "seed {seed}");
        }
        // Without the drain, losing three of five is a mass failure.
        let mut world = founded(seed, 5);
        (1..4).for_each(|machine| world.crash(machine, true));
        world.run_until(world.now_ms() + LOST_MS);
        assert!(view(&world, 0, |view| view.status().holding_back_ms).is_some(), "seed {seed}");
    }
}

/// Losing over a fifth of ten or more machines suggests further losses. Tasks that wait for their machine anyway are
/// not counted as held back.
#[test]
fn replacements_held_after_a_mass_failure_are_reported() {
    let mut cluster = TestCluster::new(1, 12);
    let placement = Placement { max_per_machine: 1, ..Placement::default() };
    let patient = ServiceSpec { lost_after_ms: Some(600_000), placement, ..service(12, 10) };
    cluster.deploy("cache", vec![("one", patient)]);
    cluster.wait("one on each machine", 20_000, |cluster| cluster.running("cache") == 12);
    cluster.deploy("shop", vec![("web", service(24, 1_000))]);
    cluster.wait("all of them", 20_000, |cluster| cluster.running("shop") == 24);
    cluster.run(1_000);
    let busy = cluster.by_machine("shop").into_iter().enumerate().skip(1).filter(|(_, count)| *count > 0);
    let lost: Vec<(usize, usize)> = busy.take(3).collect();
    lost.iter().for_each(|(machine, _)| cluster.world.crash(*machine, true));
    cluster.run(LOST_MS);
    let count: usize = lost.iter().map(|(_, count)| count).sum();
    let reported =
        |cluster: &TestCluster| (cluster.view(0).status().holding_back as usize, cluster.view(0).remarks().join("; "));
    let way_out = "`rialto machine unfreeze` ends the hold (needs a cluster administrator)";
    let sentence = format!("holding back {count} replacements until no machine has failed for 10 s; {way_out}");
    let typed = cluster.view(0).typed_status();
    let hold = typed.hold.expect("replacements are held back");
    assert_eq!([&typed.status.warnings[hold.index], &format!("holding back {}", hold.detail)], [&sentence; 2]);
    assert_eq!(reported(&cluster), (count, sentence));
    cluster.ask(Request::Unfreeze);
    cluster.run(100);
    assert!(reported(&cluster).1.contains("for up to 10 s, to stagger them"), "{:?}", reported(&cluster));
    cluster.ask(Request::Unfreeze);
    cluster.run(100);
    assert_eq!(reported(&cluster), (0, String::new()));
    cluster.wait("the others", 60_000, |cluster| cluster.running("shop") == 24);
}

/// All peers report the same offset for a clock, including its own machine. With sixteen machines, a peer measures only
/// its neighbours, about half, and learns the other offsets from their reports.
#[test]
fn a_skewed_clock_is_reported_with_its_offset() {
    for (seed, machines, off_ms, late_ms) in
        [(1, 4, 3_600_000, 5), (2, 4, -45_000, 5), (3, 4, 0, 5), (4, 16, 3_600_000, 50), (5, 16, -5_000, 50)]
    {
        let mut world = TestCluster::new(seed, machines).world;
        world.machines[2].wall_offset_ms = off_ms;
        world.run_until(world.now_ms() + 15_000);
        for at in 0..machines {
            for row in view(&world, at, |view| view.machines()) {
                let expected = if row.name == "m2" { off_ms } else { 0 };
                match row.clock_offset_ms {
                    None => assert!(machines > 4 && expected == 0, "m{at} reports no offset for {}", row.name),
                    Some(found) => {
                        assert!((found - expected).abs() <= late_ms, "m{at} reports {found} for {}", row.name);
                    }
                }
            }
        }
    }
}

#[test]
fn a_machine_that_was_removed_during_a_partition_learns_of_it_and_stops_its_tasks() {
    let mut cluster = TestCluster::new(1, 4);
    cluster.deploy("shop", vec![("web", ServiceSpec { mode: Mode::Global, ..service(1, 100) })]);
    cluster.wait("one task on each machine", 20_000, |cluster| cluster.running("shop") == 4);
    cluster.cut_off(3);
    cluster.world.depart(3);
    cluster.run(30_000);
    assert_eq!(cluster.by_machine("shop"), [1, 1, 1, 1]);
    cluster.world.network.mend_all();
    cluster.wait("the removed machine stops its task", 60_000, |cluster| cluster.by_machine("shop") == [1, 1, 1, 0]);
}

/// A machine that is reinstalled under its old name takes the slot in which its dead predecessor still has a claim.
#[test]
fn a_drain_stops_a_global_task_whose_slot_a_dead_machine_also_had() {
    let mut cluster = TestCluster::new(2, 3);
    cluster.deploy("agent", vec![("one", ServiceSpec { mode: Mode::Global, ..service(1, 100) })]);
    cluster.wait("one task on each machine", 20_000, |cluster| cluster.running("agent") == 3);
    cluster.run(2_000);
    cluster.world.reinstall(2);
    cluster.run(LOST_MS);
    cluster.world.join(2, cluster.world.now_ms() + 1);
    cluster.wait("the successor has the slot", 120_000, |cluster| {
        cluster.containers(2, "agent").iter().any(|task| task.spec.task.slot == "m2")
    });
    drain(&mut cluster.world, 2);
    cluster.wait("the drain", 30_000, |cluster| cluster.by_machine("agent") == [1, 1, 0]);
}
