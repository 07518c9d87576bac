//! Tests confined runs, which are single runs whose records only a few holders have, and confined claims.
//!
//! - `jobs`, `frameworks`: the confined claims of their tasks.
//! - `fixture`: the cluster and the runs.
//! - `faults`: the loss and the return of holders.
//! - `trial`: random runs under random faults.

mod faults;
mod fixture;
mod frameworks;
mod jobs;
mod trial;

use rialto_protocol::base::codec::encode;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::{Resources, Restart, ServiceSpec};
use rialto_protocol::wire::runs::RunMessage;
use rialto_protocol::wire::{PeerIncoming, PeerMessage};
use rialto_sim::World;
use rialto_sim::invariants::convergence;

use self::fixture::{Cluster, KEPT_MS, Run, listing, task};

/// Waits until a run is in the ledger and no longer confined.
fn expect_published(cluster: &mut Cluster, run: &Run) {
    cluster.step_until("the publication", |cluster| cluster.holders(run).is_empty());
    cluster.wait("all peers agree", 10_000, |cluster| convergence::agree(&cluster.world));
    assert!(cluster.machines().all(|at| !cluster.rows(at, run).is_empty()));
    assert_eq!(cluster.view(0).conflicts(None), [""; 0]);
}

#[test]
fn only_the_holders_learn_of_a_short_run_and_they_forget_it() {
    let (mut cluster, run) = (Cluster::new(1), Run::new("short", task(500)));
    cluster.world.network.captured = Some(Vec::new());
    assert_eq!(cluster.submit(0, &run), 3);
    assert!(cluster.holders(&run).len() >= 3);
    cluster.run(5_000);
    let holders = cluster.holders(&run);
    assert!(holders.len() <= 6, "{holders:?}");
    for at in cluster.machines() {
        let exit_code = cluster.outcome(at, &run).and_then(|row| row.exit_code);
        assert_eq!(exit_code, holders.contains(&at).then_some(0), "m{at}");
        assert_eq!(cluster.view(at).app("short").is_some(), holders.contains(&at));
        assert_eq!(cluster.replicated(at), 0);
        assert!(cluster.view(at).confines_runs());
    }
    let sent = cluster.world.network.captured.replace(Vec::new()).unwrap();
    assert!(sent.len() <= 80, "{} messages", sent.len());
    for (_, _, message) in sent {
        assert_eq!(PeerMessage::receive(&encode(&message)).unwrap(), PeerIncoming::Message(message));
    }

    cluster.run(KEPT_MS);
    assert_eq!(cluster.in_stage(&run, "expired"), holders);
    cluster.run(KEPT_MS + 60_000);
    assert_eq!(cluster.remains(), [""; 0]);
    assert!(cluster.world.machines.iter().all(|machine| machine.executor.exits.is_empty()));
    assert_eq!((cluster.starts("short"), cluster.world.network.captured.take()), (1, Some(Vec::new())));
}

#[test]
fn every_run_is_acknowledged_with_three_copies() {
    // Among four peers, the ranks by ID and by name often select the same two.
    let mut cluster = Cluster::of(World::new(1, 4), true, None);
    for number in 0..40 {
        assert_eq!(cluster.submit(number % 4, &Run::new(&format!("run-{number}"), task(1))), 3, "run-{number}");
    }
}

#[test]
fn a_long_run_is_published() {
    let (mut cluster, run) = (Cluster::new(2), Run::new("long", task(30_000)));
    cluster.submit(0, &run);
    cluster.run(9_000);
    assert_eq!(cluster.replicated(0), 0);
    expect_published(&mut cluster, &run);
    assert_eq!(cluster.running("long"), 1);
    let events = cluster.view(0).events("long");
    assert!(!events.is_empty() && cluster.machines().all(|at| cluster.view(at).events("long") == events));
    assert_eq!(cluster.view(0).history("long", true).unwrap().revisions.len(), 1);
    cluster.run(25_000);
    assert!(cluster.machines().all(|at| cluster.outcome(at, &run).is_some_and(|row| row.exit_code == Some(0))));
    cluster.run(3 * KEPT_MS);
    assert_eq!((cluster.starts("long"), cluster.remains()), (1, Vec::new()));
}

