//! Block volumes: where their copies go, and how they fail over, switch over and are replaced.

use rialto_protocol::Input;
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::base::injected_bug::CopyBug;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::copies::Fault;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::{OnHeal, Resources, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::invariants::{COPIES_KEPT, PRIMARY_ONLY};
use rialto_sim::mirrors::{mount, run, run_with};
use rialto_sim::preparation::{SLOW_IMAGE, SLOW_PULL_MS};
use rialto_sim::test_cluster::{TestCluster, service};

use super::disruption_budgets::{check_seeds, check_seeds_of_environment};

pub const GIB: u64 = 1 << 30;
pub const DATA: &str = "shop/data";
/// The default time before a failover.
const TOLERANCE_MS: u64 = 10_000;

#[test]
fn mirrors_recover_from_random_faults() {
    check_seeds(run, 1..=3, false);
    for (bug, invariant) in [(CopyBug::StartUnmounted, PRIMARY_ONLY), (CopyBug::DropEarly, COPIES_KEPT)] {
        assert!((1..=40).any(|seed| run_with(seed, bug).iter().any(|one| one.promise == invariant)), "{bug:?}");
    }
}

#[test]
#[ignore = "slow"]
fn mirrors_recover_in_many_seeds() {
    check_seeds_of_environment(run);
}

/// A cluster whose machines have 100 GiB of disk each.
pub fn cluster(seed: u64, machines: usize) -> TestCluster {
    let mut capacity = Resources::of(4_000, 8 * GIB);
    capacity.set(DISK_BYTES, 100 * GIB);
    TestCluster::with_capacity(seed, machines, &capacity)
}

/// A service with one replica, and with these volumes and their numbers of copies.
pub fn db(volumes: &[(&str, u8)]) -> ServiceSpec {
    let mut db = service(1, 100);
    volumes.iter().for_each(|(name, copies)| mount(&mut db, name, *copies));
    db
}

pub fn id_of(cluster: &TestCluster, name: &str) -> VolumeId {
    cluster.view(cluster.at).volume(name, None).unwrap().volume.id
}

pub fn holder(cluster: &TestCluster, name: &str) -> usize {
    cluster.world.machine_of(&cluster.view(cluster.at).volume(name, None).unwrap().owner).unwrap()
}

/// The machines that the register of a volume names as in sync, in order.
pub fn in_sync(cluster: &TestCluster, name: &str) -> Vec<usize> {
    let volume = cluster.view(cluster.at).volume(name, None).ok();
    let register = volume.and_then(|at| cluster.world.register_of(at.volume.id));
    let mut machines: Vec<usize> =
        register.iter().flat_map(|one| &one.in_sync).filter_map(|peer| cluster.world.machine_of(peer)).collect();
    machines.sort_unstable();
    machines
}

pub fn secondary(cluster: &TestCluster, name: &str) -> usize {
    in_sync(cluster, name).into_iter().find(|machine| *machine != holder(cluster, name)).unwrap()
}

/// Waits until a volume has this many copies in sync, and every peer knows.
pub fn synced(cluster: &mut TestCluster, name: &str, copies: usize) {
    cluster.wait("the copies are in sync", 60_000, |cluster| in_sync(cluster, name).len() == copies);
    cluster.run(3_000);
}

/// Deploys a service whose volume `data` has two copies. The client then uses a machine other than the primary.
pub fn mirrored(mut cluster: TestCluster, db: ServiceSpec) -> TestCluster {
    cluster.deploy("shop", vec![("db", db)]);
    synced(&mut cluster, DATA, 2);
    cluster.wait("the task runs", 60_000, |cluster| cluster.running("shop") > 0);
    cluster.at = secondary(&cluster, DATA);
    cluster
}

/// Waits until the only task of the app runs on a machine. Returns the time in ms.
pub fn runs_on(cluster: &mut TestCluster, machine: usize, within_ms: u64) -> u64 {
    cluster.wait("the task runs", within_ms, |cluster| cluster.containers(machine, "shop").len() == 1)
}

/// Sends a request, and returns its refusal.
pub fn refusal(cluster: &mut TestCluster, machine: usize, request: ClientRequest) -> Option<String> {
    cluster.world.answers.clear();
    cluster.world.submit(machine, 0, request);
    cluster.wait("the response", 5_000, |cluster| !cluster.world.answers.is_empty());
    cluster.world.answers.pop_front().unwrap().reply.err().map(|error| error.to_string())
}

fn promote(cluster: &mut TestCluster, machine: usize, accept_data_loss: bool) -> Option<String> {
    let scope = Scope::administrator("ada");
    refusal(cluster, machine, ClientRequest::PromoteCopy { scope, name: DATA.into(), accept_data_loss })
}

fn depart(cluster: &mut TestCluster, machine: usize) {
    let peer = cluster.world.machines[machine].id;
    cluster.world.machines[machine].departed = true;
    cluster.ask(Request::Depart { peer, force: true, last: None });
}

fn commits_during(cluster: &mut TestCluster, ms: u64) -> u64 {
    let before = cluster.world.counts.commits;
    cluster.run(ms);
    cluster.world.counts.commits - before
}

#[test]
fn a_task_follows_its_volume_at_once_whoever_stewards_it() {
    let mut was_steward = false;
    for seed in 1..=8 {
        let (lost_after_ms, on_heal) = (Some(0), OnHeal::KeepOriginal);
        let db = ServiceSpec { lost_after_ms, on_heal, image: SLOW_IMAGE.into(), ..db(&[("data", 2)]) };
        let mut cluster = mirrored(cluster(seed, 3), db);
        cluster.run(SLOW_PULL_MS);
        let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
        was_steward |= cluster.steward("shop") == old;
        assert_eq!(cluster.view(new).successor(&id_of(&cluster, DATA)), Some(cluster.world.machines[new].id));
        cluster.world.crash(old, true);
        runs_on(&mut cluster, new, 6_000);
        cluster.run(20_000);
        cluster.world.start(old);
        synced(&mut cluster, DATA, 2);
        assert_eq!((cluster.world.counts.containers, holder(&cluster, DATA)), (2, new), "SEED={seed}");
    }
    assert!(was_steward);
}

#[test]
fn an_idle_mirror_writes_no_records_and_a_busy_one_few() {
    let mut cluster = mirrored(cluster(1, 3), db(&[("data", 2)]));
    let (id, primary) = (id_of(&cluster, DATA), holder(&cluster, DATA));
    cluster.run(90_000);
    assert_eq!(commits_during(&mut cluster, 120_000), 0);
    let write = |cluster: &mut TestCluster| {
        cluster.world.alter_copy(primary, id, |report| report.used += 10 << 20);
        commits_during(cluster, 100)
    };
    let commits: u64 = (0..300).map(|_| write(&mut cluster)).sum();
    assert!((1..=12).contains(&commits), "{commits}");
}

#[test]
fn a_restart_of_the_daemons_changes_nothing() {
    let mut cluster = mirrored(cluster(2, 3), db(&[("data", 2)]));
    let register = cluster.world.register_of(id_of(&cluster, DATA)).cloned();
    for machine in 0..3 {
        // The machine is marked down meanwhile, but its copy still answers.
        cluster.world.crash(machine, false);
        cluster.run(15_000);
        cluster.world.start(machine);
        cluster.run(15_000);
    }
    assert_eq!(cluster.world.register_of(id_of(&cluster, DATA)).cloned(), register);
    assert_eq!((cluster.running("shop"), cluster.world.counts.containers), (1, 1));
}

#[test]
fn a_repaired_ledger_keeps_its_copy_and_a_backup_names_the_volume_once() {
    let mut cluster = mirrored(cluster(2, 3), db(&[("data", 2)]));
    let (id, machines) = (id_of(&cluster, DATA), in_sync(&cluster, DATA));
    for machine in machines.clone() {
        cluster.world.corrupt(machine, false);
        cluster.world.start(machine);
        cluster.wait("the repair", 60_000, |cluster| cluster.world.machines[machine].is_up());
        cluster.run(15_000);
        assert_eq!(cluster.view(machine).backup().volumes(), 1);
    }
    assert_eq!((id_of(&cluster, DATA), in_sync(&cluster, DATA), cluster.running("shop")), (id, machines, 1));
}

#[test]
fn a_clone_of_the_primary_runs_no_copy() {
    let mut cluster = TestCluster::with_spares(1, 3, 1);
    for machine in 0..3 {
        cluster.world.machines[machine].capacity.set(DISK_BYTES, 100 * GIB);
        cluster.world.crash(machine, false);
        cluster.world.start(machine);
    }
    cluster.run(10_000);
    let mut cluster = mirrored(cluster, db(&[("data", 2)]));
    let (id, machines, primary) = (id_of(&cluster, DATA), in_sync(&cluster, DATA), holder(&cluster, DATA));
    cluster.world.clone_machine(primary, 3, false);
    cluster.world.start(3);
    cluster.run(90_000);
    assert_eq!((cluster.world.copies_of(id), holder(&cluster, DATA)), (machines, primary));
    assert_eq!((cluster.running("shop"), cluster.world.counts.containers), (1, 1));
}

#[test]
fn an_isolated_primary_loses_its_task_when_it_returns() {
    let mut cluster = mirrored(cluster(3, 3), ServiceSpec { on_heal: OnHeal::KeepOriginal, ..db(&[("data", 2)]) });
    let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
    cluster.cut_off(old);
    runs_on(&mut cluster, new, TOLERANCE_MS + 4_000);
    assert_eq!(cluster.running("shop"), 2);
    cluster.world.network.mend_all();
    synced(&mut cluster, DATA, 2);
    assert_eq!(
        (cluster.running("shop"), cluster.containers(new, "shop").len(), cluster.world.counts.containers),
        (1, 1, 2)
    );
}

#[test]
fn the_copy_with_room_takes_over_and_the_next_one_if_it_cannot() {
    for has_quorum in [true, false] {
        let mut cluster = cluster(4, 5);
        cluster.deploy(
            "shop",
            vec![("db", ServiceSpec { reservations: Resources::of(2_000, GIB), ..db(&[("data", 3)]) })],
        );
        synced(&mut cluster, DATA, 3);
        let (id, old) = (id_of(&cluster, DATA), holder(&cluster, DATA));
        let successor =
            |cluster: &TestCluster| cluster.world.machine_of(&cluster.view(old).successor(&id).unwrap()).unwrap();
        let first = successor(&cluster);
        let second = in_sync(&cluster, DATA).into_iter().find(|one| ![old, first].contains(one)).unwrap();
        if has_quorum {
            let constraints = vec![format!("node.hostname == m{first}").parse().unwrap()];
            cluster.deploy("filler", vec![("main", ServiceSpec { constraints, ..service(1, 3_000) })]);
            cluster.wait("the other copy is preferred", 10_000, |cluster| successor(cluster) == second);
            cluster.run(2_000);
        } else {
            // The first keeps its connections to the other brains, but not to the lock group.
            cluster.world.block_lock_traffic(first);
        }
        cluster.at = second;
        cluster.world.crash(old, true);
        runs_on(&mut cluster, second, TOLERANCE_MS + 8_000);
    }
}

#[test]
fn copies_go_to_able_machines_in_other_racks() {
    let mut cluster = cluster(5, 6);
    (0..6).for_each(|machine| cluster.world.tell(machine, Input::CopySupport(Err("/dev/fuse is missing".into()))));
    cluster.run(1_000);
    cluster.deploy("shop", vec![("db", db(&[("data", 3)]))]);
    cluster.run(10_000);
    let explained = format!("{:?}", cluster.view(cluster.steward("shop")).explain(&Subject::of("shop")).unwrap());
    assert!(cluster.running("shop") == 0 && explained.contains("/dev/fuse is missing"), "{explained}");
    // The racks are r0, r1, r2, r0, r1 and r2.
    [0, 1, 3, 4, 5].into_iter().for_each(|machine| cluster.world.tell(machine, Input::CopySupport(Ok(()))));
    synced(&mut cluster, DATA, 3);
    let machines = in_sync(&cluster, DATA);
    let mut racks: Vec<usize> = machines.iter().map(|machine| machine % 3).collect();
    racks.sort_unstable();
    assert!(racks == [0, 1, 2] && machines.contains(&5), "{machines:?}");
    let reserved = cluster.view(0).machines().iter().filter(|row| row.disk_bytes_free == 90 * GIB).count();
    let obstacles = cluster.view(0).copy_obstacles(&id_of(&cluster, DATA));
    assert_eq!((reserved, obstacles), (3, vec![(cluster.world.machines[2].id, "/dev/fuse is missing".to_string())]));
}

#[test]
fn the_volumes_of_a_task_fail_over_together_unless_one_is_plain() {
    let mut together = mirrored(cluster(6, 5), db(&[("data", 2), ("log", 3)]));
    synced(&mut together, "shop/log", 3);
    let (old, new) = (holder(&together, DATA), secondary(&together, DATA));
    assert!(in_sync(&together, "shop/log").contains(&new));
    together.world.crash(old, true);
    runs_on(&mut together, new, TOLERANCE_MS + 4_000);

    let mut pinned = mirrored(cluster(6, 3), db(&[("data", 2), ("log", 0)]));
    let (id, old, new) = (id_of(&pinned, DATA), holder(&pinned, DATA), secondary(&pinned, DATA));
    assert_eq!(
        (pinned.view(new).successor(&id), pinned.view(new).pinning_volume(&id)),
        (None, Some("shop/log".into()))
    );
    pinned.world.crash(old, true);
    pinned.run(60_000);
    assert_eq!((pinned.running("shop"), holder(&pinned, DATA)), (0, old));
    pinned.ask(Request::VolumeRelease { name: "shop/log".into() });
    runs_on(&mut pinned, new, 15_000);
    assert_eq!(id_of(&pinned, DATA), id);
}

#[test]
fn with_two_machines_the_voter_is_the_primary() {
    for seed in 1..=4 {
        let mut cluster = cluster(seed, 2);
        let voter = cluster.world.machines[0].id;
        (0..2).for_each(|machine| cluster.world.tell(machine, Input::SoleVoter(Some(voter))));
        cluster.deploy(
            "filler",
            vec![(
                "main",
                ServiceSpec { constraints: vec!["node.hostname == m0".parse().unwrap()], ..service(1, 2_000) },
            )],
        );
        cluster.run(3_000);
        let mut cluster = mirrored(cluster, db(&[("data", 2)]));
        cluster.at = 0;
        cluster.world.crash(1, true);
        synced(&mut cluster, DATA, 1);
        assert_eq!((cluster.containers(0, "shop").len(), cluster.world.counts.containers), (1, 2));
    }
}

#[test]
fn a_lost_copy_is_replaced_after_ten_minutes_and_dropped_when_it_returns() {
    let mut cluster = mirrored(cluster(7, 4), db(&[("data", 2)]));
    let (id, lost) = (id_of(&cluster, DATA), secondary(&cluster, DATA));
    cluster.at = holder(&cluster, DATA);
    cluster.world.crash(lost, true);
    cluster.run(590_000);
    assert_eq!((in_sync(&cluster, DATA).len(), cluster.world.copies_of(id).len()), (1, 2));
    synced(&mut cluster, DATA, 2);
    cluster.world.start(lost);
    cluster.wait("the old copy is deleted", 30_000, |cluster| !cluster.world.copies_of(id).contains(&lost));
    cluster.run(3_000);
    assert_eq!((cluster.view(lost).own_volumes().len(), cluster.world.counts.containers), (0, 1));
}

#[test]
fn a_removed_machine_and_missing_files_are_replaced_at_once() {
    let mut cluster = mirrored(cluster(8, 5), db(&[("data", 2)]));
    let (id, old, new) = (id_of(&cluster, DATA), holder(&cluster, DATA), secondary(&cluster, DATA));
    assert_eq!(cluster.view(new).machine_dependents(&cluster.world.machines[old].id).warnings, [""; 0]);
    cluster.world.crash(old, true);
    depart(&mut cluster, old);
    runs_on(&mut cluster, new, 5_000);
    synced(&mut cluster, DATA, 2);
    let damaged = secondary(&cluster, DATA);
    cluster.world.alter_copy(damaged, id, |report| report.fault = Some(Fault::Missing));
    let is_rebuilt =
        |cluster: &TestCluster| in_sync(cluster, DATA).len() == 2 && !cluster.world.copies_of(id).contains(&damaged);
    cluster.wait("another machine has a copy", 15_000, is_rebuilt);
    assert_eq!(id_of(&cluster, DATA), id);
}

#[test]
fn a_mirror_with_more_copies_than_machines_says_so() {
    let mut cluster = cluster(5, 2);
    cluster.deploy("shop", vec![("db", db(&[("data", 3)]))]);
    synced(&mut cluster, DATA, 2);
    let problems = cluster.view(0).volume_list().volumes.remove(0).mirror.unwrap().problems.concat();
    assert!(problems.contains("2 of 3 copies in sync; every machine that is up already has a copy"), "{problems}");
}

#[test]
fn a_primary_with_a_full_disk_fails_over() {
    let mut cluster = mirrored(cluster(9, 3), db(&[("data", 2)]));
    let (id, old, new) = (id_of(&cluster, DATA), holder(&cluster, DATA), secondary(&cluster, DATA));
    cluster.world.alter_copy(old, id, |report| report.fault = Some(Fault::DiskFull));
    runs_on(&mut cluster, new, 3_000);
}

/// Lets the secondary fall behind, and then takes the primary down. Returns their machines, with the primary's first.
fn leave_only_a_stale_copy(cluster: &mut TestCluster) -> (usize, usize) {
    let (old, stale) = (holder(cluster, DATA), secondary(cluster, DATA));
    cluster.world.crash(stale, true);
    cluster.run(15_000);
    cluster.world.crash(old, true);
    cluster.world.start(stale);
    cluster.run(30_000);
    (old, stale)
}

#[test]
fn the_writes_that_a_forced_promotion_discards_are_set_aside_whenever_their_machine_returns() {
    for (machines, away_ms) in [(3, 0), (3, 900_000), (5, 20_000)] {
        let mut cluster = mirrored(cluster(10, machines), db(&[("data", 2)]));
        let id = id_of(&cluster, DATA);
        let (old, stale) = leave_only_a_stale_copy(&mut cluster);
        assert_eq!(promote(&mut cluster, stale, true), None);
        runs_on(&mut cluster, stale, 5_000);
        let advice = |cluster: &TestCluster| {
            let volume = cluster.view(stale).volume_list().volumes.remove(0);
            volume.mirror.unwrap().superseded.concat()
        };
        let promised = advice(&cluster);
        cluster.run(away_ms);
        cluster.world.start(old);
        cluster.wait("the copy is set aside", 60_000, |cluster| !cluster.world.copies_set_aside().is_empty());
        let [(machine, volume, number)] = cluster.world.copies_set_aside()[..] else { panic!("several copies") };
        assert_eq!((machine, volume), (old, id));
        assert!(promised.contains(&format!("volume restore {DATA} --from snap-{number:08x}")), "{promised}");
        synced(&mut cluster, DATA, 2);
        assert_eq!(advice(&cluster), "");
    }
}

#[test]
fn a_stale_copy_is_promoted_only_on_request_and_the_name_is_never_reused() {
    let mut cluster = mirrored(cluster(10, 5), db(&[("data", 2)]));
    let id = id_of(&cluster, DATA);
    let (old, stale) = leave_only_a_stale_copy(&mut cluster);
    let warnings = cluster.view(stale).machine_dependents(&cluster.world.machines[old].id).warnings.concat();
    assert!(warnings.contains("tasks wait after the removal") && !warnings.contains("empty"), "{warnings}");
    depart(&mut cluster, old);
    cluster.run(30_000);
    assert_eq!(cluster.running("shop"), 0);
    assert!(promote(&mut cluster, stale, false).unwrap().contains("--accept-data-loss"));
    assert_eq!(cluster.view(stale).plan_promotion(DATA, None, true), Ok(cluster.world.machines[stale].id));
    assert_eq!(promote(&mut cluster, stale, true), None);
    runs_on(&mut cluster, stale, 5_000);
    assert_eq!(id_of(&cluster, DATA), id);
}

#[test]
fn an_inconsistent_copy_is_neither_offered_nor_promoted() {
    let mut cluster = mirrored(cluster(10, 5), db(&[("data", 2)]));
    let id = id_of(&cluster, DATA);
    let (_, stale) = leave_only_a_stale_copy(&mut cluster);
    assert!(cluster.view(stale).remarks().concat().contains("--accept-data-loss"));
    cluster.world.alter_copy(stale, id, |report| (report.is_formatted, report.is_inconsistent) = (false, true));
    cluster.run(3_000);
    let remarks = cluster.view(stale).remarks().concat();
    assert!(remarks.contains("is inconsistent") && !remarks.contains("--accept-data-loss"), "{remarks}");
    assert!(promote(&mut cluster, stale, true).unwrap().contains("is inconsistent"));
}

#[test]
fn volumes_that_one_service_ties_together_are_created_on_one_machine() {
    for (seed, copies) in (1..=6).zip([2, 0].into_iter().cycle()) {
        let mut cluster = cluster(seed, 4);
        let service = |names: &[&str]| db(&Vec::from_iter(names.iter().map(|name| (*name, copies))));
        let (first, last) = (service(&["static"]), service(&["log"]));
        let (web, worker) = (service(&["static", "media"]), service(&["media", "log"]));
        cluster.deploy("shop", vec![("a", first), ("b", last), ("web", web), ("worker", worker)]);
        cluster.run(30_000);
        assert_eq!((cluster.running("shop"), cluster.world.counts.containers), (4, 4), "SEED={seed}");
    }
}

#[test]
fn a_promotion_and_a_drain_switch_over_and_keep_the_copies() {
    let mut pair = ServiceSpec { replicas: 2, ..db(&[("data", 2), ("log", 2)]) };
    pair.container.mounts.volumes.iter_mut().for_each(|mount| mount.read_only = true);
    let mut cluster = mirrored(cluster(11, 4), pair);
    let (machines, first, second) = (in_sync(&cluster, DATA), holder(&cluster, DATA), secondary(&cluster, DATA));
    let third = (0..4).find(|machine| !machines.contains(machine)).unwrap();
    assert!(promote(&mut cluster, third, false).unwrap().contains("has no copy"));
    assert_eq!(promote(&mut cluster, second, false), None);
    cluster.wait("the promotion", 5_000, |cluster| cluster.containers(second, "shop").len() == 2);
    cluster.run(3_000);
    let report = cluster.view(first).drain_report(&cluster.world.machines[second].id);
    assert_eq!((report.moving, report.warnings), (2, vec![]));
    cluster.ask(Request::Drain { on: true });
    cluster.wait("the drain", 10_000, |cluster| cluster.containers(first, "shop").len() == 2);
    cluster.run(700_000);
    assert_eq!((in_sync(&cluster, DATA), cluster.world.counts.containers), (machines, 6));
}

#[test]
fn a_repeated_promotion_without_a_machine_does_not_switch_back() {
    let mut cluster = mirrored(cluster(11, 3), db(&[("data", 2)]));
    let (first, second) = (holder(&cluster, DATA), secondary(&cluster, DATA));
    let all_choose = |cluster: &TestCluster, machine: usize| {
        (0..3).all(|at| cluster.view(at).plan_promotion(DATA, None, false) == Ok(cluster.world.machines[machine].id))
    };
    let is_marked =
        |cluster: &TestCluster| cluster.view(first).volume_list().volumes.remove(0).mirror.unwrap().is_newly_promoted;
    assert!(all_choose(&cluster, second) && !is_marked(&cluster));
    assert_eq!(promote(&mut cluster, second, false), None);
    runs_on(&mut cluster, second, 5_000);
    synced(&mut cluster, DATA, 2);
    cluster.run(5_000);
    assert!(all_choose(&cluster, second) && is_marked(&cluster));
    cluster.run(600_000);
    assert!(all_choose(&cluster, first) && !is_marked(&cluster));
}

#[test]
fn a_drain_of_mirrored_replicas_keeps_their_budget() {
    let mut cluster = cluster(12, 3);
    let mut replicas = ServiceSpec { replicas: 6, ..db(&[("data-{{.Task.Slot}}", 2)]) };
    replicas.rollout.max_unavailable = Some(1);
    cluster.deploy("shop", vec![("db", replicas)]);
    (1..=6).for_each(|slot| synced(&mut cluster, &format!("{DATA}-{slot}"), 2));
    assert_eq!(cluster.by_machine("shop"), [2, 2, 2]);
    cluster.ask(Request::Drain { on: true });
    cluster.wait("the drain", 30_000, |cluster| {
        assert!(cluster.running("shop") >= 5, "{:?}", cluster.by_machine("shop"));
        cluster.running("shop") == 6 && cluster.containers(0, "shop").is_empty()
    });
}

#[test]
fn a_shutdown_hands_over_before_the_machine_is_marked_down() {
    let mut cluster = mirrored(cluster(13, 3), db(&[("data", 2)]));
    let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
    let until = cluster.world.wall_ms() + 60_000;
    cluster.world.call(old, Request::ShutDown).unwrap().unwrap();
    cluster.world.call(old, Request::Restarting { until }).unwrap().unwrap();
    cluster.wait("the task ends", 10_000, |cluster| cluster.world.machines[old].executor.live.is_empty());
    cluster.run(50);
    cluster.world.crash(old, true);
    runs_on(&mut cluster, new, 6_000);
}

#[test]
fn copies_are_scrubbed_on_request_and_every_month() {
    let mut cluster = mirrored(cluster(14, 3), db(&[("data", 2)]));
    let (id, machines) = (id_of(&cluster, DATA), in_sync(&cluster, DATA));
    let since = |cluster: &TestCluster| {
        machines.iter().map(|at| cluster.world.copy_order(*at, id).unwrap().scrub_since).min().unwrap()
    };
    assert_eq!(since(&cluster), 0);
    let request = ClientRequest::ScrubVolume { scope: Scope::administrator("ada"), name: DATA.into() };
    assert_eq!(refusal(&mut cluster, machines[0], request), None);
    cluster.wait("both copies scrub", 35_000, |cluster| since(cluster) > 0);
    let requested = since(&cluster);
    cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms += 31 * 86_400_000);
    cluster.wait("a month has passed", 35_000, |cluster| since(cluster) > requested + 29 * 86_400_000);
}

#[test]
fn a_forecast_fails_over() {
    for machines in [3, 2] {
        let cluster = mirrored(cluster(15, machines), db(&[("data", 2)]));
        let (old, new) = (holder(&cluster, DATA), secondary(&cluster, DATA));
        let what_if = WhatIf { lose: vec![format!("m{old}")], ..WhatIf::default() };
        let forecast = foresee(&cluster.view(new).snapshot(), &what_if).unwrap();
        // Of two machines, only m0 votes.
        let moves: Vec<String> = forecast.moves.iter().map(|one| format!("{one:?}")).collect();
        assert_eq!(
            moves.iter().any(|one| one.contains(&format!("\"m{new}\""))),
            machines == 3 || new == 0,
            "{forecast:?}"
        );
    }
}
