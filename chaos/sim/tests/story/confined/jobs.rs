//! Tests the confined claims of jobs.

use rialto_protocol::base::injected_bug::ConfinementBug;
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::{Batch, Condition, OnLost, PortSpec, Resources, Restart, ServiceSpec};
use rialto_protocol::wire::PeerMessage;
use rialto_protocol::wire::runs::RunMessage;
use rialto_sim::World;
use rialto_sim::pools::{Pools, quick_pool};
use rialto_sim::test_cluster::service;

use super::fixture::{Cluster, job, listing, lookup};

fn cluster_with(seed: u64, bug: Option<ConfinementBug>) -> Cluster {
    let mut cluster = Cluster::of(World::new(seed, 8), true, bug);
    cluster.announce();
    cluster
}

fn started(seed: u64, bug: Option<ConfinementBug>, work: ServiceSpec) -> Cluster {
    let (mut cluster, count) = (cluster_with(seed, bug), work.replicas as usize);
    cluster.deploy("job", vec![("main", work)]);
    cluster.step_until("all tasks run", |cluster| cluster.running("job") == count);
    cluster.run(300);
    cluster
}

fn done(cluster: &Cluster, at: usize) -> usize {
    cluster.tasks(at, "job").iter().filter(|row| row.done && row.exit_code == Some(0)).count()
}

fn finish(cluster: &mut Cluster, count: usize) {
    let until_ms = cluster.world.now_ms() + 120_000;
    while cluster.up().into_iter().any(|at| done(cluster, at) < count) {
        assert!(cluster.world.now_ms() < until_ms, "{:?}", cluster.tasks(cluster.up()[0], "job"));
        cluster.run(250);
    }
}

fn claims_at(cluster: &Cluster, at: usize) -> usize {
    cluster.view(at).claims("job").len()
}

/// The peers that know all claims of the job, or else those that do not.
fn peers(cluster: &Cluster, count: usize, knows_all: bool) -> Vec<usize> {
    cluster.up().into_iter().filter(|at| (claims_at(cluster, *at) == count) == knows_all).collect()
}

#[test]
fn short_tasks_leave_only_their_outcomes_in_the_ledger() {
    let mut cluster = cluster_with(1, None);
    let first = ServiceSpec { batch: Batch { parallelism: 16, ..Batch::default() }, ..job(60, 500) };
    let depends_on = [("main".to_string(), Condition::ServiceCompletedSuccessfully)].into();
    cluster.deploy("job", vec![("main", first), ("then", ServiceSpec { depends_on, ..job(4, 100) })]);
    finish(&mut cluster, 64);
    cluster.run(15_000);
    assert_eq!((cluster.starts("job"), cluster.confined_claims(), cluster.replicated_claims(0)), (64, 64, 0));
    assert!(cluster.replicated(0) < 12, "{} changes and events", cluster.replicated(0));
    assert_eq!(peers(&cluster, 64, true).len(), 3, "the holders");

    cluster.run(11 * 60_000);
    assert_eq!(cluster.machines().map(|at| claims_at(&cluster, at)).sum::<usize>(), 64, "only the machines have them");
    cluster.run(50 * 60_000);
    assert_eq!((cluster.starts("job"), cluster.confined_claims(), claims_at(&cluster, 0)), (64, 0, 0));
    assert_eq!((cluster.replicated_claims(0), done(&cluster, 0)), (0, 64));
}

/// An app file gives each service an implicit port.
#[test]
fn a_job_from_an_app_file_is_confined() {
    let text = "services: {main: {image: host, command: [sleep, '500'], x-rialto: {count: 4, retries: 2}}}";
    let main = compose::parse(text, "compose.yaml").unwrap().spec.services["main"].clone();
    let mut cluster = cluster_with(1, None);
    cluster.deploy("job", vec![("main", main)]);
    finish(&mut cluster, 4);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0)), (4, 0));
}

#[test]
fn claims_that_other_machines_need_are_replicated() {
    let web = PortSpec { container: 80, ..PortSpec::default() };
    let after_start = [("other".to_string(), Condition::ServiceStarted)].into();
    for services in [
        vec![("main", ServiceSpec { ports: vec![web], ..job(4, 5_000) })],
        vec![("main", ServiceSpec { on_lost: OnLost::Retry(0), ..job(4, 5_000) })],
        vec![("main", job(3, 5_000)), ("web", service(1, 10))],
        vec![("main", ServiceSpec { depends_on: after_start, ..job(2, 5_000) }), ("other", job(2, 5_000))],
    ] {
        let mut cluster = cluster_with(2, None);
        cluster.deploy("job", services.clone());
        cluster.run(3_000);
        assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0)), (0, 4), "{services:?}");
    }
}

