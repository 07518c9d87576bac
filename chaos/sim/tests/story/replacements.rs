//! Tests that a rollout keeps a task until its replacement can start, that start-first falls back, and that failing
//! and unhealthy tasks are replaced.

use rialto_protocol::api::RolloutRow;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::health::{HealthCheck, HealthTest, OnUnhealthy};
use rialto_protocol::model::volume::{Bind, Named, VolumeMount};
use rialto_protocol::model::{
    FailureAction, Health, Mode, Pace, PortMode, PortSpec, Resources, Restart, RolloutCommand, Sequence, ServiceSpec,
    Singleton,
};
use rialto_protocol::view::explain::Subject;
use rialto_sim::preparation::{MISSING_IMAGE, SLOW_IMAGE, SLOW_PULL_MS};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";
const SECOND: &str = "registry.test/web:2";

type Change = fn(&mut ServiceSpec);

/// The kinds of service, as changes to one with a single replica.
const KINDS: [(&str, Change); 9] = [
    ("one replica", |_| {}),
    ("all at once", |web| (web.replicas, web.rollout.update) = (3, Some(Pace { parallelism: 0, ..Pace::unsaid() }))),
    ("start-first", start_first),
    ("global", |web| web.mode = Mode::Global),
    ("singleton", |web| web.singleton = Singleton::Strict),
    ("fixed port", |web| (web.replicas, web.ports) = (3, vec![fixed_port()])),
    ("gang", |web| (web.replicas, web.gang) = (2, true)),
    ("on-failure", |web| web.restart = Restart::OnFailure),
    ("volume", |web| {
        let name = Some(Named::Own("data".into()));
        web.container.mounts.volumes =
            vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
    }),
];

fn start_first(web: &mut ServiceSpec) {
    web.rollout.update = Some(Pace { order: Sequence::StartFirst, monitor_ms: 500, ..Pace::unsaid() });
}

fn fixed_port() -> PortSpec {
    PortSpec { container: 80, host: Some(8_443), mode: PortMode::Host, protocol: "tcp".into(), ..PortSpec::default() }
}

fn changed(web: &ServiceSpec, change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut web = web.clone();
    change(&mut web);
    web
}

fn with_image(web: &ServiceSpec, image: &str) -> Vec<(&'static str, ServiceSpec)> {
    vec![("web", ServiceSpec { image: image.into(), ..web.clone() })]
}

/// Deploys a service, and returns the number of its tasks once they all run.
fn start(cluster: &mut TestCluster, web: &ServiceSpec) -> usize {
    let tasks = if web.mode == Mode::Global { cluster.world.machines.len() } else { web.replicas as usize };
    cluster.deploy(APP, vec![("web", web.clone())]);
    cluster.wait("the first version", 30_000, |cluster| cluster.running(APP) == tasks);
    cluster.run(1_000);
    tasks
}

/// Restarts a peer with an older protocol version.
fn downgrade(cluster: &mut TestCluster, at: usize) {
    let description = cluster.world.machines[at].description();
    cluster.world.machines[at].own = Some(Description { version: "older".into(), ..description });
    cluster.world.crash(at, false);
    cluster.world.earlier.insert(at);
    cluster.world.start(at);
    cluster.run(10_000);
}

fn of_image(cluster: &TestCluster, image: &str) -> usize {
    let all = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, APP));
    all.filter(|one| one.spec.image == image).count()
}

/// The number of containers that were ever created.
fn created(cluster: &TestCluster) -> usize {
    cluster.world.promises.history.all().map(|(_, runs)| runs.len()).sum()
}

fn rollout(cluster: &TestCluster) -> Option<RolloutRow> {
    cluster.view(cluster.at).rollouts(APP)?.pop()
}

fn reason(cluster: &TestCluster) -> String {
    rollout(cluster).and_then(|row| row.reason).unwrap_or_default()
}

fn is_done(cluster: &TestCluster) -> bool {
    rollout(cluster).is_some_and(|row| row.phase == "done")
}

/// Runs until all tasks have the image. Returns the longest time for which tasks were missing in ms, and the smallest
/// number that ran.
fn outage(cluster: &mut TestCluster, image: &str, tasks: usize) -> (u64, usize) {
    let (mut longest, mut current, mut fewest) = (0, 0, tasks);
    let until = cluster.world.now_ms() + 5 * SLOW_PULL_MS;
    while of_image(cluster, image) < tasks {
        assert!(cluster.world.now_ms() < until, "the rollout does not end: {:?}", rollout(cluster));
        cluster.run(20);
        current = if cluster.running(APP) < tasks { current + 20 } else { 0 };
        (longest, fewest) = (longest.max(current), fewest.min(cluster.running(APP)));
    }
    (longest, fewest)
}

