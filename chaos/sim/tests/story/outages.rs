//! Small events cause no outage: kept room, the tolerance, and drains of mirrors.

use rialto_protocol::Input;
use rialto_protocol::base::injected_bug::OutageBug;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::sample::{MachineSample, TaskSample};
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::tolerance::Tolerance;
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_sim::invariants::NO_OUTAGE;
use rialto_sim::outages::run;
use rialto_sim::test_cluster::{TestCluster, service};

use super::mirrors::{DATA, cluster, db, holder, mirrored, refusal, runs_on, secondary, synced};

#[test]
fn small_events_cause_no_outage_and_each_injected_bug_does() {
    use OutageBug::{IgnoreTies, LoseRoom, NoPatience, StayCrowded, StopUsersEarly};
    (1..=3).for_each(|seed| assert_eq!(run(seed, None), [], "SEED={seed}"));
    for bug in [LoseRoom, IgnoreTies, StayCrowded, NoPatience, StopUsersEarly] {
        assert!((1..=6).any(|seed| run(seed, Some(bug)).iter().any(|one| one.promise == NO_OUTAGE)), "{bug:?}");
    }
}

#[test]
#[ignore = "slow"]
fn small_events_cause_no_outage_in_many_seeds() {
    super::disruption_budgets::check_seeds_of_environment(|seed, _, _| run(seed, None));
}

/// Makes every running task of the app fail.
fn crash(cluster: &mut TestCluster, app: &str) {
    for machine in 0..cluster.world.machines.len() {
        let live = cluster.world.machines[machine].executor.live.iter();
        let claims: Vec<_> = live.filter(|(_, one)| one.spec.task.app.name == app).map(|(claim, _)| *claim).collect();
        claims.into_iter().for_each(|claim| cluster.world.exit_task(machine, claim, 1));
    }
}

/// One machine on which `db` runs and `later` is pending.
fn full_machine() -> TestCluster {
    let mut cluster = TestCluster::new(1, 1);
    cluster.deploy("db", vec![("main", service(1, 3_000))]);
    cluster.wait("the database runs", 5_000, |cluster| cluster.running("db") == 1);
    cluster.deploy("later", vec![("main", service(1, 2_000))]);
    cluster.run(70_000);
    cluster
}

#[test]
fn a_task_that_keeps_crashing_gives_up_its_room_after_five_minutes() {
    let mut cluster = full_machine();
    let began_ms = cluster.world.now_ms();
    while cluster.running("later") == 0 {
        assert!(cluster.world.now_ms() < began_ms + 400_000);
        crash(&mut cluster, "db");
        cluster.run(1_000);
    }
    assert!(cluster.world.now_ms() >= began_ms + 300_000);
}

#[test]
fn kept_room_goes_to_a_higher_priority_and_ends_with_its_service() {
    for is_scaled_down in [false, true] {
        let mut cluster = full_machine();
        for _ in 0..300 {
            crash(&mut cluster, "db");
            cluster.run(200);
        }
        assert_eq!(cluster.running("later"), 0);
        match is_scaled_down {
            true => cluster.scale("db", 0),
            false => cluster.deploy("later", vec![("main", ServiceSpec { priority: 100, ..service(1, 2_000) })]),
        }
        cluster.wait("the room is free", 5_000, |cluster| cluster.running("later") == 1);
    }
}

#[test]
fn a_task_that_restarts_keeps_its_part_of_the_limit() {
    let mut cluster = TestCluster::new(2, 3);
    let mut quota = Quota::default();
    quota.limit = Resources::of(3_000, 1 << 30);
    cluster.set_quota("team", quota);
    cluster.deploy_in("team", "db", vec![("main", service(1, 2_000))]);
    cluster.wait("the database runs", 5_000, |cluster| cluster.running("db") == 1);
    cluster.deploy_in("team", "later", vec![("main", service(1, 2_000))]);
    for _ in 0..4 {
        cluster.run(8_000);
        crash(&mut cluster, "db");
        cluster.run(5_000);
        assert_eq!((cluster.running("db"), cluster.running("later")), (1, 0));
    }
}

#[test]
fn a_mirror_fails_over_after_the_tolerance_or_its_own_delay() {
    for (tolerance_ms, lost_after_ms, wait_ms) in
        [(10_000, None, 10_000), (30_000, None, 30_000), (30_000, Some(1_000), 3_000), (0, Some(60_000), 62_000)]
    {
        let mut cluster = mirrored(cluster(1, 3), ServiceSpec { lost_after_ms, ..db(&[("data", 2)]) });
        let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
        let mut tolerance = Tolerance::default();
        tolerance.machine_ms = tolerance_ms;
        let change = SettingChange::set("ada".to_string(), CLUSTER, Tolerance::SETTING, &tolerance);
        assert_eq!(refusal(&mut cluster, old, ClientRequest::Setting(change)), None);
        cluster.run(3_000);
        cluster.world.crash(old, true);
        let took_ms = runs_on(&mut cluster, new, wait_ms + 4_000);
        assert!(took_ms >= wait_ms, "{took_ms} ms instead of {wait_ms}");
    }
}

