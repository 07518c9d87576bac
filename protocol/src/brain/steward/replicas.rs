//! Places the replicas that have their own volumes.
//!
//! A slot whose volume exists is offered only to that volume's machine. The other slots are auctioned together, and the
//! winners create their volumes. That choice is permanent, so such an auction takes more care to spread them.

use std::collections::{BTreeMap, BTreeSet};

use super::Steward;
use super::dormancy::Recheck;
use super::volumes::transit_recheck;
use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules::{self, task_of, volumes_of};
use crate::brain::volumes;
use crate::market::auction::Auction;
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::namespace::unqualify;
use crate::model::{ServiceSpec, template};
use crate::placement::spread::SpreadCounts;
use crate::steward::array;
use crate::steward::reconcile::{Plan, Wait};
use crate::wire::market::{Bid, Slot, Solicit};

/// The number of retries for which new replicas wait for an unused machine before they share one. They take about 3 s.
const DEFERRALS_MAX: u32 = 3;

impl Steward {
    /// Takes the slots that wait for one of their own volumes out of a plan. They do not count as unplaced, so the
    /// other slots are placed without a back-off.
    pub(super) fn withhold_for_volumes(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        plan: &mut Plan,
    ) -> Option<Recheck> {
        if plan.missing.is_empty() || !service.2.container.mounts.has_per_replica() {
            return None;
        }

        let mut in_creation = self.volumes_in_placement(env);
        let mut recheck: Option<Recheck> = None;
        plan.missing.retain(|slot| {
            let volumes = volumes_of(service, &slot.slot);
            let awaited = volumes
                .iter()
                .find_map(|(name, is_external)| Some((name, volume_wait(env, name, *is_external, &in_creation)?)));
            if let Some((name, wait)) = awaited {
                let text = format!("waiting for volume {}", unqualify(name).1);
                plan.waits.insert(slot.slot.clone(), Wait::Depends(text));
                recheck = recheck.max(Some(wait));
                return false;
            }
            in_creation.extend(volumes.into_iter().map(|(name, _)| name));
            true
        });
        recheck
    }

    /// The per-replica volumes of the slots that this peer is placing.
    fn volumes_in_placement(&self, env: &Env) -> BTreeSet<String> {
        let asked = self.auctions.values().map(|auction| (&auction.app, &auction.service, &auction.slots));
        let awarded = self.outstanding.values().map(|out| (&out.app, &out.service, &out.award.slots));
        let mut names = BTreeSet::new();
        for (app, name, slots) in asked.chain(awarded) {
            let service = env.state.documents().get(app).and_then(|document| document.spec.services.get(name));
            let Some(service) = service.filter(|service| service.container.mounts.has_per_replica()) else { continue };
            let volumes = slots.iter().flat_map(|slot| volumes_of((app, name.as_str(), service), &slot.slot));
            names.extend(volumes.map(|(name, _)| name));
        }
        names
    }

    /// Solicits the machines that have the slots' volumes. Returns the slots that have no volumes yet.
    pub(super) fn ask_homes(
        &mut self,
        env: &mut Env,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        slots: Vec<Slot>,
    ) -> Vec<Slot> {
        let (mut new, mut pinned, mut blocked) = (Vec::new(), Vec::new(), Vec::new());
        let (mut homes, mut reasons) = (BTreeMap::new(), BTreeSet::new());
        for slot in slots {
            let Some(home) = rules::replica_home(env, (app, name, service), &slot.slot) else {
                new.push(slot);
                continue;
            };
            let machine = env.state.index().machines.get(&home);
            let why = match machine.map(|machine| rules::passed_over(env, app, &home, machine, service, 0)) {
                Some(None) => {
                    homes.insert(slot.slot.clone(), home);
                    pinned.push(slot);
                    continue;
                }
                Some(Some(FilterReason::Unfit(reason))) => reason.to_string(),
                _ => "not available".into(),
            };
            reasons.insert(format!("{}, which has a replica's volume: {why}", env.state.machine_name(&home)));
            blocked.push(slot);
        }
        if !blocked.is_empty() {
            let rank = self.rank_of(env, app, name, service.priority, &blocked);
            self.mark_pending(
                env,
                (app, name),
                blocked.len() as u32,
                rank,
                reasons.into_iter().take(3).collect(),
                false,
            );
        }
        if !pinned.is_empty() {
            self.ask_machines(env, app, name, service, pinned, &homes);
        }
        new
    }

