//! The simulations of the standing forecast: one loss each, with the lock group and the disks as they really are.

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_operations::forecast::{Findings, Job, Loss, Outage, outages};
use rialto_protocol::base::ids::{AppId, PeerId};
use rialto_protocol::rights::{Operation, RightsRequest};
use rialto_protocol::view::snapshot::Snapshot;
use rialto_protocol::view::{ServiceOutlook, View, Work};

use super::simulation::{Simulation, read_view};
use super::{ForeseeError, WhatIf, names, report};
use crate::engine::{Driver, Transactions};
use crate::world::World;

/// The simulations of a loss after which the tasks only just fit. The order of their placement can then decide.
const TIGHT_SEEDS: u64 = 8;

/// Simulates each undecided loss of a job. `pause` is called before each simulation.
///
/// # Errors
///
/// Fails if the cluster is too large, or a simulation times out, or a simulated brain fails.
pub fn check_losses(snapshot: &Snapshot, job: &Job, mut pause: impl FnMut()) -> Result<Findings, ForeseeError> {
    let mut findings = job.first_findings();
    for loss in job.losses.iter().filter(|loss| !loss.is_decided) {
        for seed in 1..=TIGHT_SEEDS {
            pause();
            let (found, is_tight) = simulate(snapshot, job, loss, seed)?;
            let is_decided = !found.is_empty() || !is_tight;
            found.into_iter().for_each(|outage| findings.add(loss, outage));
            if is_decided {
                break;
            }
        }
    }
    Ok(findings.trimmed())
}

/// Returns what a loss leaves down, and whether the displaced tasks only just fit.
fn simulate(snapshot: &Snapshot, job: &Job, loss: &Loss, seed: u64) -> Result<(Vec<Outage>, bool), ForeseeError> {
    let what_if = WhatIf { lose: loss.machines.iter().map(PeerId::hex).collect(), seed, ..WhatIf::default() };
    let mut simulation = Simulation::begin(snapshot, &what_if, Some(job), Arc::default())?;
    let world = &mut simulation.world;
    let before = read_view(world, |view| view.service_outlooks()).unwrap_or_default();
    let lost = loss.machines.iter().filter_map(|peer| world.machine_of(peer));
    let tasks = lost.flat_map(|at| world.machines[at].executor.live.values()).map(|container| &container.spec.task);
    let displaced: BTreeSet<(AppId, String)> = tasks.map(|task| (task.app.clone(), task.service.clone())).collect();
    restore_rights(world, job, |peer| loss.machines.contains(peer));

    let has_quorum = job.has_quorum_without(&loss.machines);
    let down = |world: &World| {
        let refusals = |outlook: &ServiceOutlook| {
            let services = report::explanation(world, &names::of_app(&outlook.app)).map(|app| app.services);
            let service = services.into_iter().flatten().find(|service| service.service == outlook.service);
            service.map(|service| service.machines).unwrap_or_default()
        };
        read_view(world, |view| outages(&before, &view, has_quorum, refusals)).unwrap_or_default()
    };
    simulation.lose_until(|world| down(world).is_empty())?;
    let is_tight = read_view(&simulation.world, |view| is_tight(&view, &displaced)).unwrap_or_default();
    Ok((down(&simulation.world), is_tight))
}

/// Whether several services were displaced, and one of them has no room for a further task.
fn is_tight(view: &View<'_>, displaced: &BTreeSet<(AppId, String)>) -> bool {
    let has_room = |work: &Work<'_>| {
        let need = work.spec.need();
        let mut machines = view.open_machines();
        machines.any(|(peer, one, used)| one.capacity.lacks(used, &need).is_none() && view.allowed_on(work, &peer) > 0)
    };
    let all = view.open_machines().flat_map(|(peer, ..)| view.work_on(&peer));
    let mut moved = all.filter(|work| displaced.contains(&(work.app.clone(), work.service.to_string())));
    displaced.len() > 1 && moved.any(|work| !has_room(&work))
}

/// Replaces the guesses that a snapshot requires with what the job knows.
pub(super) fn restore_facts(world: &mut World, snapshot: &Snapshot, job: &Job) {
    world.locks.voters = Some(job.facts.voters.iter().filter_map(|peer| world.machine_of(peer)).collect());
    for machine in &mut world.machines {
        machine.short = job.full_disks.contains(&machine.id);
    }
    restore_rights(world, job, |peer| !snapshot.live.contains(peer));
}

/// Gives machines that return no rights any more their real accounts. Those include spare rights.
fn restore_rights(world: &mut World, job: &Job, is_gone: impl Fn(&PeerId) -> bool) {
    let gone: Vec<PeerId> = world.machines.iter().map(|machine| machine.id).filter(&is_gone).collect();
    for (namespace, accounts) in &job.facts.rights {
        let held = accounts.iter().filter(|(peer, _)| is_gone(peer)).cloned().collect();
        for operation in [Operation::Forfeit(gone.clone()), Operation::Count(held)] {
            world.transact(&RightsRequest::new(namespace, operation));
        }
    }
}