#[test]
fn a_drain_names_the_pause_and_waits_for_room_without_stopping_anything() {
    let large = ServiceSpec { reservations: Resources::of(3_000, 1 << 20), ..db(&[("data", 2)]) };
    let mut cluster = mirrored(cluster(2, 3), large);
    let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
    let constraints = vec![format!("node.hostname == m{new}").parse().unwrap()];
    cluster.deploy("filler", vec![("main", ServiceSpec { constraints, ..service(1, 3_000) })]);
    cluster.run(5_000);
    let report = cluster.view(new).drain_report(&cluster.world.machines[old].id);
    assert_eq!(report.pauses, ["the switchover of volume shop/data pauses shop.db"]);
    assert!(report.obstacles.concat().contains(&format!("waits for room for its tasks on m{new}")), "{report:?}");
    cluster.world.call(old, Request::Drain { on: true }).unwrap().unwrap();
    cluster.run(120_000);
    assert_eq!((cluster.containers(old, "shop").len(), cluster.starts("shop")), (1, 1));
    crash(&mut cluster, "shop");
    cluster.run(3_000);
    assert_eq!(cluster.containers(old, "shop").len(), 1, "a task restarts in place while its mirror waits");
    cluster.scale("filler", 0);
    runs_on(&mut cluster, new, 10_000);
}

#[test]
fn the_next_primary_keeps_room_during_a_switchover() {
    let reservations = Resources::of(3_000, 1 << 20);
    let mut cluster =
        mirrored(cluster(2, 3), ServiceSpec { reservations, drain_ms: Some(8_000), ..db(&[("data", 2)]) });
    let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
    cluster.world.call(old, Request::Drain { on: true }).unwrap().unwrap();
    cluster.run(4_000);
    let constraints = vec![format!("node.hostname == m{new}").parse().unwrap()];
    cluster.deploy("later", vec![("main", ServiceSpec { constraints, ..service(1, 3_000) })]);
    runs_on(&mut cluster, new, 15_000);
}

#[test]
fn a_rebalancing_spreads_the_primaries() {
    let mut cluster = cluster(3, 3);
    cluster.deploy("shop", vec![("db", ServiceSpec { replicas: 6, ..db(&[("data-{{.Task.Slot}}", 3)]) })]);
    (1..=6).for_each(|slot| synced(&mut cluster, &format!("{DATA}-{slot}"), 3));
    for on in [true, false] {
        [1, 2].into_iter().for_each(|machine| drop(cluster.world.call(machine, Request::Drain { on })));
        cluster.run(30_000);
    }
    assert_eq!(cluster.by_machine("shop"), [6, 0, 0]);
    for primary in cluster.view(0).primary_moves() {
        let (machine, scope) = (cluster.world.machine_of(&primary.to).unwrap(), Scope::administrator("ada"));
        let request = ClientRequest::PromoteCopy { scope, name: primary.name, accept_data_loss: false };
        assert_eq!(refusal(&mut cluster, machine, request), None);
    }
    cluster.wait("the switchovers", 20_000, |cluster| cluster.by_machine("shop") == [2, 2, 2]);
    assert!(cluster.view(0).primary_moves().is_empty());
}

#[test]
fn a_killed_worker_is_reported_while_its_task_runs() {
    let mut cluster = TestCluster::new(1, 2);
    cluster.deploy("web", vec![("main", service(1, 100))]);
    cluster.wait("the task runs", 5_000, |cluster| cluster.running("web") == 1);
    let machine = cluster.by_machine("web").iter().position(|count| *count == 1).unwrap();
    let claim = *cluster.world.machines[machine].executor.live.keys().next().unwrap();
    let is_warned_after = |cluster: &mut TestCluster, oom_kills: u64| {
        let mut task = TaskSample::new(claim, 0, 1 << 20);
        task.oom_kills = oom_kills;
        cluster.world.tell(machine, Input::Sample(Box::new(MachineSample::new(vec![task], None))));
        cluster.run(2_000);
        cluster.view(1 - machine).status().warnings.concat().contains("runs out of memory")
    };
    assert!(is_warned_after(&mut cluster, 3));
    assert_eq!(cluster.view(machine).own_machine().unwrap().oom_kills, 3);
    cluster.run(600_000);
    assert!(!is_warned_after(&mut cluster, 0));
}
