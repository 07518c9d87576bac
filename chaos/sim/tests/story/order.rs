//! Tests the order in which tasks stop and start, and the handover of a port to a renamed service.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::compose;
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::{Executor, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::network::AppNet;
use rialto_sim::InjectedBug;
use rialto_sim::executor::{Container, Phase};
use rialto_sim::invariants::STOP_ORDER;
use rialto_sim::stop_order::run;
use rialto_sim::test_cluster::{TestCluster, service};

use super::disruption_budgets::check_seeds;

const APP: &str = "shop";
/// A health check that passes after five seconds.
const SLOW: &str = "healthcheck: {test: [CMD, fit, '5000']}";
const NEEDS_DB: &str = "depends_on: {db: {condition: service_healthy}}";

/// Deploys services, each given by its name and its further keys.
fn deploy(cluster: &mut TestCluster, services: &[(&str, &str)]) {
    let line = |(name, keys): &(&str, &str)| format!("  {name}: {{image: host, command: [forever], {keys}}}\n");
    let text = format!("volumes: {{data: {{}}}}\nservices:\n{}", services.iter().map(line).collect::<String>());
    let spec = compose::parse(&text, "compose.yaml").unwrap().spec;
    cluster.deploy(APP, spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect());
}

fn on(machine: usize, keys: &str) -> String {
    format!("deploy: {{placement: {{constraints: [node.hostname == m{machine}]}}}}, {keys}")
}

fn tasks<'a>(cluster: &'a TestCluster, service: &str) -> Vec<(&'a ClaimId, &'a Container)> {
    let live = cluster.world.machines.iter().flat_map(|machine| &machine.executor.live);
    live.filter(|(_, one)| one.spec.task.service == service).collect()
}

fn serving(cluster: &TestCluster, service: &str) -> usize {
    tasks(cluster, service).iter().filter(|(_, one)| one.phase == Phase::Running && one.health.serves()).count()
}

fn started(machines: usize, services: &[(&str, &str)]) -> TestCluster {
    started_in(TestCluster::new(1, machines), services)
}

fn started_in(mut cluster: TestCluster, services: &[(&str, &str)]) -> TestCluster {
    deploy(&mut cluster, services);
    cluster.wait("all services", 30_000, |cluster| services.iter().all(|(name, _)| serving(cluster, name) > 0));
    cluster.run(12_000);
    cluster
}

/// Runs until the present tasks of `services` are gone. Each must keep running until those before it have ended.
fn assert_stops_in_order(cluster: &mut TestCluster, services: &[&str]) -> u64 {
    let old: BTreeMap<&str, ClaimId> = services.iter().map(|name| (*name, *tasks(cluster, name)[0].0)).collect();
    cluster.wait("the end of the tasks", 60_000, |cluster| {
        let phase =
            |name: &str| tasks(cluster, name).iter().find(|(id, _)| **id == old[name]).map(|(_, one)| one.phase);
        let phases: Vec<Option<Phase>> = services.iter().map(|name| phase(name)).collect();
        let is_ordered = phases.windows(2).all(|pair| pair[0].is_none() || pair[1] == Some(Phase::Running));
        assert!(is_ordered, "{services:?} are {phases:?}");
        phases.iter().all(Option::is_none)
    })
}

/// Runs until `web` serves. It must not start before `db` serves.
fn assert_starts_in_order(cluster: &mut TestCluster) {
    cluster.wait("web", 60_000, |cluster| {
        assert!(tasks(cluster, "web").is_empty() || serving(cluster, "db") > 0, "web started before db was healthy");
        serving(cluster, "web") > 0
    });
}

fn remove(cluster: &mut TestCluster) {
    cluster.ask(Request::Remove { change: ChangeId([99; 16]), author: "test".into(), app: APP.into() });
}

#[test]
fn tasks_stop_in_order_under_random_operations() {
    check_seeds(run, 1..=24, false);
    let is_caught =
        |seed| run(seed, InjectedBug::named("jump-gates"), false).iter().any(|one| one.promise == STOP_ORDER);
    assert!((1..=4).any(is_caught));
}

