//! Tests that the random workload detects bugs in duties, and that a lone survivor performs its duties.

use rialto_protocol::base::injected_bug::ConfinementBug;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::certificate::ChallengeType;
use rialto_protocol::model::cluster_backup::{BackupChange, ClusterBackupPolicy};
use rialto_protocol::model::protection::Retention;
use rialto_sim::duties::{DutyBug, certificates, run_with};
use rialto_sim::invariants::{
    CAPACITY, CERTIFICATES, CONFINED_RUNS, DRILLS, FOLLOWED_IMAGES, IMAGE_COPIES, NOTIFICATIONS, SCHEDULED_BACKUPS,
    SOURCES,
};
use rialto_sim::routes::routed;
use rialto_sim::test_cluster::TestCluster;
use rialto_sim::{Settings, run};

/// The settings of `sim --seeds SEED`.
fn settings(seed: u64) -> Settings {
    Settings { seed, machines: 3 + seed as usize % 8, scenario: None, trace: false, plant: None }
}

#[test]
fn injected_bugs_are_detected() {
    // The test of the first seeds runs the others without a bug.
    assert_eq!(run(&settings(115)).violations, []);
    for (bug, seed, invariant) in [
        (DutyBug::DropNotifications, 16, NOTIFICATIONS),
        (DutyBug::DeployStaleFiles, 16, SOURCES),
        (DutyBug::DropCertificates, 16, CERTIFICATES),
        (DutyBug::KeepInterruptedBackups, 18, SCHEDULED_BACKUPS),
        (DutyBug::LeaveDrillCopies, 16, DRILLS),
        (DutyBug::SkipNewDigests, 16, FOLLOWED_IMAGES),
        (DutyBug::FakeCopies, 16, IMAGE_COPIES),
        (DutyBug::DropLookups, 115, CONFINED_RUNS),
        (DutyBug::Confinement(ConfinementBug::StoreNothing), 18, CAPACITY),
    ] {
        let violations = run_with(&settings(seed), bug).violations;
        assert_eq!(violations.first().map(|one| one.promise), Some(invariant), "{bug:?}: {violations:?}");
    }
}

/// Whether a peer acts on keyed work, pulls, the backup, the authority and an order.
fn acts(cluster: &TestCluster, at: usize) -> [bool; 5] {
    let view = cluster.view(at);
    let work = view.certificate_work(&[ChallengeType::Http, ChallengeType::TlsAlpn].into());
    let pulls = view.nearest(0, 1) == [cluster.world.machines[at].id];
    [view.is_worker_for("work"), pulls, view.backup_turn().is_some(), work.creates_authority, !work.orders.is_empty()]
}

#[test]
fn a_lone_survivor_that_restarts_performs_its_duties_after_the_wait_for_its_first_contact() {
    let mut cluster = TestCluster::new(1, 3);
    let policy =
        ClusterBackupPolicy::new("s3:https://s3.example/b".into(), "@daily".into(), Retention::of_last(3), true);
    let change = BackupChange::Set { user: "ada".into(), policy: Some(policy) };
    cluster.world.submit(0, 0, ClientRequest::ClusterBackup { at: cluster.world.wall_ms(), change });
    certificates::enable(&mut cluster.world, 0);
    // The daemons publish their challenge types.
    certificates::Certificates::new(0).drive(&mut cluster.world);
    cluster.deploy("shop", vec![("web", routed(1, 80, &[("shop.example.com", "/"), ("shop.test", "/")]))]);
    cluster.run(3_000);
    (1..3).for_each(|at| cluster.world.crash(at, true));
    // A minority waits five minutes before it orders a new certificate.
    cluster.wait("all duties", 400_000, |cluster| acts(cluster, 0) == [true; 5]);

    cluster.world.crash(0, false);
    cluster.world.start(0);
    assert!(cluster.view(0).awaits_first_contact());
    while cluster.view(0).awaits_first_contact() {
        assert_eq!(acts(&cluster, 0), [false; 5]);
        cluster.run(100);
    }
    assert_eq!(acts(&cluster, 0)[..4], [true; 4]);
    cluster.wait("the order", 400_000, |cluster| acts(cluster, 0) == [true; 5]);
}