#[test]
fn a_missing_image_stops_no_task_and_a_slow_one_costs_only_the_restart() {
    for (kind, change) in KINDS {
        let (mut cluster, web) = (TestCluster::new(51, 3), changed(&service(1, 100), change));
        let tasks = start(&mut cluster, &web);
        cluster.deploy(APP, with_image(&web, MISSING_IMAGE));
        cluster.run(15_000);
        assert_eq!((of_image(&cluster, "host"), created(&cluster)), (tasks, tasks), "{kind}");
        assert!(kind == "start-first" || reason(&cluster).contains("no such image"), "{kind}: {:?}", rollout(&cluster));

        cluster.deploy(APP, with_image(&web, SLOW_IMAGE));
        let (longest_ms, _) = outage(&mut cluster, SLOW_IMAGE, tasks);
        assert!(longest_ms <= if kind == "start-first" { 0 } else { 5_000 }, "{kind}: down for {longest_ms} ms");
    }
}

#[test]
fn without_preparation_a_missing_image_takes_the_service_down() {
    let (mut cluster, web) = (TestCluster::new(51, 3), service(1, 100));
    start(&mut cluster, &web);
    let brains = cluster.world.machines.iter_mut().filter_map(|machine| machine.brain.as_mut());
    brains.for_each(|brain| brain.plant(BrainBug::StopUnprepared));
    cluster.deploy(APP, with_image(&web, MISSING_IMAGE));
    cluster.wait("the outage", 10_000, |cluster| cluster.running(APP) == 0);
}

#[test]
fn a_replacement_that_no_machine_can_take_stops_no_task() {
    let faults: [(&str, Change); 4] = [
        ("node.labels.rack", |web| web.constraints = vec!["node.labels.rack == none".parse().unwrap()]),
        ("too small", |web| web.reservations = service(1, 5_000).reservations),
        ("privileged", |web| web.container.privileged = true),
        ("no volume", |web| {
            let name = Some(Named::Shared { name: "absent".into(), external: true });
            web.container.mounts.volumes =
                vec![VolumeMount { path: "/x".into(), name, read_only: false, no_copy: false }];
        }),
    ];
    for (cause, fault) in faults {
        for (from, to, order) in [
            (Mode::Replicated, Mode::Replicated, Sequence::StopFirst),
            (Mode::Replicated, Mode::Replicated, Sequence::StartFirst),
            (Mode::Global, Mode::Global, Sequence::StopFirst),
            (Mode::Replicated, Mode::Global, Sequence::StopFirst),
            (Mode::Global, Mode::Replicated, Sequence::StopFirst),
        ] {
            let mut cluster = TestCluster::new(52, 3);
            let mut web = ServiceSpec { mode: from, ..service(1, 100) };
            web.rollout.update = Some(Pace { order, ..Pace::default() });
            let tasks = start(&mut cluster, &web);
            web.mode = to;
            cluster.deploy(APP, vec![("web", changed(&web, fault))]);
            cluster.run(10_000);
            let case = format!("{cause}, {from:?} to {to:?}, {order:?}: {:?}", rollout(&cluster));
            assert_eq!((cluster.running(APP), created(&cluster)), (tasks, tasks), "{case}");
            assert!(reason(&cluster).contains(cause), "{case}");

            cluster.deploy(APP, with_image(&web, SECOND));
            let tasks = if to == Mode::Global { 3 } else { 1 };
            cluster.wait(&case, 60_000, |cluster| of_image(cluster, SECOND) == tasks && cluster.running(APP) == tasks);
        }
    }
}

#[test]
fn a_global_task_on_an_excluded_machine_stops_once_the_new_revision_runs() {
    for restart in [Restart::Always, Restart::OnFailure] {
        let (mut cluster, web) =
            (TestCluster::new(62, 3), ServiceSpec { mode: Mode::Global, restart, ..service(1, 100) });
        start(&mut cluster, &web);
        let only = |rack: &str| {
            changed(&web, |web| web.constraints = vec![format!("node.labels.rack == {rack}").parse().unwrap()])
        };
        for (rack, image) in [("none", SECOND), ("r1", MISSING_IMAGE)] {
            cluster.deploy(APP, with_image(&only(rack), image));
            cluster.run(10_000);
            assert_eq!((of_image(&cluster, "host"), created(&cluster)), (3, 3), "{restart:?} {rack}");
        }
        cluster.deploy(APP, with_image(&only("r1"), SECOND));
        cluster
            .wait("one task", 30_000, |cluster| cluster.by_machine(APP) == [0, 1, 0] && of_image(cluster, SECOND) == 1);
    }
}

