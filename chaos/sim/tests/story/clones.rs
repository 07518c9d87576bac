//! Tests cloned machines and changed hardware: which daemon keeps the identity, and what becomes of the other's records.

use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Kind;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{AppSpec, Restart, ServiceSpec};
use rialto_sim::invariants::convergence;
use rialto_sim::oracle::AppEdit;
use rialto_sim::test_cluster::{TestCluster, service};

const ORIGINAL: usize = 1;
const COPY: usize = 3;

/// `machines` peers and a spare machine. The app `db` has a volume on the last peer, or on [`ORIGINAL`].
fn with_database(seed: u64, machines: usize) -> TestCluster {
    let holder = ORIGINAL.min(machines - 1);
    let mut cluster = TestCluster::with_spares(seed, machines, 1);
    let mut db = service(1, 100);
    let name = Some(Named::Own("data".into()));
    db.container.mounts.volumes.push(VolumeMount { path: "/srv".into(), name, read_only: false, no_copy: false });
    // A clone has the labels of its original.
    db.constraints.push(format!("node.labels.rack == r{holder}").parse::<Constraint>().unwrap());
    cluster.deploy("db", vec![("db", db)]);
    cluster.deploy("web", vec![("web", service(6, 100))]);
    cluster.wait("the tasks", 20_000, |cluster| cluster.by_machine("db")[holder] == 1 && cluster.running("web") == 6);
    cluster.run(2_000);
    cluster
}

/// Asserts that only `keeper` has the identity and the database, that the other twin joins as a new machine, and that
/// all ledgers converge.
fn assert_keeps(cluster: &mut TestCluster, keeper: usize) {
    let id = cluster.world.machines[keeper].id;
    cluster.wait("a retirement", 10_000, |cluster| cluster.world.twin_of(keeper).is_none());
    assert_eq!(cluster.world.machines[keeper].id, id, "the wrong twin retired");
    cluster.wait("convergence", 90_000, |cluster| {
        assert_eq!(cluster.world.machines[keeper].id, id, "both twins retired");
        let is_placed = cluster.by_machine("db")[keeper] == 1 && cluster.running("db") == 1;
        let are_four = cluster.world.machines.iter().all(|machine| machine.is_up());
        let has_converged = is_placed && are_four && cluster.running("web") == 6 && convergence::agree(&cluster.world);
        has_converged && cluster.view(0).outages().is_empty()
    });
    assert_eq!(cluster.view(0).status().warnings, [] as [String; 0]);
}

#[test]
fn the_original_keeps_the_identity_in_any_order_of_starts() {
    for same_hardware in [false, true] {
        for (seed, copy_leads_ms) in (1..).zip([-20_000_i64, -300, 0, 300, 20_000]) {
            println!("same hardware: {same_hardware}; the copy starts {copy_leads_ms} ms earlier");
            let mut cluster = with_database(seed, 3);
            cluster.world.crash(ORIGINAL, true);
            cluster.world.clone_machine(ORIGINAL, COPY, same_hardware);
            let [first, second] = if copy_leads_ms >= 0 { [COPY, ORIGINAL] } else { [ORIGINAL, COPY] };
            cluster.world.start(first);
            cluster.run(copy_leads_ms.unsigned_abs());
            cluster.world.start(second);
            assert_keeps(&mut cluster, ORIGINAL);
        }
    }
}

#[test]
fn a_copy_of_a_running_machine_disturbs_no_task() {
    // The original has checked in by clocks that were ahead, if they are corrected afterwards.
    for (same_hardware, correction_ms) in [(false, 0), (true, 0), (true, -3_600_000)] {
        let mut cluster = with_database(1, 3);
        cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms += correction_ms);
        cluster.run(30_000);
        let made = cluster.world.counts.containers;
        cluster.world.clone_machine(ORIGINAL, COPY, same_hardware);
        cluster.world.start(COPY);
        assert_keeps(&mut cluster, ORIGINAL);
        assert_eq!(cluster.world.counts.containers, made);
    }
}

#[test]
fn twins_that_wrote_on_both_sides_of_a_partition_converge_and_lose_no_deploy() {
    for same_hardware in [false, true] {
        let mut cluster = with_database(2, 3);
        cluster.world.clone_machine(ORIGINAL, COPY, same_hardware);
        for (one, other) in [(0, 2), (0, COPY), (ORIGINAL, 2), (ORIGINAL, COPY)] {
            cluster.world.network.cut(one, other);
            cluster.world.network.cut(other, one);
        }
        cluster.world.notice_cuts();
        cluster.world.start(COPY);
        cluster.run(15_000);
        for (at, app) in [(ORIGINAL, "left"), (COPY, "right")] {
            cluster.at = at;
            cluster.deploy(app, vec![("web", service(2, 100))]);
        }
        cluster.run(15_000);
        cluster.world.network.mend_all();
        assert_keeps(&mut cluster, ORIGINAL);
        cluster.wait("both apps", 30_000, |cluster| (cluster.running("left"), cluster.running("right")) == (2, 2));
    }
}