    /// The number of a service's tasks that each machine runs, or has the volumes of.
    pub(in crate::brain) fn replicas_by_machine(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
    ) -> BTreeMap<PeerId, u32> {
        with_homes(env, service, &self.tasks_by_machine(env, service.0, service.1))
    }

    /// The spread counts of a service without its replicas on one machine.
    pub(in crate::brain) fn spread_without(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        peer: &PeerId,
    ) -> SpreadCounts {
        let mut has = self.replicas_by_machine(env, service);
        has.remove(peer);
        let labels = |peer: &PeerId| env.state.index().machines.get(peer).map(|machine| &machine.labels);
        SpreadCounts::of_replicas(&service.2.placement, &has, labels)
    }

    /// Withdraws the awards that would put a second replica on a machine, while a solicited machine without one has not
    /// bid. That machine may be slow, or may not know the image yet.
    pub(super) fn defer_shared_homes(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        (asked, bids): (&BTreeSet<PeerId>, &BTreeMap<PeerId, Bid>),
        awards: &mut BTreeMap<PeerId, (BidId, Vec<Slot>)>,
    ) {
        let (app, name, spec) = service;
        let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name));
        if !spec.container.mounts.has_per_replica() || waiting.is_some_and(|waiting| waiting.tries >= DEFERRALS_MAX) {
            return;
        }
        let has = self.replicas_by_machine(env, service);
        if asked.iter().any(|peer| !bids.contains_key(peer) && !has.contains_key(peer)) {
            awards.retain(|peer, (_, slots)| {
                slots.truncate(1);
                !has.contains_key(peer)
            });
        }
    }
}

/// When to check a replica's volume again, or `None` if its task need not wait for it.
fn volume_wait(env: &Env, name: &str, is_external: bool, in_creation: &BTreeSet<String>) -> Option<Recheck> {
    if env.state.is_awaited(name) {
        return Some(Recheck::OnChange);
    }
    if let Some(recheck) = transit_recheck(env, name) {
        return Some(recheck);
    }

    match volumes::holder(env, name) {
        Some((holder, _)) => {
            let is_away = env.peers.members().state(&holder) == State::Down || env.state.is_draining(&holder);
            is_away.then_some(Recheck::OnChange)
        }
        None if is_external => Some(Recheck::OnChange),
        None => in_creation.contains(name).then_some(Recheck::Soon),
    }
}

/// Builds a solicitation for one slot on one machine. It names the slot's own volumes.
pub(super) fn solicit_for_slot(
    env: &Env,
    auction: u64,
    (app, name, service): (&AppId, &str, &ServiceSpec),
    slot: &str,
    machine: &PeerId,
) -> Solicit {
    let volumes = service.container.mounts.task_names(&task_of(app, name, slot), &env.state.machine_name(machine));
    Solicit { volumes, ..rules::solicit_for(env, auction, app, name, service, 1) }
}

/// Raises each machine's number of tasks to the number of replicas whose volumes it has.
pub(super) fn with_homes(
    env: &Env,
    service: (&AppId, &str, &ServiceSpec),
    tasks: &BTreeMap<PeerId, u32>,
) -> BTreeMap<PeerId, u32> {
    let mut homes: BTreeMap<PeerId, u32> = BTreeMap::new();
    for home in array::slots(None, service.2.replicas).filter_map(|slot| rules::replica_home(env, service, &slot)) {
        *homes.entry(home).or_default() += 1;
    }
    for (peer, count) in tasks.iter().filter(|(_, count)| **count > 0) {
        let held = homes.entry(*peer).or_default();
        *held = (*held).max(*count);
    }
    homes
}

/// Whether an auction of new replicas still waits for a response. It does not close early.
pub(super) fn awaits_every_bid(auction: &Auction) -> bool {
    auction.solicit.volumes.iter().any(|(name, _)| template::is_template(name))
        && auction.bids.len() + auction.declines.len() < auction.asked.len()
}
