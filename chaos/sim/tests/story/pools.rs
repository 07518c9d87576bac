//! Tests when a machine pool grows and shrinks, and what it does after failures.

use rialto_protocol::event::Request;
use rialto_protocol::model::machine_pool::{PoolChange, PoolSpec};
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_SHARE, GPUS};
use rialto_protocol::model::volume::{Content, FileMount, Named, VolumeMount};
use rialto_protocol::model::volume_scan::VolumeScan;
use rialto_protocol::model::{Mode, OnLost, Resources, Restart, ServiceSpec, Singleton};
use rialto_protocol::view::explain::Subject;
use rialto_sim::World;
use rialto_sim::invariants::{POOL_LEAKS, POOL_MAX, POOL_OWN, POOL_VOLUMES};
use rialto_sim::pools::{PoolBug, Pools, quick_pool, run};
use rialto_sim::test_cluster::{TestCluster, service};

const POOL: &str = "cloud";

/// Permanent machines that are too small for the tasks, and a pool of machines with four CPUs.
struct Story {
    cluster: TestCluster,
    pools: Pools,
    spec: PoolSpec,
}

impl Story {
    fn new(seed: u64, machines: usize, max: u32) -> Self {
        let mut cluster = TestCluster::with_capacity(seed, machines, &Resources::of(100, 1 << 30));
        let pools = Pools::new(&mut cluster.world, seed);
        let mut story = Self { cluster, pools, spec: quick_pool(POOL, max, Resources::of(4_000, 8 << 30)) };
        story.update(|_| {});
        story
    }

    fn update(&mut self, change: impl FnOnce(&mut PoolSpec)) {
        change(&mut self.spec);
        self.pools.define(&mut self.cluster.world, self.cluster.at, &self.spec).unwrap();
    }

    fn run(&mut self, ms: u64) {
        self.pools.run(&mut self.cluster.world, ms);
        assert_eq!(self.cluster.world.promises.violations(), []);
    }

    #[track_caller]
    fn wait(&mut self, within_ms: u64, is_so: impl Fn(&Story) -> bool) {
        let until_ms = self.cluster.world.now_ms() + within_ms;
        while !is_so(self) {
            let row = || self.cluster.view(self.cluster.at).pool_row(POOL).map(|row| (row.machines, row.problems));
            let is_late = self.cluster.world.now_ms() >= until_ms;
            assert!(!is_late, "{:?} {:?} {:?}", self.machines(), self.cluster.all(), row());
            self.run(500);
        }
    }

    fn machines(&self) -> Vec<usize> {
        self.pools.cloud.machines(POOL)
    }

    /// Deploys an app and waits until all its tasks run.
    #[track_caller]
    fn start(&mut self, app: &str, service: ServiceSpec) {
        let replicas = service.replicas as usize;
        self.cluster.deploy(app, vec![("main", service)]);
        self.wait(90_000, |story| story.cluster.running(app) == replicas);
    }

    fn problems(&self) -> String {
        self.cluster.view(self.cluster.at).pool_row(POOL).unwrap().problems.join("\n")
    }

    fn explain(&self, namespace: &str, app: &str) -> String {
        let told = self.cluster.view(0).in_namespace(namespace).explain(&Subject::of(app)).unwrap();
        told.services[0].steward.join("\n")
    }

    fn remove(&mut self) {
        let change = PoolChange::Remove { user: "ada".into(), force: false };
        self.pools.request(&mut self.cluster.world, 0, POOL, change).unwrap();
    }
}

fn with_volume() -> ServiceSpec {
    let (mut store, name) = (service(1, 1_000), Some(Named::Shared { name: "data".into(), external: false }));
    store.container.mounts.volumes.push(VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false });
    store
}

#[test]
fn a_pool_grows_by_what_the_tasks_need_and_shrinks_without_stopping_them() {
    let mut story = Story::new(1, 1, 10);
    story.cluster.deploy("agent", vec![("main", ServiceSpec { mode: Mode::Global, ..service(1, 1_000) })]);
    story.start("web", service(9, 1_000));
    story.run(20_000);
    assert_eq!(story.pools.cloud.created, 3, "each machine has room for three tasks beside the global one");

    story.cluster.scale("web", 3);
    story.run(9_000);
    assert_eq!(story.machines().len(), 3, "the delay has not passed");
    story.wait(60_000, |story| {
        assert!(story.cluster.running("web") >= 3);
        story.machines().len() == 1
    });
    story.cluster.scale("web", 0);
    story.wait(60_000, |story| story.machines().is_empty());
    story.run(40_000);
    let calls = story.pools.calls;
    story.run(300_000);
    assert_eq!((story.pools.calls, story.pools.cloud.created), (calls, 3), "a settled pool leaves its provider alone");
}