#[test]
fn the_original_prevails_over_the_records_of_a_clone_that_is_off_again() {
    let mut cluster = with_database(3, 3);
    cluster.world.crash(ORIGINAL, true);
    cluster.world.clone_machine(ORIGINAL, COPY, false);
    cluster.world.start(COPY);
    cluster.run(300_000);
    assert!(cluster.view(0).status().warnings.iter().any(|warning| warning.contains("rialto machine confirm m3")));
    cluster.world.crash(COPY, true);
    cluster.run(30_000);
    cluster.world.start(ORIGINAL);
    cluster.wait("the database", 30_000, |cluster| cluster.by_machine("db")[ORIGINAL] == 1);
    cluster.world.start(COPY);
    assert_keeps(&mut cluster, ORIGINAL);
}

#[test]
fn peers_confirm_new_hardware_at_the_same_address_and_the_old_machine_then_yields() {
    let mut cluster = with_database(4, 3);
    cluster.world.crash(ORIGINAL, true);
    cluster.world.clone_machine(ORIGINAL, COPY, false);
    cluster.world.machines[COPY].own = Some(cluster.world.machines[ORIGINAL].description());
    cluster.world.start(COPY);
    let took_ms = cluster.wait("the database", 30_000, |cluster| cluster.by_machine("db")[COPY] == 1);
    assert!(took_ms >= 10_000, "{took_ms}");
    cluster.world.start(ORIGINAL);
    cluster.wait("a retirement", 10_000, |cluster| cluster.world.twin_of(COPY).is_none());
    assert_eq!(cluster.by_machine("db"), [0, 0, 0, 1]);
    assert!(cluster.world.machines[COPY].is_up());
}

#[test]
fn a_single_machine_on_new_hardware_runs_its_volumes_after_an_operator_confirms_it() {
    let mut cluster = with_database(5, 1);
    cluster.world.machines[0].hardware = Some(77);
    for _ in 0..2 {
        cluster.world.crash(0, true);
        cluster.world.start(0);
        cluster.run(60_000);
        assert_eq!((cluster.running("db"), cluster.running("web")), (0, 6));
        assert!(cluster.view(0).status().warnings.iter().any(|warning| warning.contains("rialto machine confirm m0")));
    }
    cluster.ask(Request::ConfirmHardware);
    cluster.wait("the database", 3_000, |cluster| cluster.running("db") == 1);
    cluster.world.crash(0, true);
    cluster.world.start(0);
    cluster.wait("the database after a reboot", 10_000, |cluster| cluster.running("db") == 1);
}

#[test]
fn a_reboot_at_another_address_needs_no_confirmation() {
    let mut cluster = with_database(6, 3);
    cluster.world.crash(ORIGINAL, true);
    let mut moved = cluster.world.machines[ORIGINAL].description();
    moved.addresses = vec!["10.9.9.9:7400".into()];
    cluster.world.machines[ORIGINAL].own = Some(moved);
    cluster.world.start(ORIGINAL);
    cluster.wait("the database", 8_000, |cluster| cluster.by_machine("db")[ORIGINAL] == 1);
}

/// A clone's purge markers would also cover the changes that its original wrote under the same numbers.
#[test]
fn a_machine_on_unconfirmed_hardware_purges_nothing() {
    let mut cluster = with_database(7, 1);
    cluster.world.forget_after_ms = 8_000;
    cluster.world.machines[0].hardware = Some(77);
    cluster.world.crash(0, true);
    cluster.world.start(0);
    cluster.run(5_000);
    cluster.edit_in("default", "web", &AppEdit::Remove);
    cluster.run(60_000);
    let has_purged = |cluster: &TestCluster| {
        cluster.world.machines[0].disk.records.keys().any(|(_, key)| key.kind == Kind::FORGOTTEN)
    };
    assert!(!has_purged(&cluster));
    cluster.ask(Request::ConfirmHardware);
    cluster.wait("the purge", 60_000, has_purged);
}

/// Such a daemon retires without writing its changes, so their tasks would belong to no app.
#[test]
fn a_daemon_that_is_unsure_of_its_identity_places_no_task() {
    let mut cluster = TestCluster::with_spares(8, 3, 0);
    let id = cluster.world.machines[0].id;
    cluster.world.take_snapshot(0);
    cluster.deploy("shop", vec![("web", service(0, 100))]);
    cluster.run(2_000);
    assert!(cluster.world.put_back(0));
    cluster.world.start(0);
    let mut runs = 0;
    while cluster.world.machines[0].id == id {
        runs += 1;
        assert!(runs < 200, "the daemon has not retired");
        let job = ServiceSpec { restart: Restart::No, ..service(1, 10) };
        let spec = AppSpec { services: [("job".to_string(), job)].into(), single_run: true };
        cluster.edit_in("default", &format!("run-{runs}"), &AppEdit::Deploy(spec));
        cluster.run(100);
    }
    assert!(runs > 1, "the daemon retired at once");
    cluster.run(5_000);
    assert_eq!(cluster.world.counts.containers, 0);
}