#[test]
fn a_drain_and_a_shutdown_stop_dependents_first_and_sidecars_last() {
    for request in [Request::Drain { on: true }, Request::ShutDown] {
        let (db, web) = (on(1, SLOW), on(1, NEEDS_DB));
        let proxy = "deploy: {mode: global, placement: {constraints: [node.hostname == m1]}}, depends_on: [web]";
        let services = [("db", &*db), ("web", &web), ("proxy", proxy), ("logs", "x-rialto: {sidecar_of: db}")];
        let mut cluster = started(2, &services);
        cluster.world.ask(1, 0, request);
        assert_stops_in_order(&mut cluster, &["proxy", "web", "db", "logs"]);
    }
}

#[test]
fn machines_that_shut_down_together_keep_the_order_and_others_delay_nothing() {
    let (db, web) = (on(0, SLOW), on(1, &format!("{NEEDS_DB}, x-rialto: {{drain: 8s}}")));
    let mut cluster = started(2, &[("db", &db), ("web", &web)]);
    (0..2).for_each(|at| cluster.world.ask(at, 0, Request::ShutDown));
    assert_stops_in_order(&mut cluster, &["web", "db"]);

    let mut cluster = started(2, &[("db", &db), ("web", &web)]);
    cluster.world.ask(0, 0, Request::ShutDown);
    cluster.run(400);
    cluster.wait("db stops", 2_000, |cluster| serving(cluster, "db") == 0);
    assert_eq!(serving(&cluster, "web"), 1);
}

#[test]
fn an_undrain_cancels_a_stop_that_waits() {
    let (db, web) = (on(1, "volumes: ['data:/data']"), on(1, "depends_on: [db]"));
    let mut cluster = started(2, &[("db", &db), ("web", &web)]);
    let before = *tasks(&cluster, "db")[0].0;
    for on in [true, false] {
        cluster.world.ask(1, 0, Request::Drain { on });
        cluster.run(10_000);
    }
    assert_eq!(*tasks(&cluster, "db")[0].0, before);
}

#[test]
fn a_dependent_on_a_dead_machine_delays_a_stop_only_briefly() {
    let (db, web) = (on(0, SLOW), on(2, &format!("{NEEDS_DB}, stop_grace_period: 1h")));
    let mut cluster = started(3, &[("db", &db), ("web", &web)]);
    cluster.world.crash(2, true);
    remove(&mut cluster);
    cluster.wait("db stops", 30_000, |cluster| tasks(cluster, "db").is_empty());
}

#[test]
fn a_dependent_that_cannot_leave_delays_a_drain_for_a_limited_time() {
    let (db, web) = (on(1, SLOW), on(1, &format!("{NEEDS_DB}, x-rialto: {{max_unavailable: 0}}")));
    let mut cluster = started(3, &[("db", &db), ("web", &web)]);
    cluster.world.ask(1, 0, Request::Drain { on: true });
    let waited_ms = cluster.wait("db stops", 240_000, |cluster| tasks(cluster, "db").is_empty());
    assert!(waited_ms > 150_000 && serving(&cluster, "web") == 1, "{waited_ms} ms");
}

#[test]
fn the_restart_of_a_task_stops_its_guests_first_and_its_sidecars_last() {
    let exporter = "x-rialto: {sidecar_of: db}, depends_on: [db]";
    for (name, keys) in [("guest", "network_mode: 'service:db'"), ("exporter", exporter)] {
        let mut cluster = started(1, &[("db", SLOW), (name, keys), ("logs", "x-rialto: {sidecar_of: db}")]);
        cluster.ask(Request::Restart(*tasks(&cluster, "db")[0].0));
        assert_stops_in_order(&mut cluster, &[name, "db", "logs"]);
        cluster.wait("new tasks", 30_000, |cluster| cluster.running(APP) == 3);
    }
}

