//! Tests rebalancing: load is evened out on request, and the number of running tasks never drops.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{AppSpec, Resources, Restart, ServiceSpec, Singleton};
use rialto_protocol::view::{TaskFilter, View};
use rialto_sim::World;

const GIB: u64 = 1 << 30;

fn view<T>(world: &World, at: usize, look: impl FnOnce(View<'_>) -> T) -> T {
    let machine = &world.machines[at];
    look(machine.brain.as_ref().unwrap().view(machine.now(world.now_us)))
}

fn running(world: &World, at: usize) -> Vec<(String, String)> {
    let rows = view(world, at, |view| view.tasks(&TaskFilter::default()));
    rows.into_iter().filter(|row| row.state == "running").map(|row| (row.task, row.machine.unwrap())).collect()
}

/// Advances the world, and asserts that no invariant is violated and that all tasks keep running.
fn pass(world: &mut World, ms: u64, tasks: usize) {
    for _ in 0..ms / 50 {
        world.run_until(world.now_ms() + 50);
        assert_eq!(world.promises.violations(), []);
        let containers = world.machines.iter().flat_map(|machine| machine.executor.live.values());
        let live = containers.filter(|container| container.phase == rialto_sim::executor::Phase::Running);
        let slots: std::collections::BTreeSet<String> = live.map(|container| container.spec.task.to_string()).collect();
        assert!(slots.len() >= tasks, "{} of {tasks} run", slots.len());
    }
}

fn cluster(seed: u64, machines: usize, joined: usize) -> World {
    let mut world = World::new(seed, machines);
    world.machines.iter_mut().for_each(|machine| machine.capacity = Resources::of(16_000, 8 * GIB));
    world.start(0);
    (1..joined).for_each(|newcomer| world.join(newcomer, 1_000));
    world.run_until(20_000);
    world
}

fn service(restart: Restart, replicas: u32) -> ServiceSpec {
    ServiceSpec {
        image: "host".into(),
        replicas,
        restart,
        reservations: Resources::of(100, GIB),
        command: vec!["serve".into()],
        ..Default::default()
    }
}

fn deploy(world: &mut World, restart: Restart, replicas: u32) {
    deploy_all(world, BTreeMap::from([("web".into(), service(restart, replicas))]));
}

fn deploy_all(world: &mut World, services: BTreeMap<String, ServiceSpec>) {
    let spec = AppSpec { services, single_run: false };
    let request = Request::Deploy { change: ChangeId([9; 16]), author: "test".into(), app: "shop".into(), spec };
    world.ask(0, 0, request);
    let end = world.now_ms() + 15_000;
    world.run_until(end);
}

#[test]
fn a_new_machine_gets_its_share_without_downtime() {
    for seed in 1..=5 {
        let mut world = cluster(seed, 3, 2);
        deploy(&mut world, Restart::Always, 12);
        assert_eq!(running(&world, 0).len(), 12, "SEED={seed}");
        assert_eq!(view(&world, 0, |view| view.rebalance().0.moves), [], "SEED={seed}: the load is already even");
        world.join(2, world.now_ms());
        pass(&mut world, 10_000, 12);
        // Any peer can plan, not only the steward.
        let (reported, orders) = view(&world, 2, |view| view.rebalance());
        assert_eq!((reported.moves.len(), reported.before.emptiest_permille), (4, 0), "SEED={seed}: {reported:?}");
        pass(&mut world, 2_000, 12);
        assert_eq!(running(&world, 0).iter().filter(|(_, at)| at == "m2").count(), 0, "a plan moves nothing");
        world.ask(2, 1, Request::Relocate(orders));
        pass(&mut world, 30_000, 12);
        let mut at: BTreeMap<String, u32> = BTreeMap::new();
        running(&world, 1).into_iter().for_each(|(_, machine)| *at.entry(machine).or_default() += 1);
        let even = BTreeMap::from([("m0".to_string(), 4), ("m1".to_string(), 4), ("m2".to_string(), 4)]);
        assert_eq!(at, even, "SEED={seed}");
        assert_eq!(view(&world, 0, |view| view.rebalance().0.moves), [], "SEED={seed}: it is done");
    }
}

#[test]
fn a_move_that_does_not_fit_changes_nothing() {
    let mut world = cluster(3, 3, 2);
    deploy(&mut world, Restart::Always, 12);
    world.join(2, world.now_ms());
    pass(&mut world, 10_000, 12);
    let (_, orders) = view(&world, 0, |view| view.rebalance());
    let before = running(&world, 0);
    // The target starts draining before the moves arrive.
    world.ask(2, 1, Request::Drain { on: true });
    pass(&mut world, 2_000, 12);
    world.ask(0, 2, Request::Relocate(orders));
    pass(&mut world, 20_000, 12);
    assert_eq!(running(&world, 0), before);
}

#[test]
fn a_steward_that_dies_during_moves_leaves_one_copy_of_each_task() {
    for seed in 1..=3 {
        let mut world = cluster(seed, 5, 4);
        deploy(&mut world, Restart::Always, 20);
        world.join(4, world.now_ms());
        pass(&mut world, 10_000, 20);
        let (reported, orders) = view(&world, 0, |view| view.rebalance());
        assert!(!reported.moves.is_empty(), "SEED={seed}");
        let steward = view(&world, 0, |view| view.steward("shop")).unwrap();
        let steward = world.machine_of(&steward).unwrap();
        let other = usize::from(steward == 0);
        world.ask(other, 1, Request::Relocate(orders));
        world.run_until(world.now_ms() + 40);
        world.crash(steward, true);
        world.run_until(world.now_ms() + 60_000);
        assert_eq!(world.promises.violations(), [], "SEED={seed}");
        let now = running(&world, other);
        let slots: std::collections::BTreeSet<&String> = now.iter().map(|(task, _)| task).collect();
        assert_eq!((now.len(), slots.len()), (20, 20), "SEED={seed}: {now:?}");
    }
}

#[test]
fn batch_tasks_are_not_moved() {
    let mut world = cluster(4, 3, 2);
    deploy(&mut world, Restart::No, 12);
    assert_eq!(running(&world, 0).len(), 12);
    world.join(2, world.now_ms());
    pass(&mut world, 10_000, 12);
    assert_eq!(view(&world, 0, |view| view.rebalance().0.moves), []);
}

#[test]
fn strict_singletons_are_not_moved() {
    let mut world = cluster(6, 3, 2);
    let strict = ServiceSpec { singleton: Singleton::Strict, ..service(Restart::Always, 1) };
    deploy_all(&mut world, (0..12).map(|at| (format!("db{at}"), strict.clone())).collect());
    assert_eq!(running(&world, 0).len(), 12);
    world.join(2, world.now_ms());
    world.run_until(world.now_ms() + 10_000);
    assert_eq!(view(&world, 0, |view| view.rebalance().0.moves), []);
}

#[test]
fn moves_that_overlap_a_deploy_do_not_bypass_its_canary() {
    for delay_ms in [0, 5, 20, 60, 1_500] {
        let mut world = cluster(7, 3, 2);
        deploy(&mut world, Restart::Always, 12);
        world.join(2, world.now_ms());
        pass(&mut world, 10_000, 12);
        let (_, moves) = view(&world, 0, |view| view.rebalance());
        world.ask(0, 1, Request::Relocate(moves));
        world.run_until(world.now_ms() + delay_ms);

        let mut web = ServiceSpec { command: vec!["newer".into()], ..service(Restart::Always, 12) };
        web.rollout.canary = 1;
        let spec = AppSpec { services: [("web".into(), web)].into(), single_run: false };
        world.ask(
            0,
            2,
            Request::Deploy { change: ChangeId([10; 16]), author: "test".into(), app: "shop".into(), spec },
        );
        pass(&mut world, 20_000, 11);
        let containers = world.machines.iter().flat_map(|machine| machine.executor.live.values());
        let newer = containers.filter(|container| container.spec.command == ["newer"]).count();
        assert_eq!((newer, running(&world, 0).len()), (1, 12), "the deploy came {delay_ms} ms after the moves");
        let moved = running(&world, 0).iter().filter(|(_, machine)| machine == "m2").count();
        assert!(delay_ms > 0 || moved < 4, "all moves ended before the deploy, so this test shows nothing");
    }
}
