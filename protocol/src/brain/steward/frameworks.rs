//! Places the tasks of the frameworks that this peer leads, with the same auctions as those of apps.
//!
//! An award is written to the framework's journal first, and is sent once a second peer has confirmed that.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{SLOTS_MAX, Steward, StewardedApp};
use crate::base::codec::MESSAGE_BYTES_MAX;
use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::Brain;
use crate::brain::context::Context;
use crate::brain::state::State;
use crate::framework::{Op, Placement, Submission, Task};
use crate::market::auction::{Auction, BIDS_MS, Outstanding};
use crate::market::penalties::Penalties;
use crate::model::namespace::qualify;
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::Message;
use crate::wire::framework::Launch;
use crate::wire::market::{Award, AwardResult, Release, Slot};

impl Steward {
    /// Begins to place a framework's tasks.
    pub(in crate::brain) fn adopt_framework(&mut self, state: &State, cx: &Context, app: &AppId) {
        let record = state.index().stewardships.get(app).and_then(|all| all.get(&cx.me())).cloned();
        self.stewarded.insert(app.clone(), Box::new(StewardedApp { record, ..StewardedApp::default() }));
    }

    /// Has the next tick send an award that was held back.
    pub(in crate::brain) fn send_award_now(&mut self, cx: &Context, bid: &BidId) {
        self.outstanding.get_mut(bid).into_iter().for_each(|out| out.again_ms = cx.now().ms);
    }
}

impl Brain {
    /// Whether other peers may not agree yet that this peer is responsible for an app.
    pub(in crate::brain) fn is_new_steward(&self, app: &AppId) -> bool {
        self.steward.is_in_doubt(&self.cx, app) && self.has_other_members()
    }

    pub(in crate::brain) fn release_framework(&mut self, app: &AppId) {
        if let Some(stewarded) = self.steward.stewarded.remove(app) {
            self.release_app(app, *stewarded);
        }
        self.delete_stewardship(app);
    }