#[test]
fn a_claim_is_published_when_it_lasts_fails_or_must_be_counted() {
    let mut cluster = started(3, None, job(8, 60_000));
    cluster.run(8_000);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0)), (8, 0));
    cluster.run(3_000);
    assert_eq!((cluster.confined_claims(), peers(&cluster, 8, true).len()), (0, 8));

    let mut cluster = cluster_with(3, None);
    let command = vec!["until".into(), "2".into(), "true".into()];
    cluster.deploy("job", vec![("main", ServiceSpec { command, restart: Restart::OnFailure, ..job(4, 0) })]);
    finish(&mut cluster, 4);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0), cluster.starts("job")), (0, 8, 8));

    let mut cluster = started(3, None, job(8, 60_000));
    let mut quota = Quota::default();
    quota.limit = Resources::of(100_000, 1 << 30);
    cluster.set_quota("default", quota);
    cluster.run(1_000);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0)), (0, 8));

    let mut cluster = started(3, None, job(8, 60_000));
    let busiest = cluster.machines().max_by_key(|at| cluster.containers(*at, "job").len()).unwrap();
    let tasks = cluster.containers(busiest, "job").len();
    cluster.world.call(busiest, Request::Drain { on: true }).unwrap().unwrap();
    cluster.run(1_000);
    assert_eq!(cluster.replicated_claims(0), tasks);
}

#[test]
fn waiting_tasks_end_confinement_only_beside_a_pool() {
    for (has_pool, expected) in [(false, 4), (true, 0)] {
        let mut cluster = cluster_with(3, None);
        if has_pool {
            let spec = quick_pool("cloud", 1, Resources::of(1_000, 1 << 30));
            Pools::new(&mut cluster.world, 3).define(&mut cluster.world, 0, &spec).unwrap();
        }
        cluster.deploy("huge", vec![("main", service(1, 1_000_000))]);
        cluster.run(3_000);
        cluster.deploy("job", vec![("main", job(4, 5_000))]);
        cluster.run(2_000);
        assert_eq!((cluster.running("job"), cluster.confined_claims()), (4, expected));
    }
}

#[test]
fn the_status_counts_the_tasks_that_its_peer_does_not_hold_as_pending() {
    let cluster = started(3, None, job(8, 60_000));
    for at in cluster.machines() {
        let (status, held) = (cluster.view(at).status(), claims_at(&cluster, at) as u32);
        assert_eq!((status.tasks_running, status.tasks_pending), (held, 8 - held));
    }
    assert_eq!(peers(&cluster, 8, false).len(), 5);
}

#[test]
fn a_removal_stops_confined_tasks() {
    let mut cluster = started(4, None, job(8, 60_000));
    let change = rialto_protocol::base::ids::ChangeId([99; 16]);
    cluster.ask(Request::Remove { change, author: "ada".into(), app: "job".into() });
    cluster.wait("the tasks stop", 3_000, |cluster| cluster.running("job") == 0);
}

#[test]
fn a_lookup_shows_the_tasks_at_any_peer_and_follows_them() {
    let work = ServiceSpec { batch: Batch { parallelism: 12, ..Batch::default() }, ..job(24, 3_000) };
    let mut cluster = cluster_with(5, None);
    cluster.deploy("job", vec![("main", work)]);
    cluster.run(1_500);
    let [follower, lister, late, ..] = peers(&cluster, 12, false)[..] else { panic!("too many holders") };
    let running = |cluster: &Cluster, at| cluster.tasks(at, "job").iter().filter(|row| row.state == "running").count();
    cluster.call(follower, lookup("job")).unwrap();
    cluster.call(lister, listing(None)).unwrap();
    assert_eq!((running(&cluster, follower), running(&cluster, lister)), (12, 12));

    finish(&mut cluster, 24);
    cluster.run(1_000);
    assert_eq!((claims_at(&cluster, follower), running(&cluster, follower), running(&cluster, lister)), (24, 0, 0));

    // Only the machines still have the claims, which lead to the logs.
    cluster.run(11 * 60_000);
    let known = claims_at(&cluster, late);
    let slot = (1..=24).map(|slot| format!("job.main.{slot}")).find(|task| cluster.view(late).claims(task).is_empty());
    cluster.call(late, lookup(&slot.unwrap())).unwrap();
    assert_eq!(claims_at(&cluster, late), known + 1);
    cluster.call(late, lookup("job")).unwrap();
    assert_eq!(claims_at(&cluster, late), 24);
}

#[test]
fn lost_reports_only_delay_a_job() {
    let mut cluster = cluster_with(6, None);
    cluster.world.network.drops = Some(|message| matches!(message, PeerMessage::Run(RunMessage::HoldClaims { .. })));
    cluster.deploy("job", vec![("main", job(16, 500))]);
    finish(&mut cluster, 16);
    assert_eq!(cluster.starts("job"), 16);
}

