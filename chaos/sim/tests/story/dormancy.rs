//! Tests that pending work causes no auctions while nothing changes, and starts soon after something does.

use std::cell::Cell;

use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES};
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Mode, Resources, ServiceSpec};
use rialto_protocol::wire::Message;
use rialto_sim::test_cluster::{TestCluster, service};

/// Three machines that `filler` fills with twelve tasks.
fn full_cluster() -> TestCluster {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy("filler", vec![("web", service(12, 1_000))]);
    cluster.wait("the machines to be full", 10_000, |cluster| cluster.running("filler") == 12);
    cluster
}

fn deploy_many(cluster: &mut TestCluster, apps: usize, spec: &ServiceSpec) {
    for nth in 0..apps {
        cluster.deploy(&format!("waits{nth}"), vec![("web", spec.clone())]);
        cluster.run(20);
    }
    cluster.run(10_000);
}

fn limit(cpu_millis: u64) -> Quota {
    let mut quota = Quota::default();
    quota.limit.set(CPU_MILLIS, cpu_millis);
    quota
}

fn with_volume(mut spec: ServiceSpec, name: &str) -> ServiceSpec {
    let name = Some(Named::Own(name.into()));
    spec.container.mounts.volumes.push(VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false });
    spec
}

/// Runs the cluster, and counts the solicitations that cross the network.
pub(super) fn solicitations(cluster: &mut TestCluster, ms: u64) -> usize {
    thread_local!(static SENT: Cell<usize> = const { Cell::new(0) });

    // The filter sees every message, and loses none.
    cluster.world.network.loses = Some(|message| {
        SENT.set(SENT.get() + usize::from(matches!(message, Message::Solicit(_))));
        false
    });
    cluster.run(ms);

    cluster.world.network.loses = None;
    SENT.take()
}

/// Lets the cluster settle, and counts the simulator's events in the following minute.
pub(super) fn events_per_minute(cluster: &mut TestCluster) -> u64 {
    cluster.run(30_000);
    let before = cluster.world.counts.happenings;
    cluster.run(60_000);
    cluster.world.counts.happenings - before
}

#[test]
fn a_quiet_full_cluster_holds_no_auctions_and_the_end_of_a_task_wakes_few_apps() {
    let mut cluster = full_cluster();
    cluster.deploy("gang", vec![("work", ServiceSpec { gang: true, ..service(4, 1_000) })]);
    assert!(solicitations(&mut cluster, 1_000) > 0, "new work is auctioned");
    cluster.deploy("huge", vec![("web", service(1, 9_000))]);
    deploy_many(&mut cluster, 40, &service(1, 1_000));
    assert_eq!(solicitations(&mut cluster, 40_000), 0);

    cluster.scale("filler", 11);
    let sent = solicitations(&mut cluster, 5_000);
    assert_eq!(cluster.running("waits0"), 1, "the oldest task that fits");

    // An auction asks the two other machines, and 42 apps were waiting.
    assert!(sent / 2 < 42 / 2, "{sent} solicitations");
}

#[test]
fn a_small_task_behind_more_large_ones_than_get_offers_is_woken() {
    let mut cluster = full_cluster();
    deploy_many(&mut cluster, 70, &service(1, 4_000));
    cluster.deploy("small", vec![("web", service(1, 1_000))]);
    cluster.run(5_000);
    assert_eq!(solicitations(&mut cluster, 10_000), 0);

    cluster.scale("filler", 11);
    cluster.wait("the end of a task", 15_000, |cluster| cluster.all()["filler"] == 11);
    cluster.wait("the small task", 1_000, |cluster| cluster.all().contains_key("small"));
}

#[test]
fn volumes_that_never_fit_do_not_ask_on_behalf_of_a_smaller_one() {
    const GIB: u64 = 1 << 30;
    let sized = |gib: u64| {
        let mut spec = with_volume(service(1, 100), "data");
        spec.container.mounts.sizes.insert("/data".into(), gib * GIB);
        spec
    };

    let mut capacity = Resources::of(4_000, 8 * GIB);
    capacity.set(DISK_BYTES, 10 * GIB);
    let mut cluster = TestCluster::with_capacity(1, 1, &capacity);
    let mut filler = service(1, 100);
    filler.reservations.set(DISK_BYTES, 9 * GIB);
    cluster.deploy("filler", vec![("web", filler)]);
    cluster.wait("the disk to be reserved", 10_000, |cluster| cluster.running("filler") == 1);

    // No offer reaches the services behind these.
    deploy_many(&mut cluster, 70, &service(1, 9_000));
    for nth in 0..4 {
        cluster.deploy(&format!("huge{nth}"), vec![("web", sized(50))]);
        cluster.run(20);
    }
    cluster.deploy("small", vec![("web", sized(5))]);
    cluster.run(15_000);
    assert_eq!(cluster.running("small"), 0);

    cluster.scale("filler", 0);
    cluster.wait("the smaller volume", 15_000, |cluster| cluster.running("small") == 1);
}