    /// Opens an auction for each template that has unplaced tasks.
    pub(super) fn place_framework_tasks(&mut self, app: &AppId) {
        let now = self.cx.now().ms;
        let is_bidding = self.steward.auctions.values().any(|auction| auction.app == *app);
        let (Some(stewarded), Some(table)) = (self.steward.stewarded.get_mut(app), self.state.table(app)) else {
            return;
        };
        // Tasks that are in an auction or fit nowhere are still queued, but are no reason to hurry.
        let fresh = if is_bidding || !stewarded.waiting.is_empty() { 0 } else { table.queued_count() };
        if let Some(until_ms) = stewarded.batching.wait_until(now, fresh, table.unfinished_count()) {
            return self.steward.timers.schedule(app, until_ms);
        }
        let services: BTreeSet<String> = table.queued_services().cloned().collect();
        if !services.is_empty() {
            stewarded.batching.auction_began(now);
        }
        stewarded.waiting.retain(|service, _| services.contains(service));
        stewarded.answers.retain(|service, _| services.contains(service));
        self.drop_settled_framework_awards(app);
        let spec = self.state.documents().get(app).map(|document| document.spec.clone()).unwrap_or_default();
        for name in services {
            let waiting = self.steward.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(&name));
            let again_ms = waiting.map_or(0, |waiting| waiting.again_ms);
            let is_open = self.steward.auctions.values().any(|one| one.app == *app && one.service == name);
            match spec.services.get(&name) {
                _ if now < again_ms => self.steward.timers.schedule(app, again_ms),
                _ if !self.may_act_for(app) => self.steward.timers.schedule(app, now + super::RESEND_MS / 2),
                Some(service) if !is_open => {
                    let mut slots = self.framework_slots(app, &name);
                    self.with_volumes(app, &spec, &name, &mut slots);
                    if !slots.is_empty() {
                        self.call_for_bids(app, &name, service, slots, true, false);
                    }
                }
                _ => {}
            }
        }
        // Only pending tasks are worth a record.
        self.write_stewardship(app, &AppSpec { single_run: true, services: self.waiting_services(app, &spec) });
    }

    fn waiting_services(&self, app: &AppId, spec: &AppSpec) -> std::collections::BTreeMap<String, ServiceSpec> {
        let waiting = self.steward.stewarded.get(app).into_iter().flat_map(|stewarded| stewarded.waiting.keys());
        waiting.filter_map(|name| Some((name.clone(), spec.services.get(name)?.clone()))).collect()
    }

    /// The oldest unplaced tasks of a template, as many as fit in one award.
    pub(super) fn framework_slots(&self, app: &AppId, service: &str) -> Vec<Slot> {
        let Some(table) = self.state.table(app).filter(|_| self.may_act_for(app)) else { return Vec::new() };
        let mut bytes = 0;
        let fitting = table.queue(service).take(SLOTS_MAX).take_while(|task| {
            bytes += task.overrides.size();
            bytes <= MESSAGE_BYTES_MAX / 4 * 3
        });
        fitting.map(slot_of).collect()
    }

    /// The machines that each task prefers.
    pub(super) fn preferences(&self, app: &AppId, slots: &[Slot]) -> Penalties {
        let of = |slot: &Slot| {
            let prefer = self.state.table(app)?.find(&slot.slot)?.1.overrides.prefer.as_ref()?;
            let named = self.state.index().machines.iter().filter(|(_, one)| prefer.machines.contains(&one.name));
            let holders = prefer.volumes.iter().filter_map(|name| self.holder(&qualify(&app.namespace, name)));
            let machines = named.map(|(peer, _)| *peer).chain(holders.map(|(peer, _)| peer));
            Some((slot.slot.clone(), machines.map(|peer| (peer, -1)).collect()))
        };
        slots.iter().filter_map(of).collect()
    }

    /// Whether an auction must not close early, because a machine that a task prefers has not responded.
    pub(super) fn awaits_preferred(&self, auction: &Auction) -> bool {
        let is_silent = |peer: &PeerId| {
            auction.asked.contains(peer) && !auction.bids.contains_key(peer) && !auction.declines.contains_key(peer)
        };
        auction.app.is_framework()
            && self.cx.now().ms < auction.round_ms + BIDS_MS
            && auction.asked.iter().any(is_silent)
            && self.preferences(&auction.app, &auction.slots).values().any(|machines| machines.keys().any(is_silent))
    }

    /// Records an award in the journal. Tasks that were cancelled during the auction are left out.
    pub(super) fn award_framework_tasks(&mut self, machine: PeerId, award: Award) {
        let is_wanted = |(_, task): &(Submission, &Task)| task.is_unplaced() && task.service == award.service;
        let find = |slot: &Slot| self.state.table(&award.app)?.find(&slot.slot).filter(is_wanted).map(|(one, _)| one);
        let tasks: Vec<Submission> = award.slots.iter().filter_map(find).collect();
        if tasks.is_empty() {
            return self.cx.send(machine, Message::Release(Release { auction: award.auction, bid: award.bid }));
        }
        let placement = Placement { machine, bid: award.bid, gang: award.gang.then_some(award.auction) };
        self.append(&award.app, [Op::Place(placement, tasks.clone())]);
        self.hold_award(machine, award, &tasks);
    }

    /// Sends an award again whose claims are missing. The machine responds with the claims that it holds for the bid,
    /// so a task is placed elsewhere only if it never started.
    pub(in crate::brain) fn repeat_award(&mut self, app: &AppId, placement: &Placement, tasks: &[Submission]) {
        let first = tasks.first().and_then(|first| self.state.table(app)?.tasks().get(first));
        let service =
            first.and_then(|task| self.state.documents().get(app)?.spec.services.get_key_value(&task.service));
        let Some((name, service)) = service.filter(|_| !self.steward.outstanding.contains_key(&placement.bid)) else {
            return;
        };
        let award = self.award(0, placement.bid, app, name, service, Vec::new());
        self.hold_award(placement.machine, Award { gang: placement.gang.is_some(), ..award }, tasks);
    }

    fn hold_award(&mut self, machine: PeerId, mut award: Award, tasks: &[Submission]) {
        let Some(table) = self.state.table(&award.app) else { return };
        let launch = |submission: &Submission| {
            let task = table.tasks().get(submission)?;
            let (command, environment) = (task.overrides.command.clone(), task.overrides.environment.clone());
            Some((slot_of(task), Launch { submission: submission.0, command, environment }))
        };
        (award.slots, award.launches) = tasks.iter().filter_map(launch).unzip();
        let (app, service, bid) = (award.app.clone(), award.service.clone(), award.bid);
        let out = Outstanding {
            app: app.clone(),
            service,
            machine,
            award: Arc::new(award),
            again_ms: u64::MAX,
            claims: None,
        };
        self.steward.outstanding.insert(bid, out);
        self.defer_award(&app, bid);
    }

    /// Returns the tasks that a machine did not accept to the queue.
    pub(super) fn framework_award_answered(&mut self, award: &Award, result: &AwardResult) {
        let held: BTreeSet<&String> = result.answer.iter().flatten().map(|(slot, _)| slot).collect();
        let others = award.slots.iter().zip(&award.launches).filter(|(slot, _)| !held.contains(&slot.slot));
        self.award_not_held(&award.app, award.bid, others.map(|(_, launch)| launch.submission));
    }

    /// Drops the awards for which no task awaits a claim any more.
    fn drop_settled_framework_awards(&mut self, app: &AppId) {
        let is_settled = |out: &Outstanding| {
            let tasks = out.award.launches.iter();
            let mut tasks = tasks.filter_map(|one| self.state.table(app)?.tasks().get(&Submission(one.submission)));
            !tasks.any(|task| {
                let is_awarded = task.placement.as_ref().is_some_and(|placement| placement.bid == out.award.bid);
                is_awarded && !task.state.is_finished() && self.claim_of_task(app, task).is_none()
            })
        };
        let settled = self.steward.outstanding.iter().filter(|(_, out)| out.app == *app && is_settled(out));
        for bid in settled.map(|(bid, _)| *bid).collect::<Vec<_>>() {
            self.steward.outstanding.remove(&bid);
        }
    }
}

fn slot_of(task: &Task) -> Slot {
    Slot { slot: task.id.clone(), attempt: 1, of: 0 }
}