#[test]
fn a_global_service_gets_the_room_that_the_plan_has_left_for_it() {
    let mut story = Story::new(20, 1, 2);
    story.start("agent", ServiceSpec { mode: Mode::Global, ..service(1, 100) });
    story.cluster.deploy("web", vec![("main", service(8, 1_000))]);
    story.wait(90_000, |story| story.cluster.running("agent") == 3 && story.cluster.running("web") == 6);
}

#[test]
fn a_pool_keeps_its_bounds_and_its_removal_deletes_its_machines() {
    let mut story = Story::new(2, 1, 3);
    story.update(|spec| spec.min = 1);
    story.run(40_000);
    assert_eq!(story.machines().len(), 1);
    story.cluster.deploy("web", vec![("main", service(5, 4_000))]);
    story.run(40_000);
    assert_eq!((story.machines().len(), story.cluster.running("web")), (3, 3));
    assert!(story.explain("default", "web").contains("pool cloud is at its maximum of 3"));

    story.update(|spec| spec.max = 2);
    // A drain first waits for a replacement.
    story.wait(300_000, |story| story.machines().len() == 2);
    story.remove();
    story.wait(300_000, |story| story.cluster.view(0).pool(POOL).is_none());
    assert_eq!((story.machines().len(), story.pools.cloud.created), (0, 3));
    story.update(|_| {});
    story.wait(60_000, |story| story.cluster.running("web") == 2);
}

#[test]
fn tasks_that_no_new_machine_would_start_do_not_grow_a_pool() {
    let mut story = Story::new(3, 1, 3);
    let (mut spare, mut elsewhere) = (service(1, 1_000), service(1, 1_000));
    spare.set_tier(Tier::Spare);
    elsewhere.constraints.push("node.labels.pool == other".parse().unwrap());
    let gang = ServiceSpec { gang: true, ..service(4, 4_000) };
    for (app, service) in [("large", service(1, 5_000)), ("spare", spare), ("elsewhere", elsewhere), ("gang", gang)] {
        story.cluster.deploy(app, vec![("main", service)]);
    }
    story.run(30_000);
    assert_eq!(story.pools.cloud.created, 0);
    assert!(story.explain("default", "large").contains("pool cloud cannot add a machine"));
    story.update(|spec| spec.max = 4);
    story.wait(60_000, |story| story.cluster.running("gang") == 4);
}

#[test]
fn a_namespace_grows_a_pool_only_with_permission_and_within_its_limit() {
    let mut story = Story::new(4, 1, 10);
    let mut team = Namespace::new("team");
    team.policy.allow = vec!["privileged".into()];
    team.quota.limit.set(CPU_MILLIS, 8_000);
    story.cluster.world.call(0, Request::SetNamespace(team.clone())).unwrap().unwrap();
    story.cluster.deploy_in("team", "web", vec![("main", service(6, 4_000))]);
    story.run(30_000);
    assert_eq!(story.pools.cloud.created, 0);
    assert!(story.explain("team", "web").contains("`rialto namespace update team --allow pool=cloud`"));

    team.policy.allow.push("pool=cloud".into());
    story.cluster.world.call(0, Request::SetNamespace(team)).unwrap().unwrap();
    story.run(60_000);
    assert_eq!((story.pools.cloud.created, story.cluster.running_in("team")), (2, 2));
}

#[test]
fn the_plan_follows_gpus_and_placement_rules() {
    let mut story = Story::new(5, 1, 10);
    story.update(|spec| spec.shape.resources.set(GPUS, 2));
    let mut shares = service(4, 200);
    shares.reservations.set(GPU_SHARE, 600);
    shares.placement.apart_from = vec!["apart/main".into()];
    story.start("shares", shares);
    assert_eq!(story.pools.cloud.created, 2, "a GPU has room for one such share");

    let mut apart = service(2, 200);
    (apart.placement.max_per_machine, apart.placement.apart_from) = (1, vec!["shares/main".into()]);
    story.start("apart", apart);
    story.run(40_000);
    assert_eq!((story.pools.cloud.created, story.machines().len()), (4, 4));
}