#[test]
fn a_failed_preparation_triggers_the_failure_action_and_a_crashed_task_keeps_its_revision() {
    for (failure_action, phase) in
        [(FailureAction::Continue, "going"), (FailureAction::Pause, "failed"), (FailureAction::Rollback, "done")]
    {
        let (mut cluster, mut web) = (TestCluster::new(53, 3), service(1, 100));
        web.rollout.update = Some(Pace { failure_action, ..Pace::default() });
        start(&mut cluster, &web);
        cluster.deploy(APP, with_image(&web, MISSING_IMAGE));
        cluster.run(15_000);
        assert_eq!((rollout(&cluster).unwrap().phase.as_str(), created(&cluster)), (phase, 1));

        let machine = cluster.by_machine(APP).iter().position(|count| *count == 1).unwrap();
        let claim = *cluster.world.machines[machine].executor.live.keys().next().unwrap();
        cluster.world.ask(machine, 1_000, Request::Restart(claim));
        cluster.wait("the old revision", 20_000, |cluster| created(cluster) == 2 && of_image(cluster, "host") == 1);
        cluster.run(15_000);
        assert_eq!((of_image(&cluster, "host"), created(&cluster)), (1, 2), "{failure_action:?}");
    }
}

#[test]
fn a_rollback_waits_for_a_mount_and_other_machines_go_ahead() {
    let mut cluster = TestCluster::new(54, 3);
    for at in 0..3 {
        let description = Description { allows: vec!["bind=/srv".into()], ..cluster.world.machines[at].description() };
        cluster.world.ask(at, 1_000, Request::Describe(description));
    }
    let plain = ServiceSpec { mode: Mode::Global, ..service(1, 100) };
    let bind = Bind { host: "/srv".into(), path: "/srv".into(), read_only: true, create: false };
    start(&mut cluster, &changed(&plain, |web| web.container.mounts.binds = vec![bind]));
    cluster.deploy(APP, with_image(&plain, SECOND));
    cluster.wait("the second version", 60_000, |cluster| of_image(cluster, SECOND) == 3 && is_done(cluster));

    cluster.world.machines[0].executor.missing_paths.insert("/srv".into());
    let (change, author, app) = (ChangeId([99; 16]), "test".into(), APP.into());
    cluster.ask(Request::Rollout { change, author, app, service: None, word: RolloutCommand::Back });
    cluster.run(30_000);
    assert_eq!((of_image(&cluster, "host"), of_image(&cluster, SECOND)), (2, 1));
    assert!(reason(&cluster).starts_with("m0 cannot prepare"), "{:?}", rollout(&cluster));
    cluster.world.machines[0].executor.missing_paths.clear();
    cluster.wait("the last machine", 90_000, |cluster| of_image(cluster, "host") == 3 && is_done(cluster));
}

#[test]
fn a_pending_task_does_not_take_the_capacity_of_a_replacement() {
    let (mut cluster, web) = (TestCluster::new(55, 3), service(3, 4_000));
    start(&mut cluster, &web);
    cluster.deploy("queued", vec![("web", service(1, 4_000))]);
    cluster.run(10_000);
    cluster.deploy(APP, with_image(&web, SECOND));
    let (longest_ms, fewest) = outage(&mut cluster, SECOND, 3);
    assert!(longest_ms < 3_000 && fewest == 2 && cluster.running("queued") == 0, "{longest_ms} ms, {fewest}");
}

/// Gives `web` the first or the second of two shares that fill a machine together.
type Share = fn(&mut ServiceSpec, bool);

fn port_share(web: &mut ServiceSpec, is_first: bool) {
    web.ports = vec![PortSpec { host: Some(8_443 + u16::from(is_first)), ..fixed_port() }];
}

/// Two services, of which `web` has the first share or the second.
fn pair(base: &ServiceSpec, share: Share, is_first: bool, images: [&str; 2]) -> Vec<(&'static str, ServiceSpec)> {
    let one = |image: &str, is_first: bool| {
        changed(&ServiceSpec { image: image.into(), ..base.clone() }, |web| share(web, is_first))
    };
    vec![("web", one(images[0], is_first)), ("api", one(images[1], !is_first))]
}

