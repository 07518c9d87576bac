//! Tests that a schedule's overlap policy also covers the runs that users request.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::{Overlap, Restart, Schedule, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "nightly";

/// A cluster whose first scheduled run has just begun. A run is due every minute and takes 40 s.
fn scheduled(overlap: Overlap) -> TestCluster {
    let mut cluster = TestCluster::new(3, 2);
    let schedule = Some(Schedule { cron: "* * * * *".into(), overlap, ..Schedule::default() });
    let command = vec!["sleep".into(), "40000".into()];
    cluster.deploy(APP, vec![("job", ServiceSpec { schedule, command, restart: Restart::No, ..service(1, 100) })]);
    cluster.wait("the first run", 70_000, |cluster| cluster.running(APP) == 1);
    cluster
}

fn dispatch(cluster: &mut TestCluster, number: u8) {
    let (change, author) = (ChangeId([0xa0 + number; 16]), "test".into());
    cluster.ask(Request::Run { change, author, app: APP.into(), service: "job".into() });
}

/// Runs for some seconds. Returns the largest number of tasks that existed at once.
fn most_at_once(cluster: &mut TestCluster, seconds: u64) -> usize {
    let counts = (0..seconds * 20).map(|_| {
        cluster.run(50);
        cluster.all().get(APP).copied().unwrap_or(0)
    });
    counts.max().unwrap()
}

/// Each run in the order of the starts: `s` for a scheduled one and `r` for a requested one, in upper case if it
/// succeeded.
fn runs(cluster: &TestCluster) -> String {
    let all = cluster.world.promises.history.all().flat_map(|(task, runs)| runs.iter().map(move |run| (task, run)));
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(_, run)| run.made_ms);
    let letters = all.into_iter().map(|(task, run)| {
        let letter = if task.slot.starts_with('r') { 'r' } else { 's' };
        if matches!(run.ended, Some((_, Some(0)))) { letter.to_ascii_uppercase() } else { letter }
    });
    letters.collect()
}

#[test]
fn under_forbid_requested_runs_wait_and_scheduled_times_are_skipped() {
    let mut cluster = scheduled(Overlap::Forbid);
    (1..=2).for_each(|number| dispatch(&mut cluster, number));
    // The requested runs take from 40 s to 120 s, so the times at 60 s and 120 s are skipped.
    assert_eq!(most_at_once(&mut cluster, 230), 1);
    assert_eq!(runs(&cluster), "SRRS");
}

#[test]
fn under_replace_the_latest_run_of_either_kind_stops_the_others() {
    let mut cluster = scheduled(Overlap::Replace);
    for number in 1..=2 {
        assert_eq!(most_at_once(&mut cluster, 15), 1);
        dispatch(&mut cluster, number);
    }
    assert_eq!(most_at_once(&mut cluster, 80), 1);
    assert_eq!(runs(&cluster), "srrS");
}

#[test]
fn under_allow_all_runs_overlap() {
    let mut cluster = scheduled(Overlap::Allow);
    cluster.run(30_000);
    dispatch(&mut cluster, 1);
    assert_eq!(most_at_once(&mut cluster, 80), 2);
    assert_eq!(runs(&cluster), "SRS");
}
