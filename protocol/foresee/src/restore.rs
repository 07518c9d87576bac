//! Builds a simulated cluster from the ledger snapshot of a real one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_protocol::api::listed;
use rialto_protocol::base::codec;
use rialto_protocol::base::ids::{AppId, PeerId};
use rialto_protocol::event::Description;
use rialto_protocol::ledger::index::Admission;
use rialto_protocol::ledger::record::{Kind, Proof, Record, RecordKey, Stored};
use rialto_protocol::ledger::{ChangeValue, Document};
use rialto_protocol::model::network::OverflowSetting;
use rialto_protocol::model::{ClaimState, Guard, Machine as Described, ServiceSpec, TaskSpec};
use rialto_protocol::view::snapshot::{Snapshot, claims_in};
use rialto_protocol::wire::PROTOCOL_V6;

use super::{ForeseeError, MACHINES_MAX, NewMachines, SITE_PREFIX, schedules, sites};
use crate::engine::Driver;
use crate::engine::executor::Container;
use crate::engine::machine::Machine;
use crate::engine::rng::SimRng;
use crate::world::World;

/// The local storage key of the membership state.
const MEMBERSHIP: &str = "membership";
/// The prefix of the local storage keys that hold each claim's task spec.
const TASK: &str = "task";

/// Builds a world with all machines of the ledger, and the new machines, which have not joined yet.
pub fn restore_world(snapshot: &Snapshot, new_machines: &[NewMachines], seed: u64) -> Result<World, ForeseeError> {
    let described = descriptions(snapshot);
    let live: BTreeSet<PeerId> = snapshot.live.iter().copied().filter(|peer| described.contains_key(peer)).collect();
    let count = live.len() + new_machines.iter().map(|some| some.count).sum::<usize>();
    if live.is_empty() {
        return Err(ForeseeError::Nobody);
    }
    if count > MACHINES_MAX {
        return Err(ForeseeError::TooManyMachines(count));
    }
    let mut documents = documents(snapshot);
    let snapshot = &schedules::end(snapshot, &mut documents);
    let mut rng = SimRng::new(seed, "foresee");
    let owners: BTreeSet<PeerId> =
        described.keys().chain(snapshot.records.iter().map(|stored| &stored.record.owner)).copied().collect();
    let mut machines = Vec::new();
    for peer in &owners {
        let mut machine = Machine::new(seed, machines.len(), &mut rng);
        (machine.id, machine.joined, machine.dead) = (*peer, true, !live.contains(peer));
        if let Some(own) = described.get(peer) {
            describe(&mut machine, own.clone());
        }
        machines.push(machine);
    }
    for some in new_machines {
        let like = named(&described, &live, &some.like)?;
        let overflow = overflow_of(snapshot, &like);
        let mut numbers = 1..;
        for _ in 0..some.count {
            let mut machine = Machine::new(seed, machines.len(), &mut rng);
            let mut own = described[&like].clone();
            let free = |name: &String| machines.iter().all(|machine: &Machine| machine.name != *name);
            let mut names = numbers.by_ref().map(|number| format!("{}-like-{number}", described[&like].name));
            own.name = names.find(free).unwrap_or_default();
            own.addresses = vec![format!("203.0.113.{}:7400", machines.len() % 250 + 1)];
            describe(&mut machine, own);
            machine.overflow = overflow;
            machines.push(machine);
        }
    }
    let mut world = World::of(seed, machines, snapshot.cluster);
    world.minority_hold_ms = snapshot.minority_hold_ms;
    world.blocks.voter = oldest(snapshot, &described).and_then(|peer| world.machine_of(&peer));
    let records = snapshot.records.iter().map(|stored| without_old_lack(stored, &described));
    let records: Vec<Arc<Stored>> = records.map(|stored| Arc::new(resigned(&world, &stored))).collect();
    let mut own: BTreeMap<PeerId, Vec<&Arc<Stored>>> = BTreeMap::new();
    records.iter().for_each(|stored| own.entry(stored.record.owner).or_default().push(stored));
    for at in 0..owners.len() {
        let own = own.remove(&world.machines[at].id).unwrap_or_default();
        fill(&mut world, at, snapshot, &documents, &own);
    }
    // Only the first machine loads the ledger. The others share its copy.
    if let Some(first) = world.machines.iter_mut().find(|machine| !machine.dead) {
        first.disk.records.extend(records.iter().map(entry));
        first.disk.owners.extend(snapshot.owners.iter().map(|(owner, complete, floor)| (*owner, (*complete, *floor))));
    }
    for machine in &mut world.machines {
        machine.set_wall(world.now_us, snapshot.as_of);
        machine.executor.endless = true;
    }
    Ok(world)
}