fn restart(cluster: &mut TestCluster) {
    cluster.ask(Request::Renew { change: ChangeId([98; 16]), author: "test".into(), app: APP.into(), service: None });
}

#[test]
fn the_restart_of_an_app_stops_and_starts_single_tasks_in_order() {
    let (db, web, edge) = (on(0, SLOW), on(1, NEEDS_DB), on(2, "depends_on: [web]"));
    let mut cluster = started(3, &[("db", &db), ("web", &web), ("edge", &edge)]);
    restart(&mut cluster);
    assert_stops_in_order(&mut cluster, &["edge", "web", "db"]);
    assert_starts_in_order(&mut cluster);
    cluster.wait("edge", 10_000, |cluster| serving(cluster, "edge") == 1);
}

#[test]
fn the_restart_of_an_app_keeps_a_replicated_dependent_available() {
    let web = format!("{NEEDS_DB}, deploy: {{replicas: 2}}");
    let mut cluster = started(2, &[("db", SLOW), ("web", &web)]);
    let old: Vec<ClaimId> = tasks(&cluster, "web").iter().map(|(id, _)| **id).collect();
    restart(&mut cluster);
    cluster.wait("new tasks", 60_000, |cluster| {
        let web = tasks(cluster, "web");
        assert!(serving(cluster, "web") > 0);
        assert!(web.iter().all(|(_, one)| one.phase != Phase::Stopping) || serving(cluster, "db") > 0);
        web.iter().all(|(id, _)| !old.contains(id))
    });
}

#[test]
fn a_removed_service_keeps_its_name_until_its_dependents_have_ended() {
    for is_whole_app in [true, false] {
        let web = format!("{NEEDS_DB}, x-rialto: {{drain: 3s}}");
        let mut cluster = TestCluster::new(1, 2);
        // Only a peer that runs containers assigns virtual addresses.
        let description = cluster.world.machines[0].description();
        cluster.world.machines[0].own = Some(Description { executor: Executor::Container, ..description });
        cluster.world.crash(0, false);
        cluster.world.start(0);
        cluster.run(10_000);
        let mut cluster = started_in(cluster, &[("db", SLOW), ("web", &web)]);
        let client = tasks(&cluster, "web")[0].1.spec.task.clone();
        match is_whole_app {
            true => remove(&mut cluster),
            false => deploy(&mut cluster, &[("other", SLOW)]),
        }
        cluster.wait("web ends", 20_000, |cluster| {
            let has_ended = tasks(cluster, "web").is_empty();
            for view in (0..2).map(|at| cluster.view(at)).filter(|_| !has_ended) {
                let db = view.resolve_for(&client, "db").expect("the name resolves");
                let has_backend = |apps: BTreeMap<_, AppNet>| {
                    apps[APP].services.iter().any(|one| one.address == db.address && one.tasks.len() == 1)
                };
                assert!(db.address.is_some() && has_backend(view.network_apps(None)), "{db:?}");
            }
            has_ended
        });
        cluster.wait("db ends", 20_000, |cluster| tasks(cluster, "db").is_empty());
        cluster.run(1_000);
        let apps = cluster.view(0).network_apps(None);
        assert!(apps.values().flat_map(|app| &app.services).all(|one| one.name != "db"));
    }
}

#[test]
fn dependencies_hold_again_after_a_reboot_or_a_power_failure() {
    // Each case has the machine of db, and the time for which that machine stays off longer than the other.
    for (home, later_ms) in [(0, 0), (1, 0), (1, 3_000), (1, 40_000)] {
        for is_graceful in [true, false] {
            let (db, web) = (on(home, SLOW), on(0, NEEDS_DB));
            let mut cluster = started(2, &[("db", &db), ("web", &web)]);
            if is_graceful {
                (0..2).for_each(|at| cluster.world.ask(at, 0, Request::ShutDown));
                cluster.wait("the shutdown", 30_000, |cluster| cluster.all().is_empty());
                cluster.run(1_000);
            }
            (0..2).for_each(|at| cluster.world.crash(at, true));
            cluster.run(20_000);
            cluster.world.start(0);
            cluster.run(later_ms);
            assert!(tasks(&cluster, "web").is_empty(), "{home} {later_ms} {is_graceful}");
            cluster.world.start(1);
            assert_starts_in_order(&mut cluster);
        }
    }
}

