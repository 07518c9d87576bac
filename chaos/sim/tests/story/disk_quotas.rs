//! Disk quotas: the sizes of volumes, and tasks that write beyond their namespace's limit.

use rialto_protocol::api::TaskRow;
use rialto_protocol::model::drill::DrillMark;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Resources, Restart, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_sim::disk_use::{WRITES, Written};
use rialto_sim::test_cluster::{TestCluster, service};

use super::dormancy::events_per_minute;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

fn cluster(seed: u64, machines: usize) -> TestCluster {
    let mut capacity = Resources::of(4_000, 8 * GIB);
    capacity.set(DISK_BYTES, 100 * GIB);
    TestCluster::with_capacity(seed, machines, &capacity)
}

fn limit(bytes: u64) -> Quota {
    let mut quota = Quota::default();
    quota.limit.set(DISK_BYTES, bytes);
    quota
}

fn mounting(mut spec: ServiceSpec, name: Named) -> ServiceSpec {
    let mount = VolumeMount { path: "/v".into(), name: Some(name), read_only: false, no_copy: false };
    spec.container.mounts.volumes.push(mount);
    spec
}

fn sized(replicas: u32, volume: &str, bytes: u64) -> ServiceSpec {
    let mut spec = mounting(service(replicas, 100), Named::Own(volume.into()));
    spec.container.mounts.sizes.insert("/v".into(), bytes);
    spec
}

/// A service whose task writes `mib` twice a second.
fn writing(mib: i64) -> ServiceSpec {
    let mut spec = service(1, 100);
    spec.environment.insert(WRITES.into(), (mib << 20).to_string());
    spec
}

fn writing_to_volume(mib: i64) -> ServiceSpec {
    mounting(writing(mib), Named::Shared { name: "data".into(), external: false })
}

fn rows(cluster: &TestCluster, app: &str, state: &str) -> Vec<TaskRow> {
    let all = cluster.view(0).in_namespace("team").tasks(&TaskFilter::default());
    all.into_iter().filter(|row| row.app == app && row.state == state).collect()
}

fn waits(cluster: &TestCluster, app: &str, text: &str) -> bool {
    let pending = rows(cluster, app, "pending");
    !pending.is_empty() && pending.iter().all(|row| row.reason.as_ref().is_some_and(|reason| reason.contains(text)))
}

fn warnings(cluster: &TestCluster, namespace: &str) -> String {
    cluster.view(0).in_namespace(namespace).namespace_status().status.warnings.join("\n")
}

fn write(cluster: &mut TestCluster, written: &mut Written, ms: u64) -> u64 {
    let most = cluster.world.run_with_writes(written, ms);
    cluster.run(0);
    most
}

#[test]
fn replicas_get_volumes_only_up_to_the_limit() {
    for seed in 1..=4 {
        let mut cluster = cluster(seed, 5);
        cluster.set_quota("team", limit(3 * GIB));
        cluster.deploy_in("team", "db", vec![("db", sized(5, "data-{{.Task.Slot}}", GIB))]);
        cluster.run(30_000);
        let volumes = cluster.view(0).in_namespace("team").volumes().len();
        assert_eq!((cluster.running("db"), volumes), (3, 3), "seed {seed}");
        assert_eq!(cluster.view(1).share_of("team").unwrap().allocated.get(DISK_BYTES), 3 * GIB);
        assert!(waits(&cluster, "db", "has a disk limit of 3 GiB, with 3 GiB allocated"), "seed {seed}");
        cluster.set_quota("team", limit(5 * GIB));
        cluster.wait("all replicas", 30_000, |cluster| cluster.running("db") == 5);
    }
}

#[test]
fn tasks_that_exceed_the_limit_rest_until_it_rises() {
    let mut cluster = cluster(1, 3);
    cluster.set_quota("team", limit(GIB));
    let idle = events_per_minute(&mut cluster);

    for nth in 0..20 {
        cluster.deploy_in("team", &format!("db{nth}"), vec![("db", sized(1, "data", 2 * GIB))]);
        cluster.run(20);
    }
    let held = events_per_minute(&mut cluster);
    assert!(waits(&cluster, "db0", "has a disk limit of 1 GiB"));
    assert!(held < idle + 20 * 5, "{held} events, and {idle} without waiting tasks");

    cluster.set_quota("team", limit(100 * GIB));
    cluster.wait("all tasks", 10_000, |cluster| cluster.running_in("team") == 20);
}