/// The member that was admitted first. A snapshot does not name the only voter of two machines, but it is usually that one.
fn oldest(snapshot: &Snapshot, members: &BTreeMap<PeerId, Described>) -> Option<PeerId> {
    let records = snapshot.records.iter().map(|stored| &stored.record).filter(|one| one.key.kind == Kind::ADMISSION);
    let admissions = records.filter_map(|record| codec::decode::<Admission>(record.value.as_deref()?).ok());
    let first =
        admissions.filter(|one| members.contains_key(&one.peer)).min_by_key(|one| (one.nonce.is_none(), one.at));
    first.map(|admission| admission.peer)
}

fn entry(stored: &Arc<Stored>) -> ((PeerId, RecordKey), Arc<Stored>) {
    ((stored.record.owner, stored.record.key.clone()), stored.clone())
}

/// Rebuilds the document of every app.
fn documents(snapshot: &Snapshot) -> BTreeMap<AppId, Document> {
    let read = |stored: &Arc<Stored>| {
        let value = stored.record.value.as_deref().filter(|_| stored.record.key.kind == Kind::CHANGE)?;
        Some((codec::decode::<ChangeValue>(value).ok()?, stored.record.stamp))
    };
    let mut changes: Vec<(ChangeValue, u64)> = snapshot.records.iter().filter_map(read).collect();
    // Apply the oldest first, because a change waits for the ones that it depends on.
    changes.sort_by_cached_key(|(change, stamp)| (change.app.clone(), *stamp));
    let by_app = changes.chunk_by(|(one, _), (other, _)| one.app == other.app);
    let document = |changes: &[(ChangeValue, u64)]| {
        let app = changes.first()?.0.app.clone();
        let mut document = Document::new(app.clone());
        for (change, _) in changes {
            // The brain also ignores a change that does not apply.
            let _ = document.apply(&change.bytes);
        }
        document.close();
        Some((app, document))
    };
    by_app.filter_map(document).collect()
}

/// Restores a machine's local state and containers from its own records and the app documents.
fn fill(
    world: &mut World,
    at: usize,
    snapshot: &Snapshot,
    documents: &BTreeMap<AppId, Document>,
    own: &[&Arc<Stored>],
) {
    let (wall, usual) = (snapshot.as_of, ServiceSpec::default());
    let machine = &mut world.machines[at];
    if !machine.dead {
        machine.disk.local = BTreeMap::from([(MEMBERSHIP.to_string(), snapshot.membership.clone())]);
        for claim in own.iter().flat_map(|stored| claims_in(stored)).filter(|claim| !claim.state.has_ended()) {
            // The task waits for the lock group and must repeat its request. `Guard::Once` is used because running
            // tasks hold no lease in this simulation.
            let waits = claim.state == ClaimState::Accepted && claim.reason.is_some();
            let app = documents.get(&claim.task.app);
            let service = app.and_then(|app| app.spec.services.get(&claim.task.service)).unwrap_or(&usual);
            let spec = TaskSpec {
                task: claim.task.clone(),
                attempt: claim.attempt,
                image: "host".into(),
                image_digest: claim.image_digest.clone(),
                grace_ms: service.grace_ms(),
                stop_when_isolated_ms: service.stop_when_isolated_ms,
                drain_ms: service.drain_ms(),
                guard: waits.then_some(Guard::Once),
                ..TaskSpec::default()
            };
            machine.disk.local.insert(format!("{TASK}/{}", claim.id), codec::encode(&spec));
            if !waits {
                let started_at = claim.started_at.unwrap_or(wall);
                machine.executor.live.insert(claim.id, Container::running(Arc::new(spec), started_at));
            }
        }
        let images = own.iter().filter(|stored| stored.record.key.kind == Kind::IMAGE && stored.record.value.is_some());
        machine.images = images.map(|stored| stored.record.key.id.to_string()).collect();
    }
}

