//! Tests the confined claims of frameworks.

use std::sync::Arc;

use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::framework::{Call, NamedTask, Outcome, TaskState};
use rialto_sim::frameworks::run_confined;
use rialto_sim::test_cluster::service;

use super::fixture::{Cluster, lookup};

fn call(cluster: &mut Cluster, call: Call) -> u64 {
    let at = cluster.up()[0];
    match cluster.world.call(at, Request::Framework { name: "queue".into(), call }) {
        Some(Ok(Reply::Framework(Outcome::Accepted { epoch, .. }))) => epoch,
        other => panic!("{other:?}"),
    }
}

/// Opens a framework, and runs one short task to its end.
fn opened(seed: u64, driver: Option<(String, String)>) -> (Cluster, u64) {
    let mut cluster = Cluster::new(seed);
    cluster.announce();
    let epoch = call(&mut cluster, Call::Open { failover_ms: 3_600_000, priority: None, epoch: None, driver });
    submit(&mut cluster, epoch, 0..1, 100);
    cluster.run(2_000);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0)), (0, 1), "it may have been a worker");
    (cluster, epoch)
}

fn submit(cluster: &mut Cluster, epoch: u64, numbers: std::ops::Range<usize>, ms: u64) {
    let task = |number| {
        let mut task = NamedTask::default();
        (task.id, task.template) = (format!("t{number}"), Some(Arc::new(service(0, 10))));
        task.command = vec!["sleep".into(), ms.to_string()];
        task
    };
    call(cluster, Call::Submit { epoch, tasks: numbers.map(task).collect() });
}

fn exited(cluster: &Cluster) -> usize {
    let page = cluster.view(cluster.up()[0]).framework_events("queue", None, usize::MAX).unwrap();
    page.events.iter().filter(|event| event.state == TaskState::Exited).count()
}

#[test]
fn a_template_with_short_tasks_has_its_claims_confined() {
    let (mut cluster, epoch) = opened(1, None);
    submit(&mut cluster, epoch, 1..41, 500);
    cluster.run(15_000);
    assert_eq!((exited(&cluster), cluster.confined_claims(), cluster.replicated_claims(0)), (41, 40, 1));

    let at = cluster.machines().find(|at| cluster.view(*at).claims("queue.t7").is_empty()).unwrap();
    cluster.call(at, lookup("queue.t7")).unwrap();
    assert_eq!(cluster.view(at).claims("queue.t7").len(), 1);

    let cursor = cluster.view(0).framework("queue").unwrap().summary.cursor;
    call(&mut cluster, Call::Ack { epoch, cursor });
    cluster.run(61 * 60_000);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0), cluster.starts("queue")), (0, 0, 41));
}

#[test]
fn a_driver_in_the_cluster_keeps_the_claims_in_the_ledger() {
    let (mut cluster, epoch) = opened(2, Some(("shop".into(), "web".into())));
    submit(&mut cluster, epoch, 1..9, 500);
    cluster.run(3_000);
    assert_eq!((cluster.confined_claims(), cluster.replicated_claims(0)), (0, 9));
}

#[test]
fn a_new_leader_gets_the_claims_without_a_long_wait() {
    let (mut cluster, epoch) = opened(3, None);
    submit(&mut cluster, epoch, 1..17, 1_500);
    cluster.run(1_000);
    assert_eq!(cluster.confined_claims(), 16);
    let holders: Vec<usize> = cluster.machines().filter(|at| cluster.view(*at).claims("queue").len() == 17).collect();
    holders.iter().for_each(|at| cluster.world.crash(*at, false));
    holders.iter().for_each(|at| cluster.start(*at));
    cluster.run(9_000);
    assert_eq!((exited(&cluster), cluster.starts("queue")), (17, 17));
}

fn check_seeds(seeds: std::ops::RangeInclusive<u64>) {
    let failure = |seed| run_confined(seed, false).first().map(|violation| format!("seed {seed}: {violation:?}"));
    assert_eq!(seeds.filter_map(failure).inspect(|failure| println!("{failure}")).count(), 0);
}

#[test]
fn the_guarantees_hold_under_random_faults() {
    check_seeds(1..=3);
}

#[test]
#[ignore = "slow"]
fn the_guarantees_hold_for_many_seeds() {
    check_seeds(rialto_test_support::seeds(200));
}
