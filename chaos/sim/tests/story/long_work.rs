//! Tests minimum run times, the warning about repeated preemption, and the turns of a namespace's users.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::OutageBug;
use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::gangs::restarting_together;
use rialto_sim::holds::job;
use rialto_sim::invariants::MIN_RUNTIME;
use rialto_sim::min_runtimes::{run, set_min_runtime};
use rialto_sim::oracle::AppEdit;
use rialto_sim::test_cluster::{TestCluster, service};

use super::dormancy::solicitations;

const HOUR_MS: u64 = 3_600_000;

/// Two machines that a gang of the namespace `ml` fills. The namespace `web` is empty.
fn training(min_runtime_ms: u64) -> TestCluster {
    let mut cluster = TestCluster::new(1, 2);
    let reply = cluster.world.call(0, set_min_runtime("ml", min_runtime_ms));
    assert!(matches!(reply, Some(Ok(_))), "{reply:?}");
    cluster.set_quota("web", Quota::default());

    cluster.deploy_in("ml", "train", vec![("work", restarting_together(job(2, 4_000, HOUR_MS)))]);
    cluster.wait("the gang", 20_000, |cluster| cluster.running("train") == 2);
    cluster
}

fn app_of(spec: ServiceSpec) -> AppSpec {
    AppSpec { services: [("main".to_string(), spec)].into(), single_run: false }
}

#[test]
fn a_share_or_a_priority_waits_for_the_minimum_run_time_and_then_wakes() {
    for (namespace, priority) in [("web", 0), ("ml", 50)] {
        let mut cluster = training(165_000);
        cluster.deploy_in(namespace, "ping", vec![("main", ServiceSpec { priority, ..service(1, 100) })]);
        cluster.run(90_000);
        assert_eq!(solicitations(&mut cluster, 60_000), 0, "the work of {namespace} is dormant");
        assert_eq!((cluster.starts("train"), cluster.starts("ping")), (2, 0), "{namespace}");

        let rows = cluster.view(1).in_namespace(namespace).tasks(&TaskFilter::default());
        let reason = rows.iter().find(|row| row.app == "ping").and_then(|row| row.reason.as_deref());
        assert!(reason.is_some_and(|reason| reason.contains("minimum run time")), "{rows:?}");

        cluster.wait("the preemption", 30_000, |cluster| cluster.running("ping") == 1);
    }
}

#[test]
fn a_guarantee_preempts_within_the_minimum_run_time() {
    let mut cluster = training(HOUR_MS);
    let mut quota = Quota::default();
    quota.guaranteed.set(CPU_MILLIS, 1_000);
    cluster.set_quota("web", quota);

    cluster.deploy_in("web", "ping", vec![("main", service(1, 100))]);
    cluster.wait("the preemption", 20_000, |cluster| cluster.running("ping") == 1);
}

#[test]
fn the_forecast_knows_the_minimum_run_time() {
    let cluster = training(HOUR_MS);
    let what_if = WhatIf { deploy: vec![("web/ping".into(), app_of(service(1, 100)))], ..WhatIf::default() };

    let forecast = foresee(&cluster.view(0).snapshot(), &what_if).unwrap();
    assert_eq!(forecast.waiting, ["web/ping.main.1"]);
}

#[test]
fn a_minimum_run_time_holds_under_random_faults() {
    for seed in 1..=3 {
        assert_eq!(run(seed, None), [], "seed {seed}");
    }

    let violations = run(1, Some(OutageBug::IgnoreMinRuntime));
    assert!(violations.iter().any(|violation| violation.promise == MIN_RUNTIME), "{violations:?}");
}

#[test]
fn work_that_keeps_being_preempted_is_a_finding_of_its_namespace() {
    let is_reported = |cluster: &TestCluster, namespace: &str| {
        cluster.view(0).in_namespace(namespace).findings().iter().any(|finding| finding.kind == "task_preempted")
    };
    let scale = |cluster: &mut TestCluster, replicas: u32| {
        cluster.edit_in("web", "ping", &AppEdit::Scale { service: "main".into(), replicas });
    };

    let mut cluster = training(0);
    cluster.deploy_in("web", "ping", vec![("main", service(0, 100))]);
    cluster.run(1_000);
    for _ in 0..3 {
        assert!(!is_reported(&cluster, "ml"));
        scale(&mut cluster, 1);
        cluster.wait("the preemption", 30_000, |cluster| cluster.running("ping") == 1 && cluster.running("train") == 0);
        scale(&mut cluster, 0);
        cluster.wait("the next round", 60_000, |cluster| cluster.running("train") == 2);
        cluster.run(2_000);
    }
    assert!(is_reported(&cluster, "ml") && !is_reported(&cluster, "web"));
}

/// Deploys an app that has its user's name. `number` makes the change unique.
fn submit(cluster: &mut TestCluster, number: u8, user: &str, spec: ServiceSpec) {
    submit_as(cluster, number, (user, user), spec);
}

fn submit_as(cluster: &mut TestCluster, number: u8, (user, app): (&str, &str), spec: ServiceSpec) {
    let change = ChangeId([100 + number; 16]);
    let request = Request::Deploy { change, author: user.into(), app: app.into(), spec: app_of(spec) };
    let reply = cluster.world.call(0, request);
    assert!(matches!(reply, Some(Ok(_))), "{reply:?}");
}

#[test]
fn users_take_turns_on_the_only_machine_that_suits_them() {
    let on_first = |tasks: u32| {
        let constraints = vec!["node.hostname == m0".parse().unwrap()];
        ServiceSpec { constraints, ..job(tasks, 4_000, 20_000) }
    };
    let mut cluster = TestCluster::new(3, 2);
    submit(&mut cluster, 1, "ada", on_first(60));
    cluster.run(25_000);

    // An array stays its user's when a colleague changes only its size.
    submit_as(&mut cluster, 2, ("bob", "ada"), on_first(50));
    submit(&mut cluster, 3, "bob", on_first(1));
    cluster.run(5_000);

    let places = cluster.view(0).run_facts(Some("bob"));
    assert_eq!(places[0].1, Some(1));
    cluster.wait("the colleague's turn", 30_000, |cluster| cluster.starts("bob") == 1);
}

#[test]
fn an_array_does_not_starve_a_colleague() {
    // With the limit only one task runs at a time, so neither user has any running when it ends.
    let mut limited = Quota::default();
    limited.limit.set(CPU_MILLIS, 4_000);

    for quota in [None, Some(Quota::default()), Some(limited)] {
        let mut cluster = TestCluster::new(2, 2);
        if let Some(quota) = &quota {
            cluster.set_quota("default", quota.clone());
        }

        // The array waits long enough to gain a level in the queue.
        submit(&mut cluster, 1, "ada", job(60, 4_000, 20_000));
        cluster.run(310_000);

        submit(&mut cluster, 2, "cy", ServiceSpec { priority: -5, ..job(1, 4_000, 5_000) });
        submit(&mut cluster, 3, "bob", job(1, 4_000, 5_000));
        cluster.wait("the colleague's turn", 50_000, |cluster| cluster.starts("bob") == 1);

        let started = cluster.starts("ada");
        cluster.wait("the array to go on", 60_000, |cluster| cluster.starts("ada") > started);
        assert_eq!(cluster.starts("cy"), 0, "a lower priority still waits under {quota:?}");
    }
}
