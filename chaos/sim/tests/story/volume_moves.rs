//! Volume moves and volume sizes.

use rialto_protocol::api::{MoveState, VolumeMoveRow};
use rialto_protocol::base::ids::MoveId;
use rialto_protocol::event::Request;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Mode, PortSpec, Resources, Restart, ServiceSpec};
use rialto_sim::InjectedBug;
use rialto_sim::invariants::MOVED_DATA;
use rialto_sim::preparation::SLOW_IMAGE;
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::volume_moves::run;

use super::disruption_budgets::{check_seeds, check_seeds_of_environment};

const GIB: u64 = 1 << 30;

#[test]
fn moves_lose_nothing_under_random_faults() {
    check_seeds(run, 1..=12, false);
    let is_caught =
        |seed| run(seed, InjectedBug::named("copy-before-exit"), false).iter().any(|one| one.promise == MOVED_DATA);
    assert!((1..=12).any(is_caught));
}

#[test]
#[ignore = "slow"]
fn moves_lose_nothing_in_many_seeds() {
    check_seeds_of_environment(run);
}

fn with_volumes(replicas: u32, names: &[&str]) -> ServiceSpec {
    let mut spec = service(replicas, 100);
    for (at, name) in names.iter().enumerate() {
        let (path, name) = (format!("/{at}"), Some(Named::Own(name.to_string())));
        spec.container.mounts.volumes.push(VolumeMount { path, name, read_only: false, no_copy: false });
    }
    spec
}

fn holder(cluster: &TestCluster, name: &str) -> usize {
    cluster.world.machine_of(&cluster.view(cluster.at).volume(name, None).unwrap().owner).unwrap()
}

/// Starts a move, and returns its ID or the refusal.
fn start(cluster: &mut TestCluster, name: &str, to: Option<usize>) -> Result<MoveId, String> {
    let (volume, source) = (cluster.view(cluster.at).volume(name, None).unwrap().volume.id, holder(cluster, name));
    let (id, to) = (MoveId(u128::from(cluster.world.now_us).to_be_bytes()), to.map(|to| cluster.world.machines[to].id));
    cluster.run(1);
    cluster
        .world
        .call(source, Request::VolumeMove { id, volume, to })
        .unwrap()
        .map(|_| id)
        .map_err(|why| why.to_string())
}

fn reach(cluster: &mut TestCluster, id: MoveId, state: MoveState) -> VolumeMoveRow {
    let row = |cluster: &TestCluster| cluster.view(cluster.at).volume_move(&id).map(|(row, _)| row);
    cluster.wait(state.word(), 90_000, |cluster| row(cluster).is_some_and(|row| row.state == state));
    row(cluster).unwrap()
}

fn deployed(seed: u64, services: Vec<(&str, ServiceSpec)>) -> TestCluster {
    let mut capacity = Resources::of(4_000, 8 * GIB);
    capacity.set(DISK_BYTES, 10 * GIB);
    let mut cluster = TestCluster::with_capacity(seed, 3, &capacity);
    let tasks: u32 = services.iter().map(|(_, one)| if one.mode == Mode::Global { 3 } else { one.replicas }).sum();
    cluster.deploy("shop", services);
    cluster.wait("the tasks run", 60_000, |cluster| cluster.running("shop") == tasks as usize);
    cluster.run(1_000);
    cluster
}

#[test]
fn tied_volumes_move_together_and_the_image_arrives_before_the_stop() {
    let db = ServiceSpec { image: SLOW_IMAGE.into(), ..with_volumes(1, &["data", "shared"]) };
    let mut cluster = deployed(1, vec![("db", db), ("reader", with_volumes(2, &["shared"]))]);
    let target = (holder(&cluster, "shop/data") + 1) % 3;
    let id = start(&mut cluster, "shop/data", Some(target)).unwrap();
    assert!(start(&mut cluster, "shop/shared", None).unwrap_err().contains("already moving to"));
    assert!(reach(&mut cluster, id, MoveState::Waiting).reason.unwrap().contains("to prepare the tasks"));
    assert_eq!(reach(&mut cluster, id, MoveState::Stopping).volumes, ["shop/data", "shop/shared"]);
    let down_ms = cluster.wait("the tasks have moved", 60_000, |cluster| cluster.containers(target, "shop").len() == 3);
    assert!(down_ms < 5_000, "{down_ms} ms");
    reach(&mut cluster, id, MoveState::Done);
    cluster.run(2_000);
    let machines: Vec<String> = cluster.view(0).volumes().into_iter().map(|row| row.machine).collect();
    assert_eq!(machines, [format!("m{target}"), format!("m{target}")]);
}