/// Takes all three holders down while the tasks run. Returns how many tasks start again without having been lost.
fn repeats_without_the_holders(bug: Option<ConfinementBug>, are_lost: bool) -> usize {
    let mut cluster = started(7, bug, job(16, 6_000));
    let holders = peers(&cluster, 16, true);
    let on_holders: usize = holders.iter().map(|at| cluster.containers(*at, "job").len()).sum();
    assert!(holders.len() == 3 && on_holders < 16, "{holders:?}");
    for at in holders {
        cluster.world.crash(at, are_lost);
        if !are_lost {
            cluster.start(at);
        }
    }
    finish(&mut cluster, 16);
    cluster.starts("job") - 16 - if are_lost { on_holders } else { 0 }
}

#[test]
fn a_new_steward_waits_for_the_claims_of_the_last() {
    assert_eq!([true, false].map(|are_lost| repeats_without_the_holders(None, are_lost)), [0, 0]);
    assert!(repeats_without_the_holders(Some(ConfinementBug::PlaceEarly), false) > 0);
}

/// A task finishes, and its machine dies before the steward has recorded that. The steward then restarts, and another
/// peer that was no holder takes over. Returns the number of starts.
fn starts_after_machine_and_holders_fail(bug: Option<ConfinementBug>) -> usize {
    let has_roles = |cluster: &Cluster| {
        let machine = cluster.by_machine("job").iter().position(|count| *count == 1).unwrap();
        peers(cluster, 1, true).len() == 4 && machine != cluster.steward("job")
    };
    let mut cluster = (8..30).map(|seed| started(seed, bug, job(1, 2_000))).find(has_roles).unwrap();
    let (steward, machine) = (cluster.steward("job"), cluster.by_machine("job").iter().position(|n| *n == 1).unwrap());
    let successors: Vec<usize> =
        peers(&cluster, 1, true).into_iter().filter(|at| ![steward, machine].contains(at)).collect();
    cluster.world.pause(steward, 60_000);
    cluster.step_until("the end is reported", |cluster| {
        successors.iter().all(|at| cluster.tasks(*at, "job").iter().any(|row| row.state == "exited"))
    });
    [steward, machine].into_iter().for_each(|at| cluster.kill(at));
    for at in successors {
        cluster.world.call(at, Request::Drain { on: true }).unwrap().unwrap();
    }
    finish(&mut cluster, 1);
    cluster.starts("job")
}

#[test]
fn finished_work_does_not_run_again_after_its_machine_and_its_steward_die() {
    assert_eq!(starts_after_machine_and_holders_fail(None), 1);
    assert_eq!(starts_after_machine_and_holders_fail(Some(ConfinementBug::RelayNothing)), 2);
}

#[test]
fn restarts_of_all_daemons_repeat_no_task() {
    for after_ms in [0, 700, 1_200, 12_000] {
        let mut cluster = started(9, None, job(16, 1_200));
        cluster.run(after_ms);
        cluster.machines().for_each(|at| cluster.world.crash(at, false));
        cluster.start_all();
        finish(&mut cluster, 16);
        cluster.run(20_000);
        assert_eq!(cluster.starts("job"), 16, "after {after_ms} ms");
        assert_eq!(cluster.confined_claims() + cluster.replicated_claims(0), 16);
    }
}

#[test]
fn the_tasks_of_a_dead_machine_are_replaced_after_the_usual_delay() {
    let mut cluster = started(10, None, job(16, 3_000));
    let is_victim = |at: &usize| *at != cluster.steward("job") && !cluster.containers(*at, "job").is_empty();
    let victim = cluster.machines().rev().find(is_victim).unwrap();
    let lost = cluster.containers(victim, "job").len();
    cluster.kill(victim);
    cluster.run(25_000);
    assert_eq!(cluster.starts("job"), 16);
    finish(&mut cluster, 16);
    assert_eq!(cluster.starts("job"), 16 + lost);
    cluster.run(2_000);
    cluster.world.network.captured = Some(Vec::new());
    cluster.run(10_000);
    let is_about_claims = |(.., message): &(_, _, PeerMessage)| matches!(message, PeerMessage::Run(_));
    assert_eq!(cluster.world.network.captured.take().unwrap().into_iter().find(is_about_claims), None);
}

#[test]
fn a_large_cluster_confines_the_tasks_beyond_its_rate() {
    let mut cluster = Cluster::of(World::new(11, 16), false, None);
    let work = |count| ServiceSpec { batch: Batch { parallelism: 200, ..Batch::default() }, ..job(count, 500) };
    cluster.deploy("small", vec![("main", work(300))]);
    cluster.run(5_000);
    assert_eq!((cluster.starts("small"), cluster.confined_claims()), (300, 0));
    cluster.deploy("job", vec![("main", work(1_500))]);
    finish(&mut cluster, 1_500);
    assert_eq!(cluster.starts("job"), 1_500);
    assert!(cluster.confined_claims() > 600, "{}", cluster.confined_claims());
}
