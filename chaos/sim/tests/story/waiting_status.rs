//! How the status reports the apps whose tasks wait to be placed.

use std::ops::Range;

use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::{Condition, Resources, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const HINT: &str = "`rialto check` lists them, and `rialto explain APP` says why";

/// Three machines with four cores each.
fn cluster() -> TestCluster {
    TestCluster::with_capacity(1, 3, &Resources::of(4_000, 64 << 30))
}

/// Deploys apps with one service that fits nowhere, and one that depends on it.
fn deploy_large(cluster: &mut TestCluster, namespace: &str, numbers: Range<u32>) {
    for number in numbers {
        let depends_on = [("db".to_string(), Condition::ServiceStarted)].into();
        let web = ServiceSpec { depends_on, ..service(1, 100) };
        cluster.deploy_in(namespace, &format!("new{number}"), vec![("db", service(1, 9_000)), ("web", web)]);
    }
    cluster.run(10_000);
}

#[test]
fn many_waiting_apps_share_one_warning_and_keep_their_findings() {
    let mut cluster = cluster();
    deploy_large(&mut cluster, "default", 0..5);
    let warnings = cluster.view(0).status().warnings;
    assert_eq!(warnings.iter().filter(|line| line.contains("has 0 of 1 task ready")).count(), 10, "{warnings:?}");

    deploy_large(&mut cluster, "default", 5..7);
    let view = cluster.view(0);
    let summary = format!("7 apps have tasks that wait to be placed: new0, new1, new2, new3, new4 and 2 more; {HINT}");
    assert_eq!(view.status().warnings, [summary]);
    assert_eq!(view.findings().iter().filter(|finding| finding.kind == "service_down").count(), 14);
}

#[test]
fn the_summary_names_another_namespace_only_to_an_administrator() {
    let mut cluster = cluster();
    cluster.set_quota("team", Quota::default());
    deploy_large(&mut cluster, "team", 0..6);

    let view = cluster.view(0);
    assert!(view.status().warnings.concat().contains("placed: new0 in namespace team, new1 in"));
    assert!(view.in_namespace("team").namespace_status().status.warnings.concat().contains("placed: new0, new1,"));
    assert_eq!(view.namespace_status().status.warnings, [""; 0]);
}

#[test]
fn a_queue_of_new_apps_does_not_hide_an_app_that_has_lost_a_task() {
    let mut cluster = cluster();
    cluster.deploy("shop", vec![("web", service(3, 3_000))]);
    cluster.run(10_000);
    deploy_large(&mut cluster, "default", 10..35);

    cluster.world.crash(2, true);
    cluster.run(120_000);
    let warnings = cluster.view(0).status().warnings;
    for start in ["shop.web has 2 of 3 tasks ready", "25 apps have tasks that wait"] {
        assert!(warnings.iter().any(|line| line.starts_with(start)), "{start}: {warnings:?}");
    }
}