#[test]
fn tasks_grow_the_first_pool_and_the_next_when_that_is_full() {
    let mut story = Story::new(6, 1, 1);
    let second = quick_pool("dear", 5, story.spec.shape.resources.clone());
    story.pools.define(&mut story.cluster.world, 0, &second).unwrap();
    story.start("web", service(3, 4_000));
    assert_eq!((story.machines().len(), story.pools.cloud.created), (1, 3));
}

#[test]
fn a_volume_keeps_its_machine_even_when_that_is_down() {
    let mut story = Story::new(7, 3, 3);
    story.start("db", with_volume());
    story.cluster.scale("db", 0);
    story.run(40_000);
    let [machine] = story.machines()[..] else { panic!("{:?}", story.machines()) };
    let row = story.cluster.view(0).pool_row(POOL).unwrap().machines.remove(0);
    assert_eq!((row.state.as_str(), row.kept_because.as_deref()), ("alive", Some("it stores volume data")));

    story.cluster.scale("db", 1);
    story.cluster.world.crash(machine, true);
    story.run(60_000);
    assert_eq!((story.machines(), story.pools.cloud.created), (vec![machine], 1));
    assert!(story.problems().contains("is not deleted, because it stores volume data"), "{}", story.problems());
    story.cluster.scale("db", 0);
    story.cluster.world.depart(machine);
    story.wait(30_000, |story| story.machines().is_empty());
}

#[test]
fn an_anonymous_volume_keeps_its_machine_while_its_service_exists() {
    let mut story = Story::new(7, 1, 3);
    story.start("other", service(1, 3_500));
    story.start("db", service(1, 1_000));
    let home = story.cluster.by_machine("db").iter().position(|tasks| *tasks == 1).unwrap();
    super::local_data::keep_anonymous_volumes(&mut story.cluster, home, "db");
    story.update(|spec| spec.max = 0);
    for replicas in [1, 0] {
        story.cluster.scale("db", replicas);
        story.run(60_000);
        assert_eq!((story.machines(), story.cluster.starts("db")), (vec![home], 1));
        assert!(story.problems().contains("it stores an anonymous volume of db.main.1"), "{}", story.problems());
    }
    story.cluster.deploy("db", vec![("renamed", service(0, 1_000))]);
    story.wait(60_000, |story| story.machines().is_empty());
}

#[test]
fn unfetched_outputs_keep_their_machine() {
    let mut story = Story::new(7, 1, 3);
    story.start("other", service(1, 3_500));
    story.start("sweep", service(1, 1_000));
    let home = story.cluster.by_machine("sweep").iter().position(|tasks| *tasks == 1).unwrap();
    let mut scan = VolumeScan::default();
    scan.has_unfetched_outputs = true;
    story.cluster.world.report_volumes(home, scan);

    story.cluster.scale("sweep", 0);
    story.update(|spec| spec.max = 0);
    story.run(60_000);
    assert_eq!(story.machines(), vec![home]);
    assert!(story.problems().contains("it stores outputs that wait for"), "{}", story.problems());

    story.cluster.world.report_volumes(home, VolumeScan::default());
    story.wait(60_000, |story| story.machines().is_empty());
}

#[test]
fn a_pool_is_named_when_its_providers_image_or_namespace_is_removed() {
    let mut story = Story::new(8, 1, 1);
    story.cluster.world.call(0, Request::SetNamespace(Namespace::new("cloud"))).unwrap().unwrap();
    let content = Content::Sealed(Named::Shared { name: "key".into(), external: true });
    story.update(|spec| {
        spec.provider.namespace = "cloud".into();
        spec.provider.service.image = "provider:1".into();
        let file = FileMount { path: "/key".into(), content, uid: 0, gid: 0, mode: 0o444 };
        spec.provider.service.container.mounts.files.push(file);
    });
    let view = story.cluster.view(0);
    assert_eq!(view.in_namespace("cloud").image_dependents("provider:1").names(), "pool cloud");
    assert_eq!(view.in_namespace("cloud").secret_dependents("key").names(), "pool cloud");
    assert_eq!(view.secret_dependents("key").names(), "");
    let refusal = story.cluster.world.call(0, Request::RemoveNamespace { name: "cloud".into() }).unwrap().unwrap_err();
    assert!(refusal.to_string().contains("remove these first: pool cloud"), "{refusal}");
}

#[test]
fn a_task_with_a_block_volume_grows_a_pool() {
    let mut story = Story::new(7, 3, 3);
    story.update(|spec| spec.shape.resources.set(DISK_BYTES, 100 << 30));
    let mut db = service(1, 1_000);
    rialto_sim::mirrors::mount(&mut db, "data", 1);
    story.start("db", db);
    assert_eq!(story.pools.cloud.created, 1);
}