#[test]
fn a_pending_run_is_published_and_starts_when_capacity_is_free() {
    let mut cluster = Cluster::new(3);
    cluster.deploy("filler", vec![("web", rialto_sim::test_cluster::service(8, 3_000))]);
    cluster.wait("the machines are full", 30_000, |cluster| cluster.running("filler") == 8);
    let run = Run::new("large", ServiceSpec { reservations: Resources::of(2_000, 1 << 20), ..task(100) });
    cluster.submit(1, &run);
    expect_published(&mut cluster, &run);
    assert!(cluster.machines().all(|at| cluster.rows(at, &run)[0].state == "pending"));
    cluster.scale("filler", 7);
    cluster.run(10_000);
    assert!(cluster.machines().all(|at| cluster.outcome(at, &run).is_some()));
    assert_eq!(cluster.starts("large"), 1);
}

#[test]
fn an_edit_at_any_peer_publishes_a_run() {
    for is_at_holder in [true, false] {
        let (mut cluster, run) = (Cluster::new(4), Run::new("edited", task(8_000)));
        cluster.submit(0, &run);
        cluster.run(1_000);
        let (at, began_ms) = (if is_at_holder { 0 } else { cluster.outsider(&run) }, cluster.world.now_ms());
        assert_eq!(cluster.change(at, &run, run.scale(2)), 3);
        expect_published(&mut cluster, &run);
        cluster.wait("the second task", 5_000, |cluster| cluster.running("edited") == 2);
        assert!(cluster.world.now_ms() < began_ms + 7_000, "the first task has not ended");
        cluster.run(20_000);
        assert_eq!(cluster.starts("edited"), 2);
    }
}

#[test]
fn a_drain_publishes_the_runs_of_its_machine() {
    let (mut cluster, run) = (Cluster::new(5), Run::new("drained", task(8_000)));
    cluster.submit(0, &run);
    let machine = cluster.machine_of(&run);
    cluster.call(machine, Request::Drain { on: true }.into()).unwrap();
    expect_published(&mut cluster, &run);
    cluster.run(60_000);
    assert!(cluster.machines().all(|at| cluster.outcome(at, &run).is_some_and(|row| row.exit_code == Some(0))));
}

#[test]
fn a_removal_at_any_peer_stops_a_run_without_publishing_it() {
    for is_at_holder in [true, false] {
        let (mut cluster, run) = (Cluster::new(6), Run::new("unwanted", task(60_000)));
        cluster.submit(0, &run);
        cluster.run(1_000);
        let at = if is_at_holder { 0 } else { cluster.outsider(&run) };
        assert_eq!(cluster.change(at, &run, run.remove()), 3);
        cluster.wait("the stop", 5_000, |cluster| cluster.all().is_empty());
        cluster.run(15_000);
        for at in cluster.machines() {
            assert_eq!(cluster.submit(at, &run), 0, "a retry changes nothing");
            assert_eq!((cluster.view(at).app("unwanted"), cluster.replicated(at)), (None, 0));
        }
        cluster.run(2 * KEPT_MS + 60_000);
        assert_eq!((cluster.starts("unwanted"), cluster.remains()), (1, Vec::new()));
    }
}

#[test]
fn a_failing_run_is_retried_until_it_succeeds() {
    let command = ["until", "3", "true"].map(String::from).into();
    let run = Run::new("flaky", ServiceSpec { command, restart: Restart::OnFailure, ..task(0) });
    let mut cluster = Cluster::new(7);
    cluster.submit(0, &run);
    cluster.run(60_000);
    let outcome = cluster.fetch_outcome(7, &run).unwrap();
    assert_eq!((outcome.exit_code, outcome.attempt, cluster.starts("flaky")), (Some(0), 3, 3));
}

#[test]
fn a_retry_at_another_peer_starts_nothing() {
    // The retry comes while the task runs, after its end, and after the run has expired.
    for (after_ms, looks_up) in [0, 5_000, KEPT_MS + 10_000].into_iter().flat_map(|ms| [(ms, true), (ms, false)]) {
        let (mut cluster, run) = (Cluster::new(8), Run::new("retried", task(2_000)));
        cluster.submit(0, &run);
        cluster.run(after_ms);
        let at = cluster.outsider(&run);
        if looks_up {
            assert_eq!(cluster.submit(at, &run), 0);
        } else {
            cluster.call(at, run.deploy()).unwrap();
        }
        cluster.run(40_000);
        assert_eq!(cluster.starts("retried"), 1, "after {after_ms} ms, with a lookup: {looks_up}");
        assert_eq!(cluster.outcome(at, &run).is_some(), after_ms < KEPT_MS);
    }
}

