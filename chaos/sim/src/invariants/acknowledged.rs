//! P2: no acknowledged change is lost. At the end it is in every peer's view and on every disk, unless all disks that
//! held it were lost.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::codec;
use rialto_protocol::base::ids::AppId;
use rialto_protocol::ledger::ChangeValue;
use rialto_protocol::ledger::record::Stored;
use rialto_protocol::model::AppSpec;

use super::{convergence, settles};
use crate::World;
use crate::disk::Disk;
use crate::oracle::Oracle;

/// Lists the acknowledged changes that a machine lacks after convergence. An app's spec alone cannot reveal these if
/// the app was edited concurrently, or removed and recreated.
pub fn lost(world: &World, oracle: &Oracle) -> Vec<String> {
    let Some(wanted) = settles::wanted_apps(world) else { return Vec::new() };
    let mut found = Vec::new();
    for operation in oracle.changes().filter(|operation| !operation.is_lost(world)) {
        let written = world.written(operation.change);
        // A change by a hostile or rolled-back machine need not spread, but the machines that held it must keep it.
        let spreads = written.iter().all(|one| convergence::is_honest(world, &one.record.owner));
        let due: Vec<usize> = if spreads { settles::honest(world).collect() } else { operation.holders_left(world) };
        let keeps = |at: &usize| written.iter().any(|one| is_kept(one, &world.machines[*at].disk, &wanted));
        let without: Vec<usize> = due.into_iter().filter(|at| !keeps(at)).collect();
        if !without.is_empty() {
            let (change, app, history) = (operation.change, &operation.app, oracle.story(&operation.app));
            found.push(format!(
                "change {change} of {app} is missing from the disks of {without:?}\n  history: {history}"
            ));
        }
    }
    found
}

/// Whether a disk holds a change, or knows that it was garbage-collected. The latter is valid only for a removed app.
fn is_kept(change: &Stored, disk: &Disk, wanted: &BTreeSet<AppId>) -> bool {
    let lives = || {
        let value = change.record.value.as_deref().and_then(|value| codec::decode::<ChangeValue>(value).ok());
        value.is_some_and(|value| wanted.contains(&value.app))
    };
    disk.holds(change) || disk.knows(change) && !lives()
}

/// Lists the apps whose spec in one machine's view contradicts the acknowledged operations.
pub fn missing(world: &World, oracle: &Oracle, reader: usize) -> Vec<String> {
    let Some(read) = read(world, reader) else { return Vec::new() };
    let mut found = Vec::new();
    for app in oracle.apps() {
        let possible = oracle.possible(app, |operation| operation.is_lost(world));
        let actual = read.get(app);
        if !possible.allows(actual) {
            let history = oracle.story(app);
            found.push(format!(
                "{app} has the spec {actual:?}\n  but only these are possible: {possible:?}\n  history: {history}"
            ));
        }
    }
    for app in read.keys() {
        if !oracle.apps().any(|name| name == app) {
            found.push(format!("{app} exists but was never deployed"));
        }
    }
    found
}

/// Returns every app's spec in one machine's view, in the form in which it was submitted. Returns `None` if the daemon
/// is not running.
pub fn read(world: &World, reader: usize) -> Option<BTreeMap<String, AppSpec>> {
    let wanted = settles::wanted(&settles::look(world, reader)?).into_iter();
    let asked = wanted.map(|app| {
        let mut spec = app.spec;
        // The peer that accepts a deploy sets the start time of its schedules.
        spec.services.values_mut().filter_map(|service| service.schedule.as_mut()).for_each(|one| one.since = 0);
        spec.services.values_mut().for_each(|service| service.join_pipeline(None, 0));
        // If it runs containers, it also assigns the addresses.
        spec.services.values_mut().for_each(|service| service.address = None);
        (app.app, spec)
    });
    Some(asked.collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rialto_protocol::base::ids::{ChangeId, PeerId};
    use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
    use rialto_protocol::effect::Reply;
    use rialto_protocol::ledger::purge::PurgeMarker;
    use rialto_protocol::ledger::record::{Kind, Proof, Record, RecordKey, SCHEMA, Signature};

    use super::*;
    use crate::InjectedBug;
    use crate::oracle::{AppEdit, Operation, OperationOutcome};
    use crate::test_cluster::service;

    /// Changes an app on two machines, and cuts power to the second right after its response. Returns the lost changes.
    fn lost_with_power(plant: Option<InjectedBug>) -> Vec<String> {
        let mut world = World::new(1, 3);
        world.plant = plant;
        world.gather();
        let mut oracle = Oracle::default();
        for (machine, replicas) in [(0, 1), (1, 2)] {
            world.run_until(world.now_ms() + 2_000);
            let services = BTreeMap::from([("web".to_string(), service(replicas, 100))]);
            let deed = AppEdit::Deploy(AppSpec { services, single_run: false });
            let (app, change, asked_ms) = ("shop".to_string(), ChangeId([replicas as u8; 16]), world.now_ms());
            world.ask(machine, 0, deed.request(change, &app));
            while world.answers.is_empty() && world.now_ms() < asked_ms + 5_000 {
                world.run_until(world.now_ms() + 1);
            }
            let answer = world.answers.pop_front().unwrap();
            let Ok(Reply::Changed { copies, changed, .. }) = answer.reply else { panic!("{:?}", answer.reply) };
            let fate = OperationOutcome::Acknowledged { copies, holders: answer.holders, changed };
            oracle.asked(Operation { app, change, deed, machine, asked_ms, fate }, false);
        }
        world.crash_keeping(1, true, 0);
        world.start(1);
        world.run_until(world.now_ms() + 20_000);
        assert_eq!(world.promises.violations(), []);
        assert_eq!(missing(&world, &oracle, 0), Vec::<String>::new(), "the app has an allowed spec");
        lost(&world, &oracle)
    }

    #[test]
    fn a_lost_change_is_detected_although_its_app_exists() {
        assert_eq!(lost_with_power(None), Vec::<String>::new());
        let lost = lost_with_power(Some(InjectedBug::Brain(BrainBug::AnswerEarly)));
        assert!(lost.len() == 1 && lost[0].starts_with(&format!("change {}", ChangeId([2; 16]).hex())), "{lost:?}");
    }

    #[test]
    fn a_change_may_be_purged_once_its_app_is_removed() {
        let (owner, app) = (PeerId([1; 32]), AppId { name: "shop".into(), ..AppId::default() });
        let stored = |key: RecordKey, seq: u64, value: Vec<u8>| {
            let record = Record { owner, key, seq, stamp: 0, schema: SCHEMA, value: Some(value) };
            Arc::new(Stored::new(Arc::new(record), Proof { prev: 0, path: Vec::new(), signature: Signature([0; 64]) }))
        };
        let value = ChangeValue { app: app.clone(), bytes: Vec::new(), author: String::new(), summary: String::new() };
        let change = stored(RecordKey { kind: Kind::CHANGE, id: "a".into() }, 1, codec::encode(&value));
        let word = PurgeMarker { through: 1, until: 0, kept: BTreeSet::new() };
        let (living, gone) = (BTreeSet::from([app]), BTreeSet::new());
        let mut disk = Disk::default();
        assert!(!is_kept(&change, &disk, &gone));
        disk.records.insert((owner, PurgeMarker::key(1)), stored(PurgeMarker::key(1), 2, codec::encode(&word)));
        assert!(is_kept(&change, &disk, &gone) && !is_kept(&change, &disk, &living));
        disk.records.insert((owner, change.record.key.clone()), change.clone());
        assert!(is_kept(&change, &disk, &living));
    }
}