#[test]
fn a_strict_singleton_keeps_its_machine() {
    let mut story = Story::new(8, 1, 3);
    story.start("one", ServiceSpec { singleton: Singleton::Strict, ..service(1, 1_000) });
    story.start("web", service(2, 3_000));
    let host = story.cluster.by_machine("one").iter().position(|count| *count == 1).unwrap();
    story.start("web", service(1, 2_000));
    story.wait(60_000, |story| story.machines().len() == 1);
    assert_eq!(story.machines(), [host]);
    let row = story.cluster.view(0).pool_row(POOL).unwrap().machines.remove(0);
    assert_eq!(row.kept_because.as_deref(), Some("its task one.main.1 must not run twice"));
}

#[test]
fn a_drain_that_waits_for_a_job_is_undone_and_not_repeated() {
    let mut story = Story::new(9, 1, 3);
    story.cluster.world.call(0, Request::Drain { on: true }).unwrap().unwrap();
    story.start("job", ServiceSpec { restart: Restart::No, on_lost: OnLost::Retry(0), ..service(1, 50) });
    story.cluster.world.call(0, Request::Drain { on: false }).unwrap().unwrap();
    let member = |story: &Story| story.cluster.view(0).pool_row(POOL).unwrap().machines.remove(0);
    story.wait(30_000, |story| member(story).state == "draining");
    story.wait(700_000, |story| story.problems().contains("was undone, because it still has tasks"));
    story.run(700_000);
    assert_eq!((member(&story).state.as_str(), story.cluster.running("job")), ("alive", 1));
    assert_eq!(member(&story).kept_because.as_deref(), Some("its task job.main.1 is a long job"));
}

#[test]
fn a_dead_or_reclaimed_machine_is_replaced() {
    let mut story = Story::new(10, 3, 2);
    story.start("web", service(2, 4_000));
    let machines = story.machines();
    story.cluster.world.crash(machines[0], true);
    story.pools.cloud.reclaim(&mut story.cluster.world, machines[1]);
    story.wait(120_000, |story| story.cluster.running("web") == 2);
    assert_eq!((story.pools.cloud.created, story.cluster.view(0).pool_row(POOL).unwrap().machines.len()), (4, 2));
}

#[test]
fn a_failing_provider_is_called_ever_less_often() {
    let mut story = Story::new(11, 1, 20);
    story.pools.cloud.duds = 1.0;
    story.cluster.deploy("web", vec![("main", service(2, 4_000))]);
    story.run(600_000);
    assert!((4..=10).contains(&story.pools.cloud.created), "{}", story.pools.cloud.created);
    assert!(story.problems().contains("did not join in time"), "{}", story.problems());
    assert!(story.cluster.view(0).status().warnings.iter().any(|text| text.starts_with("pool cloud: ")));
    story.pools.cloud.duds = 0.0;
    story.update(|_| {});
    story.wait(60_000, |story| story.cluster.running("web") == 2 && story.problems().is_empty());
}

#[test]
fn a_refused_creation_does_not_count_against_the_maximum() {
    let mut story = Story::new(19, 1, 1);
    // A creation whose result is unknown would keep its slot for three times as long as this.
    story.update(|spec| spec.provider.timeout_ms = 120_000);
    story.pools.cloud.refusals = 2;
    story.cluster.deploy("web", vec![("main", service(1, 4_000))]);
    story.wait(60_000, |story| story.problems().contains("the rate limit is exceeded"));

    story.wait(90_000, |story| story.cluster.running("web") == 1 && story.problems().is_empty());
    assert_eq!((story.pools.cloud.refusals, story.pools.cloud.created), (0, 1));
}

#[test]
fn machines_that_are_smaller_than_their_shape_stop_the_growth() {
    let mut story = Story::new(12, 1, 20);
    story.pools.cloud.capacity = Some(Resources::of(3_800, 8 << 30));
    story.update(|spec| spec.idle_ms = 600_000);
    story.cluster.deploy("web", vec![("main", service(1, 4_000))]);
    story.run(90_000);
    assert_eq!(story.pools.cloud.created, 1);
    assert!(story.problems().contains("web.main fits the pool's shape but cannot run"), "{}", story.problems());
}