#[test]
fn services_swap_their_resources_in_one_deploy() {
    let capacity: Share = |web, is_first| {
        let (cpu_millis, gib) = if is_first { (3_000, 2) } else { (1_000, 6) };
        web.reservations = Resources::of(cpu_millis, gib << 30);
    };
    let machine: Share = |web, is_first| {
        web.ports = vec![fixed_port()];
        web.constraints = vec![format!("node.labels.rack == r{}", u8::from(is_first)).parse().unwrap()];
    };
    let cases: [(&str, usize, Change, Share, usize); 8] = [
        ("ports", 1, |_| {}, port_share, 2),
        ("replicas", 3, |web| web.replicas = 3, port_share, 6),
        ("all at once", 3, KINDS[1].1, port_share, 6),
        ("global", 3, |web| web.mode = Mode::Global, port_share, 6),
        ("start-first", 1, start_first, port_share, 2),
        ("capacity", 1, |_| {}, capacity, 2),
        ("machines", 2, |_| {}, machine, 2),
        ("older peers", 3, |web| web.mode = Mode::Global, port_share, 6),
    ];
    for (case, machines, change, share, tasks) in cases {
        let (mut cluster, base) = (TestCluster::new(63, machines), changed(&service(1, 100), change));
        if case == "older peers" {
            downgrade(&mut cluster, 2);
        }
        cluster.deploy(APP, pair(&base, share, true, ["host"; 2]));
        cluster.wait(case, 30_000, |cluster| cluster.running(APP) == tasks);
        cluster.run(1_000);
        cluster.deploy(APP, pair(&base, share, false, [SECOND; 2]));
        let (_, fewest) = outage(&mut cluster, SECOND, tasks);
        assert!(case == "all at once" || fewest >= tasks - 2, "{case}: {fewest}");
        assert_eq!(created(&cluster), 2 * tasks, "{case}");
    }
}

#[test]
fn a_swap_stops_no_task_until_both_replacements_are_ready() {
    let (mut cluster, base) = (TestCluster::new(64, 1), service(1, 100));
    cluster.deploy(APP, pair(&base, port_share, true, ["host"; 2]));
    cluster.wait("the first version", 30_000, |cluster| cluster.running(APP) == 2);
    cluster.deploy(APP, pair(&base, port_share, false, [SECOND, MISSING_IMAGE]));
    cluster.run(45_000);
    assert_eq!((of_image(&cluster, "host"), created(&cluster)), (2, 2));

    cluster.deploy(APP, pair(&base, port_share, false, [SECOND, SLOW_IMAGE]));
    cluster.wait("the stops", SLOW_PULL_MS + 60_000, |cluster| of_image(cluster, "host") < 2);
    cluster.wait("the swap", 5_000, |cluster| (of_image(cluster, SECOND), of_image(cluster, SLOW_IMAGE)) == (1, 1));
}

#[test]
fn a_new_steward_repeats_the_preparation() {
    let (mut cluster, web) = (TestCluster::new(56, 3), service(1, 100));
    start(&mut cluster, &web);
    cluster.deploy(APP, with_image(&web, SLOW_IMAGE));
    cluster.run(10_000);
    let steward = cluster.steward(APP);
    let explained = cluster.view(steward).explain(&Subject::of(APP)).unwrap().services.remove(0).steward;
    assert!(explained.iter().any(|line| line.contains("is obtaining the image")), "{explained:?}");
    cluster.world.crash(steward, false);
    cluster.world.start(steward);
    let (longest_ms, _) = outage(&mut cluster, SLOW_IMAGE, 1);
    assert!(longest_ms < 5_000, "down for {longest_ms} ms");
}

#[test]
fn start_first_falls_back_to_stop_first_only_without_room() {
    let cases: [(&str, Change, bool); 6] = [
        ("global", |web| (web.mode, web.ports) = (Mode::Global, vec![fixed_port()]), true),
        ("one per machine", |web| (web.replicas, web.placement.max_per_machine) = (3, 1), true),
        ("full cluster", |web| (web.replicas, web.reservations) = (3, service(1, 3_000).reservations), true),
        (
            "with a delay",
            |web| {
                (web.replicas, web.ports) = (3, vec![fixed_port()]);
                web.rollout.update.as_mut().unwrap().delay_ms = 15_000;
            },
            true,
        ),
        (
            "one spare machine",
            |web| (web.replicas, web.ports, web.drain_ms) = (2, vec![fixed_port()], Some(8_000)),
            false,
        ),
        (
            "one spare machine for two",
            |web| {
                (web.replicas, web.ports, web.drain_ms) = (2, vec![fixed_port()], Some(8_000));
                web.rollout.update.as_mut().unwrap().parallelism = 2;
            },
            false,
        ),
    ];
    for (case, change, falls_back) in cases {
        // The second cluster has peers that cannot prepare tasks.
        for older in [0..0, 1..3] {
            let mut cluster = TestCluster::new(57, 3);
            older.for_each(|at| downgrade(&mut cluster, at));
            let web = changed(&changed(&service(1, 100), start_first), change);
            let tasks = start(&mut cluster, &web);
            cluster.deploy(APP, with_image(&web, SECOND));
            let (longest_ms, fewest) = outage(&mut cluster, SECOND, tasks);
            assert!(
                longest_ms < 8_000 && fewest == tasks - usize::from(falls_back),
                "{case}: {longest_ms} ms, {fewest}"
            );
            cluster.wait(case, 30_000, is_done);
            assert_eq!(reason(&cluster).contains("fell back to stop-first"), falls_back, "{case}");
        }
    }
}