#[test]
fn dependencies_hold_again_after_a_stop_and_after_a_long_drain() {
    let (db, web) = (on(1, SLOW), on(1, NEEDS_DB));
    let mut cluster = started(2, &[("db", &db), ("web", &web)]);
    cluster.scale(APP, 0);
    assert_stops_in_order(&mut cluster, &["web", "db"]);
    cluster.scale(APP, 1);
    cluster.run(2_000);
    let explanation = cluster.view(cluster.steward(APP)).explain(&Subject::of("shop.web")).unwrap();
    assert_eq!(explanation.services[0].tasks[0].why, "waiting for db to be healthy again");
    assert_starts_in_order(&mut cluster);

    cluster.world.ask(1, 0, Request::Drain { on: true });
    cluster.run(300_000);
    cluster.world.ask(1, 0, Request::Drain { on: false });
    assert_starts_in_order(&mut cluster);
}

#[test]
fn a_lost_task_is_replaced_although_its_dependency_never_returns() {
    let web = |machines| format!("{NEEDS_DB}, deploy: {{placement: {{constraints: [node.hostname != {machines}]}}}}");
    let (db, web) = (on(1, SLOW), web("m0"));
    let mut cluster = started(5, &[("db", &db), ("web", &web)]);
    let holders: Vec<usize> = (1..5).filter(|at| !cluster.containers(*at, APP).is_empty()).collect();
    holders.into_iter().for_each(|at| cluster.world.crash(at, true));
    cluster.wait("web", 90_000, |cluster| serving(cluster, "web") == 1);
}

/// The task port to which a machine sends the published port 8080, if a serving task is behind it.
fn target(cluster: &TestCluster, at: usize) -> Option<u16> {
    let apps = cluster.view(at).network_apps(None);
    let service = apps[APP].services.iter().find(|one| one.ingress.iter().any(|(port, ..)| *port == 8080))?;
    let serves = |(_, one): &(&ClaimId, &Container)| one.phase == Phase::Running && one.health.serves();
    let live = tasks(cluster, &service.name);
    let is_ready = |address| live.iter().any(|task| task.1.spec.address == Some(address) && serves(task));
    (!service.tasks.is_empty() && service.tasks.iter().copied().all(is_ready)).then_some(service.ingress[0].2)
}

#[test]
fn a_renamed_service_hands_its_port_over_without_a_gap() {
    let keys = |port, more| format!("ports: ['8080:{port}'], deploy: {{replicas: 2}}, {more}");
    let mut cluster = started(2, &[("web", &keys(80, SLOW))]);
    deploy(&mut cluster, &[("broken", &keys(81, "healthcheck: {test: [CMD, unfit]}"))]);
    for _ in 0..300 {
        cluster.run(100);
        assert_eq!([0, 1].map(|at| target(&cluster, at)), [Some(80); 2]);
    }
    deploy(&mut cluster, &[("frontend", &keys(82, SLOW))]);
    cluster.wait("only the new service", 30_000, |cluster| {
        assert!((0..2).all(|at| target(cluster, at).is_some()), "the port has no task");
        cluster.all()[APP] == 2 && serving(cluster, "frontend") == 2
    });
    assert_eq!(target(&cluster, 0), Some(82));
}