#[test]
fn an_impossible_move_is_refused_and_stops_nothing() {
    let mut apart = with_volumes(3, &["apart-{{.Task.Slot}}"]);
    apart.placement.max_per_machine = 1;
    let mut pair = with_volumes(2, &["pair"]);
    pair.rollout.max_unavailable = Some(1);
    let agent = ServiceSpec { mode: Mode::Global, ..with_volumes(1, &["agent-{{.Task.Slot}}"]) };
    let large =
        ServiceSpec { reservations: Resources::of(2_500, 1 << 20), ..with_volumes(3, &["large-{{.Task.Slot}}"]) };
    let mut cluster = deployed(2, vec![("apart", apart), ("pair", pair), ("agent", agent), ("large", large)]);
    let (containers, source) = (cluster.world.counts.containers, holder(&cluster, "shop/apart-1"));
    for (name, to, reason) in [
        ("shop/apart-1", Some(source), "is already on"),
        ("shop/apart-1", Some((source + 1) % 3), "it cannot run shop.apart"),
        ("shop/apart-1", None, "no machine can take"),
        ("shop/pair", None, "max_unavailable is 1"),
        ("shop/agent-m1", None, "belongs to its machine"),
    ] {
        let refusal = start(&mut cluster, name, to).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
    let id = start(&mut cluster, "shop/large-1", None).unwrap();
    assert!(reach(&mut cluster, id, MoveState::Failed).reason.unwrap().contains("it cannot run shop.large.1: full"));
    assert_eq!(cluster.world.counts.containers, containers);
}

#[test]
fn a_move_waits_for_a_batch_task_and_can_be_cancelled() {
    let mut cluster = deployed(3, vec![("job", ServiceSpec { restart: Restart::No, ..with_volumes(1, &["data"]) })]);
    let (source, id) = (holder(&cluster, "shop/data"), start(&mut cluster, "shop/data", None).unwrap());
    reach(&mut cluster, id, MoveState::Waiting);
    cluster.run(30_000);
    assert_eq!(reach(&mut cluster, id, MoveState::Waiting).reason.unwrap(), "waiting for shop.job.1 to finish");
    cluster.world.call(source, Request::CancelMove(id)).unwrap().unwrap();
    reach(&mut cluster, id, MoveState::Failed);
    assert_eq!((cluster.containers(source, "shop").len(), cluster.world.counts.containers), (1, 1));
}

#[test]
fn a_move_waits_for_a_server_that_may_end_unless_it_has_ended() {
    for has_ended in [false, true] {
        let ports = vec![PortSpec { container: 80, protocol: "tcp".into(), ..PortSpec::default() }];
        let mut db = ServiceSpec { restart: Restart::OnFailure, ports, ..with_volumes(1, &["data"]) };
        if has_ended {
            db.command = vec!["sleep".into(), "10000".into()];
        }
        let mut cluster = deployed(5, vec![("db", db)]);
        cluster.run(20_000);
        assert_eq!(cluster.running("shop"), usize::from(!has_ended));

        // A start takes only milliseconds.
        let id = start(&mut cluster, "shop/data", None).unwrap();
        let mut has_waited = false;
        for _ in 0..30_000 {
            cluster.run(1);
            match cluster.view(cluster.at).volume_move(&id).map(|(row, _)| row.state) {
                Some(MoveState::Starting) => has_waited = true,
                Some(MoveState::Done) => break,
                _ => {}
            }
        }

        assert_eq!(reach(&mut cluster, id, MoveState::Done).reason, None);
        assert_eq!((has_waited, cluster.running("shop")), (!has_ended, usize::from(!has_ended)));
    }
}

#[test]
fn a_volume_returns_to_its_source_when_a_dead_target_is_removed() {
    // The hand-over and the adoption are milliseconds apart, so only some seeds kill the target between them.
    let has_returned = |seed| {
        let mut cluster = deployed(seed, vec![("db", with_volumes(1, &["data"]))]);
        cluster.at = holder(&cluster, "shop/data");
        let (source, target) = (cluster.at, (cluster.at + 1) % 3);
        let id = start(&mut cluster, "shop/data", Some(target)).unwrap();
        let is_handed_over = |cluster: &TestCluster| {
            let (view, from) = (cluster.view(target), cluster.world.machines[source].id);
            let volume = view.volume("shop/data", None).unwrap().volume.id;
            view.transit_reason("shop/data").is_some() && view.expected_copy(&from, &id, &volume).is_none()
        };
        let until_ms = cluster.world.now_ms() + 20_000;
        while !is_handed_over(&cluster) && cluster.world.now_ms() < until_ms {
            cluster.run(1);
        }
        if !is_handed_over(&cluster) {
            return false;
        }
        cluster.world.crash(target, true);
        assert!(reach(&mut cluster, id, MoveState::Stalled).reason.unwrap().contains("rialto machine rm"));
        cluster.run(120_000);
        assert_eq!(cluster.running("shop"), 0, "the target may be running the task");
        cluster.ask(Request::Depart { peer: cluster.world.machines[target].id, force: false, last: None });
        cluster.wait("the task is back", 30_000, |cluster| cluster.containers(source, "shop").len() == 1);
        true
    };
    assert!((1..=3).any(has_returned));
}

#[test]
fn a_size_stays_reserved_until_the_volume_moves_or_is_removed() {
    let sized = |replicas, name: &str, size: u64| {
        let mut spec = with_volumes(replicas, &[name]);
        spec.container.mounts.sizes.insert("/0".into(), size * GIB);
        spec
    };
    let free = |cluster: &TestCluster| {
        let mut free: Vec<u64> = cluster.view(0).machines().iter().map(|row| row.disk_bytes_free / GIB).collect();
        free.sort_unstable();
        free
    };
    let mut cluster = deployed(4, vec![("db", sized(2, "data-{{.Task.Slot}}", 6))]);
    assert_eq!(free(&cluster), [4, 4, 10]);
    let second = holder(&cluster, "shop/data-2");
    assert!(start(&mut cluster, "shop/data-1", Some(second)).unwrap_err().contains("reserves 6"));
    let id = start(&mut cluster, "shop/data-1", None).unwrap();
    reach(&mut cluster, id, MoveState::Done);
    cluster.scale("shop", 0);
    cluster.run(5_000);
    assert_eq!((cluster.running("shop"), free(&cluster)), (0, vec![4, 4, 10]));

    cluster.deploy("other", vec![("db", sized(2, "data-{{.Task.Slot}}", 7))]);
    cluster.run(20_000);
    assert_eq!((cluster.running("other"), free(&cluster)), (1, vec![3, 4, 4]));
    let id = cluster.view(0).volume("shop/data-2", None).unwrap().volume.id;
    cluster.world.call(second, Request::VolumeRemove { id, force: true }).unwrap().unwrap();
    cluster.wait("the second replica fits", 30_000, |cluster| cluster.running("other") == 2);
}