#[test]
fn sizes_above_the_limit_stop_no_task() {
    let mut cluster = cluster(1, 2);
    cluster.set_quota("team", limit(10 * GIB));
    cluster.deploy_in("team", "db", vec![("db", sized(1, "data", 8 * GIB))]);
    cluster.wait("the task", 30_000, |cluster| cluster.running("db") == 1);
    cluster.deploy_in("team", "db", vec![("db", sized(1, "data", 20 * GIB))]);
    cluster.run(20_000);
    cluster.set_quota("team", limit(GIB));
    cluster.run(20_000);
    assert_eq!((cluster.running("db"), cluster.world.counts.containers), (1, 1));
}

#[test]
fn a_volume_does_not_borrow_guaranteed_space() {
    let mut cluster = cluster(2, 1);
    let mut guarantee = Quota::default();
    guarantee.guaranteed.set(DISK_BYTES, 20 * GIB);
    cluster.set_quota("owner", guarantee);
    cluster.set_quota("team", Quota::default());
    cluster.deploy_in("team", "first", vec![("db", sized(1, "data", 70 * GIB))]);
    cluster.wait("the first volume", 30_000, |cluster| cluster.running("first") == 1);
    cluster.deploy_in("team", "second", vec![("db", sized(1, "data", 20 * GIB))]);
    cluster.run(10_000);
    assert!(waits(&cluster, "second", "can get 10 GiB without borrowing"), "{:?}", rows(&cluster, "second", "pending"));
    cluster.deploy_in("owner", "third", vec![("db", sized(1, "data", 20 * GIB))]);
    cluster.wait("the guarantee", 30_000, |cluster| cluster.running("third") == 1);
}

#[test]
fn a_task_that_fills_a_volume_is_held_until_another_has_cleaned_up() {
    for seed in 1..=4 {
        let (mut cluster, mut written) = (cluster(seed, 3), Written::default());
        cluster.set_quota("team", limit(100 * MIB));
        cluster.deploy_in("team", "hog", vec![("web", writing_to_volume(10))]);
        cluster.deploy_in("team", "quiet", vec![("web", service(3, 100))]);
        assert_eq!(write(&mut cluster, &mut written, 40_000), 110 * MIB, "seed {seed}");
        let [killed] = &rows(&cluster, "hog", "exited")[..] else { panic!("seed {seed}: {:?}", cluster.all()) };
        assert_eq!(killed.exit_code, Some(137));
        assert_eq!(killed.reason.as_deref(), Some("its namespace exceeded its disk limit"));
        assert!(waits(&cluster, "hog", "uses 110 MiB of disk, above its disk limit of 100 MiB"), "seed {seed}");
        let told = warnings(&cluster, "team");
        assert!(told.contains("uses 110 MiB of disk") && told.contains("stopped hog.web.1"), "{told}");
        assert!(!warnings(&cluster, "default").contains("team"));
        assert_eq!((cluster.running("quiet"), cluster.world.counts.containers), (3, 4), "seed {seed}");

        cluster.deploy_in("team", "clean", vec![("web", writing_to_volume(-20))]);
        write(&mut cluster, &mut written, 20_000);
        assert_eq!((cluster.running("clean"), cluster.running("hog")), (1, 1), "seed {seed}");
    }
}

#[test]
fn a_job_with_outputs_waits_while_its_namespace_exceeds_the_limit() {
    let (mut cluster, mut written) = (cluster(1, 3), Written::default());
    cluster.set_quota("team", limit(100 * MIB));
    cluster.deploy_in("team", "hog", vec![("web", writing_to_volume(10))]);
    write(&mut cluster, &mut written, 40_000);

    let mut job = ServiceSpec { restart: Restart::No, ..service(1, 100) };
    let mut options = job.container.options().clone();
    options.output_dir = Some("/out".into());
    job.container.set_options(options);
    cluster.deploy_in("team", "sweep", vec![("work", job)]);
    write(&mut cluster, &mut written, 10_000);
    assert!(waits(&cluster, "sweep", "above its disk limit"), "{:?}", cluster.all());

    cluster.set_quota("team", limit(GIB));
    cluster.wait("the job", 30_000, |cluster| cluster.running("sweep") == 1);
}

#[test]
fn a_job_that_fills_its_layer_fails_and_a_slow_writer_continues() {
    let (mut cluster, mut written) = (cluster(3, 1), Written::default());
    cluster.set_quota("team", limit(200 * MIB));
    cluster.deploy_in("team", "job", vec![("work", ServiceSpec { restart: Restart::No, ..writing(30) })]);
    cluster.deploy_in("team", "slow", vec![("web", writing(2))]);
    assert!(write(&mut cluster, &mut written, 20_000) <= 232 * MIB);
    let ended = rows(&cluster, "job", "exited");
    assert!(matches!(&ended[..], [row] if row.done && row.exit_code == Some(137)), "{ended:?}");
    assert_eq!((cluster.running("slow"), cluster.world.counts.containers), (1, 2));
}