#[test]
fn a_task_stops_only_after_a_busy_machine_has_stopped_sending_to_it() {
    let keys = |version: u32| on(0, &format!("ports: ['8080:80'], environment: {{V: '{version}'}}"));
    let mut cluster = started(3, &[("web", &keys(1))]);
    let old = *tasks(&cluster, "web")[0].0;
    let busy = if cluster.steward(APP) == 1 { 2 } else { 1 };
    cluster.world.pause(busy, 2_000);
    deploy(&mut cluster, &[("web", &keys(2))]);

    let runs = |cluster: &TestCluster| {
        tasks(cluster, "web").iter().any(|(id, one)| **id == old && one.phase == Phase::Running)
    };
    cluster.wait("the stop of the old task", 30_000, |cluster| !runs(cluster));
    assert!(!cluster.world.machines[busy].paused, "the task stopped while a machine still led to it");
}

#[test]
fn a_renamed_service_makes_way_if_both_cannot_run_together() {
    for keys in ["volumes: ['data:/data']", "deploy: {resources: {reservations: {cpus: '3'}}}"] {
        let keys = format!("ports: ['8080:80'], {keys}");
        let mut cluster = started(1, &[("web", &keys)]);
        deploy(&mut cluster, &[("frontend", &keys)]);
        cluster.wait("the new service", 20_000, |cluster| {
            assert!(cluster.all().get(APP) < Some(&2));
            serving(cluster, "frontend") == 1
        });
    }
}

#[test]
fn an_update_behind_a_failed_job_is_shown_as_waiting() {
    let mut cluster = TestCluster::new(1, 2);
    let deploy_version = |cluster: &mut TestCluster, version: u32, exit_code: u32| {
        let text = format!(
            "services:
  migrate: {{image: host, command: [fail, '{exit_code}'], restart: 'no', environment: [V={version}]}}
  web:
    image: host
    command: [forever]
    environment: [V={version}]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
"
        );
        let spec = compose::parse(&text, "compose.yaml").unwrap().spec;
        cluster.deploy(APP, spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect());
        cluster.run(30_000);
        cluster.view(1).rollouts_with_waiting(APP).unwrap().into_iter().find(|row| row.service == "web")
    };
    assert_eq!(deploy_version(&mut cluster, 1, 0), None);
    // The second failure follows a finished rollout.
    for version in [2, 4] {
        let row = deploy_version(&mut cluster, version, 3).unwrap();
        assert_eq!((row.phase.as_str(), row.updated, row.total), ("waiting", 0, 1));
        assert!(row.reason.unwrap().ends_with("migrate.1 exited with code 3"));
        assert_eq!(deploy_version(&mut cluster, version + 1, 0).unwrap().phase, "done");
    }
}

#[test]
fn preempted_tasks_stop_in_order() {
    let half = "deploy: {resources: {reservations: {cpus: '1.5'}}}";
    let web = format!("{half}, depends_on: [db], x-rialto: {{drain: 5s}}");
    let mut cluster = started(1, &[("db", half), ("web", &web), ("logs", "x-rialto: {sidecar_of: db}")]);
    cluster.deploy("urgent", vec![("main", ServiceSpec { priority: 100, ..service(1, 3_900) })]);
    assert_stops_in_order(&mut cluster, &["web", "db", "logs"]);
    cluster.wait("the successor", 10_000, |cluster| cluster.running("urgent") == 1);
}

#[test]
fn an_overdue_job_ends_after_its_guest() {
    let job = "restart: 'no', x-rialto: {deadline: 30s}";
    let mut cluster = started(1, &[("job", job), ("guest", "network_mode: 'service:job'")]);
    assert_stops_in_order(&mut cluster, &["guest", "job"]);
}

#[test]
fn isolation_ends_a_wait_for_other_tasks() {
    let (db, web) = (on(1, "x-rialto: {stop_when_isolated: 1s}"), on(1, "depends_on: [db], x-rialto: {drain: 1h}"));
    let mut cluster = started(3, &[("db", &db), ("web", &web)]);
    cluster.scale(APP, 0);
    cluster.run(5_000);
    assert_eq!(serving(&cluster, "db"), 1);
    cluster.cut_off(1);
    cluster.wait("db ends", 60_000, |cluster| tasks(cluster, "db").is_empty());
}