/// Deletes a lack of a machine that has returned to a released version. The record no longer counts, but it would here,
/// where every machine runs this version.
fn without_old_lack(stored: &Arc<Stored>, described: &BTreeMap<PeerId, Described>) -> Arc<Stored> {
    let is_older = |peer: &PeerId| described.get(peer).is_some_and(|machine| machine.protocol < PROTOCOL_V6);
    if stored.record.key.kind != Kind::LACK || !is_older(&stored.record.owner) {
        return stored.clone();
    }
    let tombstone = Record { value: None, ..Record::clone(&stored.record) };
    Arc::new(Stored::new(Arc::new(tombstone), stored.proof.clone()))
}

/// Signs a record again with the simulator's signer.
fn resigned(world: &World, stored: &Stored) -> Stored {
    let mut resigned = stored.clone();
    let owner = resigned.record.owner;
    resigned.proof = Proof { prev: resigned.record.seq.saturating_sub(1), path: Vec::new(), ..resigned.proof };
    resigned.proof.signature = world.signer.sign(&owner, &resigned.signed());
    resigned
}

fn describe(machine: &mut Machine, own: Described) {
    machine.name = own.name.clone();
    machine.capacity = own.capacity.clone();
    machine.labels = own.labels.clone();
    machine.own = Some(Description {
        name: own.name,
        addresses: own.addresses,
        labels: own.labels,
        capacity: own.capacity,
        allows: own.allows,
        version: own.version,
        executor: own.executor,
        network: own.network.map(|network| network.range),
    });
}

/// Returns the overflow setting of a machine, unless it has the default.
fn overflow_of(snapshot: &Snapshot, peer: &PeerId) -> Option<OverflowSetting> {
    let mut records = snapshot.records.iter().map(|stored| &stored.record);
    let record = records.find(|record| record.owner == *peer && record.key.kind == Kind::OVERFLOW)?;
    codec::decode(record.value.as_deref()?).ok()
}

/// Returns the description of each machine that has not been removed.
fn descriptions(snapshot: &Snapshot) -> BTreeMap<PeerId, Described> {
    let of_kind = |kind: Kind| snapshot.records.iter().filter(move |stored| stored.record.key.kind == kind);
    let departed: BTreeSet<&str> = of_kind(Kind::DEPARTURE).map(|stored| &*stored.record.key.id).collect();
    let read = |stored: &Arc<Stored>| {
        let described = codec::decode(stored.record.value.as_deref()?).ok()?;
        Some((stored.record.owner, described))
    };
    let machines = of_kind(Kind::MACHINE).filter_map(read);
    machines.filter(|(peer, _)| !departed.contains(peer.hex().as_str())).collect()
}

/// Finds a machine by name or by a prefix of its peer ID. A machine that is down matches only if no live one does.
fn named(described: &BTreeMap<PeerId, Described>, live: &BTreeSet<PeerId>, name: &str) -> Result<PeerId, ForeseeError> {
    let matches = |peer: &PeerId| described[peer].name == name || name.len() >= 6 && peer.hex().starts_with(name);
    let (up, down): (Vec<PeerId>, Vec<PeerId>) =
        described.keys().copied().filter(matches).partition(|peer| live.contains(peer));
    let found = if up.is_empty() { down } else { up };
    if found.len() > 1 {
        return Err(ForeseeError::Ambiguous(name.into(), listed(found.iter().map(PeerId::to_string))));
    }
    found.first().copied().ok_or_else(|| {
        let mut names: Vec<&str> = described.values().map(|own| own.name.as_str()).take(20).collect();
        names.sort_unstable();
        ForeseeError::NoMachine(name.to_string(), names.join(", "))
    })
}

/// Resolves the names of machines and sites to indexes in the world. Every machine must be live.
pub fn places(world: &World, snapshot: &Snapshot, names: &[String]) -> Result<Vec<usize>, ForeseeError> {
    let described = descriptions(snapshot);
    let live: BTreeSet<PeerId> = snapshot.live.iter().copied().collect();
    let mut places = BTreeSet::new();
    for name in names {
        if let Some(site) = name.strip_prefix(SITE_PREFIX) {
            places.extend(sites::machines_in(world, site)?);
            continue;
        }
        let peer = named(&described, &live, name)?;
        let at = world.machine_of(&peer).filter(|at| !world.machines[*at].dead);
        places.insert(at.ok_or_else(|| ForeseeError::Down(name.clone()))?);
    }
    Ok(places.into_iter().collect())
}