#[test]
fn a_drill_gives_way_at_the_limit_wherever_it_runs() {
    for machines in [1, 3] {
        let mut cluster = cluster(6, machines);
        let mut written = Written::default();
        cluster.set_quota("team", limit(400 * MIB));
        let live = mounting(writing(10), Named::Own("data".into()));
        let mut copy = ServiceSpec { restart: Restart::No, ..live.clone() };
        let mut options = copy.container.options().clone();
        options.drill = Some(DrillMark::new("shop", cluster.world.machines[0].id));
        copy.container.set_options(options);
        cluster.deploy_in("team", "shop", vec![("db", live)]);
        cluster.deploy_in("team", "drill-1", vec![("db", copy)]);

        // Only both together exceed the limit within this time.
        assert!(write(&mut cluster, &mut written, 16_000) > 400 * MIB);
        assert_eq!((cluster.running("shop"), cluster.running("drill-1"), cluster.world.counts.containers), (1, 0, 2));
        let view = cluster.view(0).in_namespace("team");
        assert!(view.drill_disk_excess().is_some() && view.disk_room() > Some(0));

        write(&mut cluster, &mut written, 16_000);
        assert_eq!(cluster.running("shop"), 0, "the limit still holds for the live app");
    }
}

#[test]
fn the_use_of_all_machines_counts_together() {
    let (mut cluster, mut written) = (cluster(4, 3), Written::default());
    cluster.set_quota("team", limit(300 * MIB));
    let spec = mounting(ServiceSpec { replicas: 3, ..writing(5) }, Named::Own("data-{{.Task.Slot}}".into()));
    cluster.deploy_in("team", "hogs", vec![("web", spec)]);
    let most = write(&mut cluster, &mut written, 40_000);
    assert!((300 * MIB..=345 * MIB).contains(&most) && cluster.running("hogs") == 0, "{} MiB", most / MIB);
    cluster.set_quota("team", Quota::default());
    write(&mut cluster, &mut written, 10_000);
    assert_eq!(cluster.running("hogs"), 3);
    assert!((0..3).all(|at| cluster.view(at).disk_watches().is_none()), "every report is withdrawn");
}

#[test]
fn new_revisions_cannot_keep_adding_data() {
    let (mut cluster, mut written) = (cluster(5, 1), Written::default());
    cluster.set_quota("team", limit(5 * MIB));
    for revision in 0..12 {
        let mut spec = writing_to_volume(10);
        spec.environment.insert("REVISION".into(), revision.to_string());
        cluster.deploy_in("team", "hog", vec![("web", spec)]);
        write(&mut cluster, &mut written, 8_000);
    }
    assert_eq!((written.bytes(), cluster.world.counts.containers), (80 * MIB, 8));
}

/// A peer that has never measured has the store of a version without disk limits.
#[test]
fn an_upgrade_stops_no_running_task_but_a_lower_limit_does() {
    let (mut cluster, mut written) = (cluster(6, 1), Written::default());
    cluster.set_quota("team", limit(50 * MIB));
    cluster.deploy_in("team", "old", vec![("web", writing_to_volume(10))]);
    cluster.wait("the task", 30_000, |cluster| cluster.running("old") == 1);
    for _ in 0..2 {
        cluster.world.crash(0, false);
        cluster.world.start(0);
        write(&mut cluster, &mut written, 10_000);
        assert_eq!((cluster.running("old"), cluster.world.counts.containers), (1, 1));
        assert!(warnings(&cluster, "team").contains("above its disk limit"));
    }
    // A task that starts after the upgrade has no exemption, even after another restart.
    cluster.deploy_in("team", "new", vec![("web", ServiceSpec { restart: Restart::No, ..writing(10) })]);
    cluster.wait("the new task", 30_000, |cluster| cluster.running("new") == 1);
    cluster.world.crash(0, false);
    cluster.world.start(0);
    write(&mut cluster, &mut written, 10_000);
    assert_eq!((cluster.running("old"), cluster.running("new")), (1, 0));
    cluster.set_quota("team", limit(40 * MIB));
    write(&mut cluster, &mut written, 5_000);
    assert_eq!(cluster.running("old"), 0);
}
