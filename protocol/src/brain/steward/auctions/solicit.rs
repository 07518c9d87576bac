//! Opens an auction: finds the eligible machines in the ledger, chooses the ones to ask, and solicits their bids.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{AuctionOptions, new_auction};
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::gossip::every_ms;
use crate::brain::rules::holds::Holds;
use crate::brain::rules::{self, HOST_IMAGE};
use crate::brain::steward::Steward;
use crate::brain::steward::dormancy::unpreemptible;
use crate::brain::steward::penalties::data_holders;
use crate::brain::steward::plan::former_of;
use crate::brain::steward::sidecars::fixed_machines;
use crate::brain::steward::sites::machines_of_best_site;
use crate::brain::volumes;
use crate::market::auction::{ASKED_MAX, Auction, Candidate, choose, cost_by, wanted, wanted_for_all};
use crate::market::penalties::Penalties;
use crate::market::reasons::FilterReason;
use crate::model::rank::Rank;
use crate::model::{Resources, ServiceSpec};
use crate::placement::mix::Mix;
use crate::placement::score::Demand;
use crate::placement::spread::SpreadCounts;
use crate::wire::Message;
use crate::wire::market::{DeclineReason, Slot, Solicit};

/// A machine is the last choice if its clock report is older than both this and three report intervals, in ms.
const STALE_MS: u64 = 60_000;
/// An auction of confined work chooses among this many machines with room for each bid that it wants.
const SAMPLED_PER_BID: usize = 4;

/// The tasks that an auction is opened for, and what the steward knows about where they should go.
struct PlacementRequest<'a> {
    app: &'a AppId,
    name: &'a str,
    service: &'a ServiceSpec,
    slots: &'a [Slot],
    /// The resources of one task, including the volumes that it may create.
    need: &'a Resources,
    rank: Rank,
    /// Whether all the slots must be placed, or none.
    together: bool,
    /// The number of the service's tasks on each machine.
    task_counts: &'a BTreeMap<PeerId, u32>,
    spread: &'a SpreadCounts,
    penalties: &'a Penalties,
}

impl PlacementRequest<'_> {
    fn count(&self) -> u32 {
        self.slots.len() as u32
    }

    /// Whether every slot has a penalty on this machine.
    fn keeps_failing_on(&self, peer: &PeerId) -> bool {
        self.penalties.len() == self.slots.len()
            && self.penalties.values().all(|by_machine| by_machine.get(peer).is_some_and(|penalty| *penalty > 0))
    }
}

/// The part of the live members that an auction considers.
struct SearchRange {
    /// The position of the first member. The search wraps around at the end of the list.
    start: usize,
    /// The search ends when it has found this many machines that have room and are not a last choice.
    enough: usize,
}

/// The machines to ask, in order.
struct Shortlist {
    machines: Vec<PeerId>,
    /// The number of machines that each round asks.
    per_round: usize,
    /// Whether these machines seem full, and were chosen because they could preempt tasks.
    preempts: bool,
}

impl Steward {
    /// Opens an auction for slots of one service, or marks them as pending if no machine is eligible.
    pub(in crate::brain::steward) fn call_for_bids(
        &mut self,
        env: &mut Env,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        mut slots: Vec<Slot>,
        options: AuctionOptions,
    ) {
        // A slot that is tied to a machine is offered only to that machine.
        if let Some(machines) = fixed_machines(env, app, name, service) {
            return self.ask_machines(env, app, name, service, slots, &machines);
        }
        if service.container.mounts.has_per_replica() {
            slots = self.ask_homes(env, app, name, service, slots);
            if slots.is_empty() {
                return;
            }
        }

        let need = volumes::need_with_volumes(env, app, service);
        let mix = env.state.refresh_mix();
        let task_counts = self.tasks_by_machine(env, app, name);
        let spread = self.machine_order(env, (app, name, service), &task_counts);
        let rank = self.rank_of(env, app, name, service.priority, &slots);
        let revision = rules::revision_of_any(env, app, name, service);
        let penalties = self.penalties(env, app, name, revision, &slots);
        let together = service.gang && options.together;
        let request = PlacementRequest {
            app,
            name,
            service,
            slots: &slots,
            need: &need,
            rank,
            together,
            task_counts: &task_counts,
            spread: &spread,
            penalties: &penalties,
        };

        let range = self.search_range(env, &request);
        let (candidates, blocker) = find_candidates(env, &request, range);
        if !candidates.is_empty()
            && self.place_by_quota(env, (app, name, service), (&slots, together), &candidates, rank)
        {
            return;
        }

        let Shortlist { machines: mut asked, per_round, preempts } = self.shortlist(env, &request, candidates, &mix);
        if asked.is_empty() {
            let reason = match blocker {
                Some(blocker) => format!("no eligible machine: {blocker}"),
                None => "no machine is accepting tasks".into(),
            };
            let progressed = false;
            return self.mark_pending(env, (app, name), request.count(), rank, vec![reason], progressed);
        }

        let later_rounds = asked.split_off(per_round.min(asked.len()));
        let id = self.next_auction(&mut env.cx);
        let solicit = self.send_solicits(env, id, &request, &asked);

        let auction = Auction {
            former: former_of(env, app, name, service, revision),
            wanted: per_round,
            next: later_rounds.into(),
            alone: options.single_run && !Demand::of(&need).wants_gpus(),
            over_others: preempts,
            ..new_auction(env.cx.now().ms, solicit, revision, slots, asked.into_iter().collect())
        };
        self.auctions.insert(id, auction);
    }

