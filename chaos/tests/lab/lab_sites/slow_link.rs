//! A cluster whose sites are 300 ms apart, on links that lose 2 % of the packets in each direction.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Machine, Site};
use rialto_protocol::api::Locks;

use super::{Connection, LONG, assert_private, form, in_sites, wait_for_voters};
use crate::lab_routes::deploy;
use crate::{app_file, exactly, live};

const DURATION: Duration = Duration::from_secs(600);
const SINGLETON: &str =
    "services: {db: {image: host, command: [sleep, 1d], init: true, x-rialto: {singleton: strict}}}";

/// What a suspicion, an election or a lost lease would change.
fn verdicts(machine: &Machine) -> String {
    let locks: Locks = machine.json(&["locks", "status"]).unwrap();
    let rows = machine.ps().unwrap();
    let singleton: Vec<_> = live(&rows, "strict").iter().map(|row| (&row.state, &row.machine, row.attempt)).collect();
    let log = machine.done(&["events"]).unwrap().stdout;
    let suspicions: Vec<&str> = log.lines().filter(|line| line.contains("is suspect")).collect();
    assert!(suspicions.is_empty(), "{}: {suspicions:?}", machine.name());
    format!("term {}, singleton {singleton:?}", locks.term)
}

#[test]
#[ignore = "takes ten minutes"]
fn deploys_locks_and_a_singleton_work_on_a_slow_link() {
    let Some(mut lab) = in_sites(&[Site::Public, Site::Cone, Site::Symmetric]) else { return };
    lab.internet().slow_down(Duration::from_millis(300), 0.02).unwrap();
    let capture = lab.internet().capture().unwrap();
    form(&mut lab, 3);
    lab.machines().iter().for_each(wait_for_voters);
    let file = app_file(&lab, "strict", SINGLETON);
    lab.machine(1).done(&["deploy", "--app", "strict", "-f", &file.to_string_lossy()]).unwrap();
    lab.machine(0).ps_until("the singleton", LONG, |rows| exactly(rows, "strict", 1)).unwrap();
    let (before, began, mut rounds) = (verdicts(lab.machine(0)), Instant::now(), 0);
    while began.elapsed() < DURATION {
        let took = deploy(&lab, "shop", "services: {web: {<<: *backend, deploy: {replicas: 6}}}").took;
        let (rows, _) = lab.machine(0).ps_until("six tasks", LONG, |rows| exactly(rows, "shop", 6)).unwrap();
        let count = |name| live(&rows, "shop").iter().filter(|row| row.machine.as_deref() == Some(name)).count();
        assert_eq!(["m1", "m2", "m3"].map(count), [2, 2, 2]);
        Connection::open(lab.machine(1), "m3");
        let locks: Vec<_> =
            lab.machines().iter().map(|at| at.done(&["lock", "door", "--", "true"]).unwrap().took).collect();
        lab.machine(rounds % 3).done(&["rm", "--yes", "shop"]).unwrap();
        lab.machine(0).ps_until("the removal", LONG, |rows| live(rows, "shop").is_empty()).unwrap();
        rounds += 1;
        println!("round {rounds}: the deploy took {took:.1?}, and the locks {locks:.1?}");
        assert_eq!(verdicts(lab.machine(rounds % 3)), before);
    }
    assert_private(&capture.finish());
}