#[test]
fn lookups_and_listings_show_what_a_holder_shows() {
    let mut cluster = Cluster::new(9);
    let runs: Vec<Run> = (0..12).map(|number| Run::new(&format!("run-{number}"), task(100))).collect();
    runs.iter().for_each(|run| _ = cluster.submit(0, run));
    cluster.run(5_000);
    let shown = |cluster: &Cluster, at: usize, run: &Run| {
        let (view, name) = (cluster.view(at), &run.app.name);
        (cluster.rows(at, run), view.app(name), view.events(name), view.history(name, true))
    };
    let at = cluster.outsider(&runs[0]);
    assert!(cluster.fetch_outcome(at, &runs[0]).is_some());
    assert_eq!(shown(&cluster, at, &runs[0]), shown(&cluster, 0, &runs[0]));

    let (at, own) = (7, cluster.view(7).apps().len());
    assert!(own < runs.len());
    cluster.call(at, listing(None)).unwrap();
    runs.iter().for_each(|run| assert_eq!(shown(&cluster, at, run), shown(&cluster, 0, run)));
    cluster.run(61_000);
    let held = runs.iter().filter(|run| cluster.stored(at, run).is_some()).count();
    assert!(held <= own && cluster.view(at).apps().len() == held, "the borrowed runs are dropped");
    assert_eq!(cluster.world.counts.containers, 12);
}

#[test]
fn a_peer_follows_an_unfinished_run_to_its_end() {
    for ms in [3_000, 15_000] {
        let (mut cluster, run) = (Cluster::new(10), Run::new("followed", task(ms)));
        cluster.submit(0, &run);
        cluster.run(1_000);
        let at = cluster.outsider(&run);
        cluster.call(at, run.lookup()).unwrap();
        assert_eq!(cluster.rows(at, &run)[0].state, "running");
        cluster.run(ms);
        assert_eq!(cluster.outcome(at, &run).and_then(|row| row.exit_code), Some(0));
    }
}

#[test]
fn a_steward_that_has_listed_a_run_before_it_holds_it_places_it() {
    let (mut cluster, run) = (Cluster::new(11), Run::new("listed", task(100)));
    let mut probe = Cluster::new(11);
    probe.submit(0, &run);
    let steward = probe.steward("listed");
    let at = (steward + 1) % 8;
    // The first run announces confinement.
    cluster.submit(at, &Run::new("first", task(1)));
    cluster.run(2_000);
    cluster.world.network.cut(at, steward);
    cluster.submit(at, &run);
    cluster.world.network.mend_all();
    cluster.call(steward, listing(None)).unwrap();
    assert!(cluster.view(steward).app("listed").is_some() && cluster.stored(steward, &run).is_none());
    cluster.wait("the start", 10_000, |cluster| cluster.starts("listed") == 1);
}

#[test]
fn a_namespace_fetches_only_its_own_runs() {
    let mut cluster = Cluster::new(12);
    cluster.set_quota("blue", Quota::default());
    let (ours, theirs) = (Run::in_namespace("blue", "job", task(1)), Run::new("job", task(1)));
    let other = Run::new("other", task(1));
    [&ours, &theirs, &other].into_iter().for_each(|run| _ = cluster.submit(0, run));
    cluster.run(5_000);
    let at = cluster.outsider(&ours);
    cluster.world.network.captured = Some(Vec::new());
    cluster.call(at, ours.lookup()).unwrap();
    cluster.call(at, listing(Some("blue"))).unwrap();
    for (_, _, message) in cluster.world.network.captured.take().unwrap() {
        if let PeerMessage::Run(RunMessage::RunsFound { runs, .. }) = message {
            assert!(runs.iter().all(|run| run.app == ours.app));
        }
    }
    cluster.call(at, listing(None)).unwrap();
    assert_eq!((cluster.view(at).in_namespace("blue").apps().len(), cluster.view(at).apps().len()), (1, 2));
    assert_ne!(cluster.outcome(at, &ours).unwrap().claim, cluster.outcome(at, &theirs).unwrap().claim);
}