    /// Decides whether an auction considers all live members, or only a sample.
    fn search_range(&mut self, env: &mut Env, request: &PlacementRequest<'_>) -> SearchRange {
        let PlacementRequest { app, name, service, need, .. } = *request;
        let is_confined = env.state.is_confined(app) || self.confines_claims(env, (app, name, service));
        if !is_confined {
            return SearchRange { start: 0, enough: usize::MAX };
        }

        // The ledger shows no confined work, so all stewards would ask the same emptiest machines. Such work considers
        // only the machines that follow a random one, which also keeps its cost independent of the cluster's size.
        let start = env.cx.draw() % env.peers.members().live_count().max(1) as u64;
        SearchRange { start: start as usize, enough: SAMPLED_PER_BID * wanted(request.count(), need) }
    }

    /// Chooses the candidates to ask: either full machines that could preempt tasks, or the preferred machines followed
    /// by a sample of the others.
    fn shortlist(
        &self,
        env: &mut Env,
        request: &PlacementRequest<'_>,
        candidates: Vec<Candidate>,
        mix: &Mix,
    ) -> Shortlist {
        let PlacementRequest { app, name, need, together, .. } = *request;
        let bids_wanted =
            if together { wanted_for_all(&candidates, request.count(), need) } else { wanted(request.count(), need) };

        // If the machines that appear to have capacity declined, try preemption on every second attempt.
        let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name));
        let is_preemption_turn = waiting.is_some_and(|waiting| waiting.tries % 2 == 1);
        let all_seem_full = candidates.iter().all(|candidate| candidate.fits == 0);
        if !together && (all_seem_full || is_preemption_turn) {
            let machines = preemption_candidates(env, request, &candidates);
            if !machines.is_empty() {
                return Shortlist { machines, per_round: bids_wanted, preempts: true };
            }
        }

        let preferred = self.preferred_machines(env, request, &candidates, bids_wanted);
        let cost = cost_by(env.state.index(), need, mix);
        let mut machines = choose(candidates, bids_wanted, cost, || env.cx.draw());

        // The preferred machines join the first round in addition to the usual number.
        let per_round = bids_wanted + preferred.len();
        machines.retain(|peer| !preferred.contains(peer));
        machines.splice(..0, preferred);
        Shortlist { machines, per_round, preempts: false }
    }

    /// The candidates that a random sample must not miss: those that have a slot's data or its standby, those that a
    /// framework names, and some of the best site.
    fn preferred_machines(
        &self,
        env: &mut Env,
        request: &PlacementRequest<'_>,
        candidates: &[Candidate],
        bids_wanted: usize,
    ) -> Vec<PeerId> {
        let PlacementRequest { app, name, slots, spread, penalties, .. } = *request;

        let mut with_data = data_holders(env, app, name, slots);
        with_data.extend(slots.iter().filter_map(|slot| self.standby_of(env, app, name, &slot.slot)));
        let is_named_by_framework =
            |peer: &PeerId| app.is_framework() && penalties.values().any(|by_machine| by_machine.contains_key(peer));
        let peers = candidates.iter().map(|candidate| candidate.peer);
        let mut preferred: Vec<PeerId> =
            peers.filter(|peer| with_data.contains(peer) || is_named_by_framework(peer)).take(ASKED_MAX).collect();

        if spread.prefers_sites() && candidates.len() > bids_wanted {
            let mut near = machines_of_best_site(candidates, (slots.len(), bids_wanted), || env.cx.draw());
            near.retain(|peer| !preferred.contains(peer));
            preferred.append(&mut near);
        }
        preferred
    }

    /// Asks the machines of an auction's first round for bids. Returns the message, which later rounds send too.
    fn send_solicits(&self, env: &mut Env, id: u64, request: &PlacementRequest<'_>, asked: &[PeerId]) -> Arc<Solicit> {
        let PlacementRequest { app, name, service, rank, together, .. } = *request;
        let plain = rules::solicit_for(env, id, app, name, service, request.count());
        let is_retry = self.stewarded.get(app).is_some_and(|stewarded| stewarded.waiting.contains_key(name));
        let solicit = Arc::new(Solicit { rank, gang: together, presses: together && is_retry, ..plain });

        for peer in asked {
            env.cx.send(*peer, Message::Solicit(solicit.clone()));
        }
        solicit
    }
}

