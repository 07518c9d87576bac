//! P4: after the faults end, all peers hold the same ledger and have the same view.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::TaskRow;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::RecordKey;
use rialto_protocol::view::TaskFilter;

use super::settles::{DIFFERENCES_MAX, honest, look, stewards, wanted};
use crate::World;

/// Lists the differences between the running machines.
pub fn differences(world: &World) -> Vec<String> {
    let up: Vec<usize> = honest(world).collect();
    let mut found = beliefs(world, &up);
    if found.is_empty() {
        found = ledgers(world, &up);
    }
    if found.is_empty() {
        found = numbers(world, &up);
    }
    if !found.is_empty() {
        found.truncate(DIFFERENCES_MAX);
        found.push(stewards(world));
    }
    found
}

/// Whether [`differences`] would be empty. Runs the cheapest checks first.
pub fn agree(world: &World) -> bool {
    hold_the_same(world) && beliefs(world, &honest(world).collect::<Vec<_>>()).is_empty()
}

/// Whether all disks hold the same records. This is the cheap part of [`agree`].
pub fn hold_the_same(world: &World) -> bool {
    let up: Vec<usize> = honest(world).collect();
    numbers(world, &up).is_empty() && ledgers(world, &up).is_empty()
}

/// Lists the records on the first honest machine that their owner never wrote.
pub fn forged(world: &World) -> Vec<String> {
    honest(world).next().map(|at| forgeries(world, at)).unwrap_or_default()
}

/// Whether an owner's records must converge. A rolled-back identity has no single history, and a hostile machine may
/// send each peer different records. The two histories of a cloned identity must be joined.
pub(super) fn is_honest(world: &World, owner: &PeerId) -> bool {
    let machine = world.machine_of(owner).map(|at| &world.machines[at]);
    let has_one_history = !world.promises.owners.is_forked(owner) || world.clones.has_copied(owner);
    has_one_history && machine.is_some_and(|machine| machine.hostile.is_none())
}

/// Compares the peers' views of the desired state and the live tasks.
fn beliefs(world: &World, up: &[usize]) -> Vec<String> {
    let mut found = Vec::new();
    // Finished tasks are listed by age, which depends on each peer's clock.
    let live = |row: TaskRow| {
        let ended = matches!(row.state.as_str(), "exited" | "failed" | "stopped" | "preempted" | "superseded");
        (!ended).then_some((row.task, row.state, row.machine, row.claim, row.attempt))
    };
    let mut reference = None;
    for at in up {
        let Some(view) = look(world, *at) else { continue };
        let seen = view.members_seen() as usize;
        if seen != up.len() {
            found.push(format!("m{at} sees {seen} members of {}", up.len()));
        }
        let apps = wanted(&view);
        let mut rows: Vec<_> = view.tasks(&TaskFilter::default()).into_iter().filter_map(live).collect();
        rows.sort();
        match &reference {
            None => reference = Some((apps, rows)),
            Some((first_apps, first_rows)) => {
                if let Some((one, other)) = first_difference(first_apps, &apps) {
                    found.push(format!("m{} wants {one}, m{at} wants {other}", up[0]));
                } else if let Some((one, other)) = first_difference(first_rows, &rows) {
                    found.push(format!("m{} sees {one}, m{at} sees {other}", up[0]));
                }
            }
        }
    }
    found
}

fn first_difference<T: std::fmt::Debug + PartialEq>(one: &[T], other: &[T]) -> Option<(String, String)> {
    let show = |item: Option<&T>| item.map_or("nothing".to_string(), |item| format!("{item:?}"));
    let length = one.len().max(other.len());
    (0..length).find(|n| one.get(*n) != other.get(*n)).map(|n| (show(one.get(n)), show(other.get(n))))
}

/// Compares the records on all disks. Tombstones may differ: a hostile peer can make another skip the last of several,
/// which is harmless.
fn ledgers(world: &World, up: &[usize]) -> Vec<String> {
    let mut found = Vec::new();
    let held = |at: usize| {
        let records = world.machines[at].disk.records.iter().filter(|((owner, _), _)| is_honest(world, owner));
        records.filter(|(_, stored)| stored.record.value.is_some())
    };
    let disk = |at: usize| held(at).map(|(key, stored)| (key, stored.record.seq));
    let signed = |at: usize| held(at).map(|(key, stored)| (key, stored.proof.signature));
    for at in &up[1..] {
        if signed(up[0]).eq(signed(*at)) {
            continue;
        }
        let one: BTreeSet<_> = disk(up[0]).collect();
        let other: BTreeSet<_> = disk(*at).collect();
        let name = |((owner, key), seq): &(&(PeerId, _), u64)| {
            let key: &RecordKey = key;
            let owner = world.machine_of(owner).map_or("?".into(), |at| format!("m{at}"));
            format!("{owner}'s {}:{}@{seq}", key.kind.name(), key.id)
        };
        let only_one: Vec<String> = one.difference(&other).take(3).map(name).collect();
        let only_other: Vec<String> = other.difference(&one).take(3).map(name).collect();
        found.push(format!("only m{} holds {only_one:?}, only m{at} holds {only_other:?}", up[0]));
    }
    found
}

/// Lists the records on one disk that their owner never wrote.
fn forgeries(world: &World, at: usize) -> Vec<String> {
    let records = world.machines[at].disk.records.iter().filter(|((owner, _), _)| is_honest(world, owner));
    let records = records.filter(|((owner, _), _)| !world.clones.has_copied(owner));
    let forged = records.filter(|(_, stored)| !world.promises.owners.wrote(stored));
    forged.map(|((_, key), _)| format!("m{at} holds {key:?}, which its owner never wrote")).take(3).collect()
}

/// Compares the sequence numbers up to which the peers hold each owner's records.
fn numbers(world: &World, up: &[usize]) -> Vec<String> {
    let complete = |at: usize| {
        let owners = world.machines[at].disk.owners.iter().map(|(owner, (complete, _))| (*owner, *complete));
        owners.filter(|(owner, complete)| *complete > 0 && is_honest(world, owner))
    };
    let mut found = Vec::new();
    for at in &up[1..] {
        let (one, other): (BTreeMap<_, _>, BTreeMap<_, _>) = (complete(up[0]).collect(), complete(*at).collect());
        if let Some(owner) = one.keys().chain(other.keys()).find(|owner| one.get(owner) != other.get(owner)) {
            let name = world.machine_of(owner).map_or("?".into(), |at| format!("m{at}"));
            let [one, other] = [&one, &other].map(|held| held.get(owner).copied().unwrap_or_default());
            found.push(format!("m{} has {name}'s records through {one}, m{at} through {other}", up[0]));
        }
    }
    found
}