#[test]
fn growth_needs_the_quorum() {
    let mut story = Story::new(13, 3, 3);
    story.run(5_000);
    (1..3).for_each(|machine| story.cluster.world.crash(machine, true));
    story.cluster.deploy("web", vec![("main", service(1, 4_000))]);
    story.run(90_000);
    assert_eq!(story.pools.cloud.created, 0);
    assert!(story.problems().contains("without the lock group"), "{}", story.problems());
    story.cluster.world.start(1);
    story.wait(90_000, |story| story.cluster.running("web") == 1);
}

#[test]
fn a_controller_that_is_paused_before_its_call_creates_nothing_later() {
    let mut story = Story::new(14, 3, 1);
    story.run(5_000);
    let (controller, before) = (story.pools.controllers()[0], story.pools.registers.clone());
    story.cluster.at = (controller + 1) % 3;
    story.cluster.deploy("web", vec![("main", service(1, 4_000))]);
    while story.pools.registers == before {
        story.run(250);
    }
    story.cluster.world.pause(controller, 60_000);
    story.wait(59_000, |story| story.cluster.running("web") == 1);
    story.run(60_000);
    assert_eq!(story.pools.cloud.created, 1);
}

#[test]
fn a_pool_finds_its_machines_after_the_loss_of_the_register_and_ignores_a_label() {
    let mut story = Story::new(15, 2, 2);
    story.start("web", service(2, 4_000));
    let label = [("pool".to_string(), Some(POOL.to_string()))].into();
    story.cluster.world.call(1, Request::LabelMachine(label)).unwrap().unwrap();
    story.pools.registers.clear();
    story.cluster.scale("web", 3);
    for machine in 0..2 {
        story.cluster.world.crash(machine, false);
        story.cluster.world.start(machine);
    }
    story.run(60_000);
    assert_eq!((story.pools.cloud.created, story.cluster.running("web")), (2, 2));
    story.cluster.scale("web", 0);
    story.wait(90_000, |story| story.machines().is_empty());
    assert_eq!(story.cluster.view(0).members_seen(), 2);
}

#[test]
fn a_restored_pool_is_paused_and_leaves_the_old_machines_alone() {
    let mut story = Story::new(16, 1, 2);
    story.start("web", service(1, 4_000));
    let (backup, registers) = (story.cluster.view(0).backup(), story.pools.registers.clone());
    let mut world = story.cluster.world.restore(&backup, 17, 1, 30_000);
    let mut pools = Pools::new(&mut world, 17);
    pools.registers = registers;
    let mut story = Story { cluster: TestCluster::of(world), pools, spec: story.spec };
    story.run(30_000);
    assert_eq!((story.pools.calls, story.cluster.view(0).pool_row(POOL).unwrap().state.as_str()), (0, "paused"));
    story.update(|spec| spec.min = 2);
    story.wait(20_000, |story| story.machines().len() == 2);
}

#[test]
fn invalid_definitions_and_older_peers_are_refused() {
    let mut story = Story::new(18, 1, 1);
    let refusal = |story: &mut Story, spec: &PoolSpec, must_be_new| {
        let change = PoolChange::Set { user: "ada".into(), spec: Box::new(spec.clone()), must_be_new };
        story.pools.request(&mut story.cluster.world, 0, POOL, change).unwrap_err().to_string()
    };
    let (valid, mut spec) = (story.spec.clone(), story.spec.clone());
    assert!(refusal(&mut story, &valid, true).contains("pool cloud exists"));
    spec.provider.namespace = "absent".into();
    assert!(refusal(&mut story, &spec, false).contains("namespace absent"));
    spec.min = 2;
    assert!(refusal(&mut story, &spec, false).contains("exceeds the maximum"));

    story.cluster.world = World::new(18, 2);
    story.cluster.world.earlier.insert(1);
    story.cluster.world.gather();
    story.pools = Pools::new(&mut story.cluster.world, 18);
    assert!(refusal(&mut story, &valid, true).starts_with("a machine pool needs"));
}

#[test]
fn a_pool_keeps_its_invariants_under_random_faults() {
    for seed in 1..=6 {
        assert_eq!(run(seed, None, false), [], "seed {seed}");
    }
}

#[test]
fn the_invariants_catch_their_bugs() {
    for (bug, invariant) in [
        (PoolBug::TrustFailures, POOL_MAX),
        (PoolBug::ForgetMachines, POOL_LEAKS),
        (PoolBug::DeleteStrangers, POOL_OWN),
        (PoolBug::IgnoreVolumes, POOL_VOLUMES),
    ] {
        let is_caught = |seed| run(seed, Some(bug), false).first().is_some_and(|one| one.promise == invariant);
        assert!((1..=40).any(is_caught), "{bug:?}");
    }
}