#[test]
fn a_global_service_is_dormant_until_one_of_its_machines_has_room() {
    let mut cluster = full_cluster();
    deploy_many(&mut cluster, 1, &ServiceSpec { mode: Mode::Global, ..service(1, 1_000) });
    assert_eq!(solicitations(&mut cluster, 70_000), 0);

    // Each machine loses one task in turn.
    for freed in 1..=3 {
        cluster.scale("filler", 12 - freed as u32);
        cluster.wait("the end of a task", 15_000, |cluster| cluster.all()["filler"] == 12 - freed);
        cluster.wait("a global task", 1_000, |cluster| cluster.all().get("waits0") == Some(&freed));

        cluster.run(10_000);
        assert_eq!(solicitations(&mut cluster, 40_000), 0);
    }
}

#[test]
fn replicas_are_dormant_while_only_machines_without_their_volumes_have_room() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy("db", vec![("web", with_volume(service(2, 2_000), "data-{{.Task.Slot}}"))]);
    cluster.wait("both replicas", 15_000, |cluster| cluster.running("db") == 2);
    let homes = cluster.by_machine("db");
    let other = homes.iter().position(|count| *count == 0).unwrap();
    cluster.scale("db", 0);
    cluster.wait("the end of the replicas", 15_000, |cluster| !cluster.all().contains_key("db"));
    cluster.run(5_000);

    // One of the two machines is not the steward, so a retry would cross the network.
    let constraints = vec![format!("node.hostname != m{other}").parse().unwrap()];
    cluster.deploy("filler", vec![("web", ServiceSpec { constraints, ..service(2, 3_000) })]);
    cluster.wait("both machines to be full", 10_000, |cluster| cluster.running("filler") == 2);
    cluster.scale("db", 2);
    cluster.run(10_000);
    assert_eq!((solicitations(&mut cluster, 40_000), cluster.running("db")), (0, 0));

    cluster.scale("filler", 0);
    cluster.wait("the replicas", 15_000, |cluster| cluster.running("db") == 2);
    assert_eq!(cluster.by_machine("db"), homes);
}

#[test]
fn rollouts_that_lack_room_rest_until_a_task_ends() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy("filler", vec![("web", service(3, 3_000))]);
    cluster.wait("a large task on each machine", 10_000, |cluster| cluster.running("filler") == 3);
    deploy_many(&mut cluster, 20, &service(1, 10));

    let idle = events_per_minute(&mut cluster);
    deploy_many(&mut cluster, 20, &service(1, 3_500));
    let blocked = events_per_minute(&mut cluster);
    assert!(blocked < idle + 20 * 5, "{blocked} events, and {idle} without rollouts");

    let starts = |cluster: &TestCluster| (0..20).map(|nth| cluster.starts(&format!("waits{nth}"))).sum::<usize>();
    assert_eq!(starts(&cluster), 20, "the old tasks keep running");

    cluster.scale("filler", 2);
    cluster.wait("the end of a task", 15_000, |cluster| cluster.all()["filler"] == 2);
    cluster.wait("a replacement within one back-off", 13_000, |cluster| starts(cluster) == 21);
}

#[test]
fn a_service_gains_rank_without_a_write() {
    let mut cluster = full_cluster();
    deploy_many(&mut cluster, 1, &service(1, 1_000));
    cluster.run(280_000);

    // Its rank rises after five minutes, and then equals that of the newer service.
    let before = cluster.world.counts.commits;
    cluster.run(20_000);
    assert_eq!(cluster.world.counts.commits, before);

    cluster.deploy("newer", vec![("web", ServiceSpec { priority: 1, ..service(1, 1_000) })]);
    cluster.run(10_000);
    cluster.scale("filler", 11);
    cluster.wait("the older service", 15_000, |cluster| cluster.running("waits0") == 1);
}

#[test]
fn a_new_spec_wakes_a_dormant_service() {
    let mut cluster = TestCluster::new(1, 3);
    deploy_many(&mut cluster, 1, &service(1, 9_000));
    assert_eq!(solicitations(&mut cluster, 15_000), 0);

    cluster.deploy("waits0", vec![("web", service(1, 1_000))]);
    cluster.wait("the smaller task", 3_000, |cluster| cluster.running("waits0") == 1);
}

#[test]
fn a_higher_limit_wakes_every_app_that_it_admits() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.set_quota("team", limit(100));
    for nth in 0..30 {
        cluster.deploy_in("team", &format!("app{nth}"), vec![("web", service(1, 100))]);
        cluster.run(20);
    }
    cluster.run(15_000);
    assert_eq!(cluster.running_in("team"), 1);

    cluster.set_quota("team", limit(3_000));
    cluster.wait("all apps", 5_000, |cluster| cluster.running_in("team") == 30);
}

#[test]
fn a_higher_limit_in_a_full_cluster_shows_pools_all_the_work_that_it_admits() {
    let mut cluster = TestCluster::new(1, 1);
    cluster.set_quota("team", limit(4_000));
    cluster.deploy_in("team", "filler", vec![("web", service(4, 1_000))]);
    cluster.wait("the machine to be full", 10_000, |cluster| cluster.running_in("team") == 4);
    for nth in 0..30 {
        cluster.deploy_in("team", &format!("app{nth}"), vec![("web", service(1, 100))]);
        cluster.run(20);
    }
    cluster.run(15_000);
    assert_eq!(cluster.view(0).pending_work().len(), 0);

    cluster.set_quota("team", limit(16_000));
    cluster.wait("all apps to need a machine", 30_000, |cluster| cluster.view(0).pending_work().len() == 30);
}