#[test]
fn a_task_that_keeps_failing_moves_if_it_can() {
    for (machines, bad) in [(3, 1), (5, 4), (12, 2)] {
        let mut cluster = TestCluster::new(58, machines);
        (0..bad).for_each(|at| cluster.world.machines[at].executor.crashes = Some("forever".into()));
        cluster.deploy(APP, vec![("web", service(machines as u32, 100))]);
        let is_moved = |cluster: &TestCluster| cluster.by_machine(APP)[bad..].iter().sum::<usize>() == machines;
        cluster.wait("all tasks on good machines", 10_000, is_moved);
    }
    // Only the bad machine has room, so the task is still tried there.
    let mut cluster = TestCluster::new(58, 2);
    cluster.world.machines[0].executor.crashes = Some("forever".into());
    cluster.deploy(APP, vec![("web", service(2, 3_000))]);
    cluster.run(5_000);
    cluster.world.machines[0].executor.crashes = None;
    cluster.run(15_000);
    assert_eq!(cluster.by_machine(APP), [1, 1]);
}

fn checked(replicas: u32, check: &str, on_unhealthy: OnUnhealthy) -> ServiceSpec {
    let mut web = ServiceSpec { on_unhealthy, ..service(replicas, 100) };
    let test = Some(HealthTest::Command(vec![check.into(), "500".into()]));
    web.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    web
}

#[test]
fn unhealthy_tasks_are_reported_and_replaced_only_on_request() {
    for (on_unhealthy, containers) in [(OnUnhealthy::Keep, 3), (OnUnhealthy::Replace, 6)] {
        let mut cluster = TestCluster::new(59, 3);
        start(&mut cluster, &checked(3, "ready", OnUnhealthy::Keep));
        // The policy is not part of the revision.
        cluster.deploy(APP, vec![("web", checked(3, "ready", on_unhealthy))]);
        cluster.run(3_000);
        assert_eq!(created(&cluster), 3);
        (0..3).for_each(|machine| cluster.world.find(machine, APP, Health::Unhealthy));
        cluster.run(500);
        let warns =
            |cluster: &TestCluster| cluster.view(1).status().warnings.iter().any(|one| one.contains("unhealthy"));
        let explained = cluster.view(1).explain(&Subject::of(APP)).unwrap().services.remove(0).steward;
        assert!(warns(&cluster) && explained[0].contains("is unhealthy on m"), "{explained:?}");
        for _ in 0..1_500 {
            cluster.run(20);
            assert!(cluster.running(APP) >= 2);
        }
        assert_eq!((created(&cluster), warns(&cluster)), (containers, on_unhealthy == OnUnhealthy::Keep));
    }
}

#[test]
fn replacements_that_do_not_help_back_off() {
    let mut cluster = TestCluster::new(60, 3);
    cluster.deploy(APP, vec![("web", checked(3, "unfit", OnUnhealthy::Replace))]);
    cluster.run(300_000);
    // The pauses are 10, 20, 40, 80 and 160 s.
    assert_eq!(created(&cluster), 3 + 5);
}

#[test]
fn on_unhealthy_is_refused_while_an_older_peer_is_a_member() {
    let mut cluster = TestCluster::new(61, 3);
    downgrade(&mut cluster, 2);
    cluster.deploy(APP, vec![("web", checked(1, "ready", OnUnhealthy::Replace))]);
    cluster.run(2_000);
    let refusal = cluster.world.answers.pop_back().unwrap().reply.unwrap_err().to_string();
    assert!(refusal.contains("on_unhealthy") && refusal.contains("m2") && created(&cluster) == 0, "{refusal}");
}