/// The eligible machines in a range, and the last reason for passing over a machine that is worth showing to users.
fn find_candidates(env: &Env, request: &PlacementRequest<'_>, range: SearchRange) -> (Vec<Candidate>, Option<String>) {
    let PlacementRequest { app, name, service, need, rank, .. } = *request;
    let index = env.state.index();
    let members = env.peers.members();
    let image_holders = index.stored_image(&app.namespace, &service.image).map(|(_, holders)| holders);
    let stale_ms = STALE_MS.max(3 * every_ms(members.live_count()));
    let holds = Holds::of(env);

    let mut candidates = Vec::new();
    let mut blocker = None;
    let mut with_room = 0;
    for peer in members.live().skip(range.start).chain(members.live().take(range.start)) {
        let Some(machine) = index.machines.get(&peer) else { continue };
        let task_count = request.task_counts.get(&peer).copied().unwrap_or(0);
        if let Some(reason) = rules::passed_over(env, app, &peer, machine, service, task_count) {
            blocker = describe_blocker(reason, service).or(blocker);
            continue;
        }

        // The per-machine limit caps a candidate regardless of its free capacity.
        let max_tasks = match service.placement.max_per_machine {
            0 => request.count(),
            limit => limit.saturating_sub(task_count).min(request.count()),
        };

        // Capacity that the machine holds for another service counts as used.
        let used = index.used(&peer);
        let mut used_or_held = holds.withheld(env, &peer, used, (app, name, service), Some(rank));
        if let Some(held) = &mut used_or_held {
            held.add(&used.relevant_to(need));
        }

        let report = index.vitals.get(&peer);
        let is_silent = report.is_none_or(|report| env.cx.now().ms.saturating_sub(report.read_ms) > stale_ms);
        let candidate = Candidate {
            crowd: request.spread.at(&peer, &machine.labels),
            image: service.image == HOST_IMAGE || image_holders.is_some_and(|holders| holders.contains_key(&peer)),
            stale: request.keeps_failing_on(&peer) || is_silent,
            ..Candidate::of(peer, &machine.capacity, used_or_held.as_ref().unwrap_or(used), need, max_tasks)
        };

        if candidate.fits > 0 && !candidate.stale {
            with_room += 1;
        }
        candidates.push(candidate);
        if with_room == range.enough {
            break;
        }
    }

    (candidates, blocker)
}

/// Describes why a machine was passed over, if the reason is a requirement of the service.
fn describe_blocker(reason: FilterReason, service: &ServiceSpec) -> Option<String> {
    let FilterReason::Unfit(reason) = reason else { return None };
    match reason {
        DeclineReason::Constraint(constraint) => Some(constraint),
        DeclineReason::Crowded(_) | DeclineReason::Volume { .. } => Some(reason.to_string()),
        DeclineReason::Unsupported(_) if volumes::declared_blocks(service).next().is_some() => Some(reason.to_string()),
        _ => None,
    }
}

/// A random sample of the machines that the ledger shows as full, but on which preemption would free enough
/// capacity.
fn preemption_candidates(env: &mut Env, request: &PlacementRequest<'_>, candidates: &[Candidate]) -> Vec<PeerId> {
    let PlacementRequest { app, service, need, .. } = *request;
    let index = env.state.index();
    let fits_after_preemption = |peer: &PeerId| {
        let total = index.used(peer).relevant_to(need);
        let used = unpreemptible(env, peer, total, &app.namespace, service.priority);
        index.machines.get(peer).is_some_and(|machine| machine.capacity.copies(&used, need, 1) > 0)
    };
    let full = candidates.iter().filter(|candidate| candidate.fits == 0);
    let mut peers: Vec<PeerId> = full.map(|candidate| candidate.peer).filter(fits_after_preemption).collect();

    // This is a Fisher-Yates shuffle that stops at the end of the sample.
    let sample_size = peers.len().min(ASKED_MAX);
    for position in 0..sample_size {
        let other = position + (env.cx.draw() % (peers.len() - position) as u64) as usize;
        peers.swap(position, other);
    }
    peers.truncate(sample_size);
    peers
}