#[test]
fn a_new_namespace_inherits_no_run_from_a_removed_one() {
    for ms in [100, 60_000] {
        let (mut cluster, run) = (Cluster::new(13), Run::in_namespace("blue", "old", task(ms)));
        cluster.set_quota("blue", Quota::default());
        cluster.submit(0, &run);
        cluster.run(2_000);
        // This peer does not know that the namespace has a run. One holder misses the removal.
        let (at, away) = (cluster.outsider(&run), *cluster.holders(&run).last().unwrap());
        cluster.world.crash(away, false);
        assert_eq!(cluster.call(at, Request::RemoveNamespace { name: "blue".into() }.into()), Ok(Reply::Done));
        cluster.run(1_000);
        cluster.set_quota("blue", Quota::default());
        cluster.start(away);
        cluster.run(20_000);
        for at in cluster.machines() {
            cluster.call(at, listing(Some("blue"))).unwrap();
            cluster.call(at, run.lookup()).unwrap();
            let view = cluster.view(at).in_namespace("blue");
            assert!(view.apps().is_empty() && view.events("old").is_empty() && cluster.rows(at, &run).is_empty());
        }
        assert_eq!((cluster.starts("old"), cluster.running_in("blue")), (1, 0));
    }
}

#[test]
fn a_quota_prevents_confinement_and_publishes_the_unfinished_runs() {
    let mut cluster = Cluster::new(14);
    cluster.set_quota("blue", Quota::default());
    let [before, after] = ["before", "after"].map(|name| Run::in_namespace("blue", name, task(8_000)));
    cluster.submit(0, &before);
    assert!(!cluster.holders(&before).is_empty());
    let mut quota = Quota::default();
    quota.limit = Resources::of(1_000, 1 << 30);
    cluster.set_quota("blue", quota);
    assert_eq!(cluster.submit(0, &after), 3);
    cluster.run(2_000);
    assert!(cluster.holders(&before).is_empty() && cluster.machines().all(|at| cluster.stored(at, &after).is_none()));
    for run in [before, after] {
        assert!(cluster.machines().all(|at| cluster.rows(at, &run)[0].state == "running"));
    }
}

#[test]
fn an_older_peer_prevents_confinement() {
    let mut world = World::new(15, 4);
    world.earlier.insert(3);
    let (mut cluster, run) = (Cluster::of(world, true, None), Run::new("plain", task(100)));
    assert_eq!(cluster.submit(0, &run), 3);
    cluster.run(3_000);
    for at in cluster.machines() {
        assert!(cluster.stored(at, &run).is_none() && !cluster.view(at).confines_runs());
        assert!(cluster.outcome(at, &run).is_some());
    }
}

/// Submits a burst of runs to peers that decide for themselves. Returns how many of the last 20 are confined.
fn confined_after_a_burst(machines: usize) -> usize {
    const RUNS: usize = 240;
    let mut cluster = Cluster::of(World::new(16, machines), false, None);
    let runs: Vec<Run> = (0..RUNS).map(|number| Run::new(&format!("run-{number}"), task(1))).collect();
    for (number, run) in runs.iter().enumerate() {
        cluster.world.submit(number % machines, 1, run.deploy());
        cluster.run(20);
    }
    cluster.run(3_000);
    let count = |runs: &[Run]| runs.iter().filter(|run| !cluster.holders(run).is_empty()).count();
    assert_eq!((count(&runs[..100]), cluster.world.counts.containers), (0, RUNS as u64));
    let confined = count(&runs[RUNS - 20..]);
    assert_eq!(cluster.view(0).confines_runs(), confined > 0);
    cluster.run(60_000);
    let later = Run::new("later", task(1));
    assert!(cluster.submit(0, &later) == 3 && cluster.holders(&later).is_empty(), "the burst is over");
    confined
}

#[test]
fn a_cluster_of_16_confines_runs_while_it_is_busy() {
    assert!(confined_after_a_burst(16) > 10);
}

#[test]
#[ignore = "slow"]
fn a_cluster_of_15_confines_nothing() {
    assert_eq!(confined_after_a_burst(15), 0);
}
