//! Places the tasks of the frameworks that this peer leads, with the same auctions as those of apps.
//!
//! An award is written to the framework's journal first, and is sent once a second peer has confirmed that.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::auctions::AuctionOptions;
use super::dormancy::Attempt;
use super::{SLOTS_MAX, Steward, StewardedApp};
use crate::base::codec::MESSAGE_BYTES_MAX;
use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::journals::Journals;
use crate::brain::state::State;
use crate::brain::{retention, rules, volumes};
use crate::framework::{Op, Placement, Submission, Task};
use crate::market::auction::{Auction, Outstanding};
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

    pub(in crate::brain) fn release_framework(&mut self, env: &mut Env, app: &AppId) {
        if let Some(stewarded) = self.stewarded.remove(app) {
            self.release_app(env, app, *stewarded);
        }
        retention::delete_stewardship(env, app);
    }

    /// Opens an auction for each template that has unplaced tasks.
    pub(super) fn place_framework_tasks(&mut self, env: &mut Env, journals: &Journals, app: &AppId) {
        let now = env.cx.now().ms;
        let is_bidding = self.auctions.values().any(|auction| auction.app == *app);
        let (Some(stewarded), Some(table)) = (self.stewarded.get_mut(app), env.state.table(app)) else {
            return;
        };
        // Tasks that are in an auction or fit nowhere are still queued, but are no reason to hurry.
        let fresh = if is_bidding || !stewarded.waiting.is_empty() { 0 } else { table.queued_count() };
        if let Some(until_ms) = stewarded.batching.wait_until(now, fresh, table.unfinished_count()) {
            return self.timers.schedule(app, until_ms);
        }
        let services: BTreeSet<String> = table.queued_services().cloned().collect();
        if !services.is_empty() {
            stewarded.batching.auction_began(now);
        }
        stewarded.waiting.retain(|service, _| services.contains(service));
        stewarded.answers.retain(|service, _| services.contains(service));
        self.drop_settled_framework_awards(env, app);
        let spec = env.state.documents().get(app).map(|document| document.spec.clone()).unwrap_or_default();
        self.review_dormant_templates(env, app, &spec);
        for name in services {
            let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(&name));
            let due_ms = waiting.map_or(0, |waiting| waiting.due_ms());
            let is_open = self.auctions.values().any(|one| one.app == *app && one.service == name);
            match spec.services.get(&name) {
                _ if now < due_ms => self.timers.schedule(app, due_ms),
                _ if !journals.may_act_for(env, app) => self.timers.schedule(app, now + super::RESEND_MS / 2),
                Some(service) if !is_open => {
                    let mut slots = framework_slots(env, journals, app, &name);
                    self.with_volumes(env, app, &spec, &name, &mut slots);
                    if !slots.is_empty() {
                        let stewarded = self.stewarded.get_mut(app);
                        if let Some(waiting) = stewarded.and_then(|stewarded| stewarded.waiting.get_mut(&name)) {
                            waiting.attempt = next_attempt(env, app, &name);
                        }

                        let options = AuctionOptions { together: true, single_run: false };
                        self.call_for_bids(env, (app, &name, service), slots, options);
                    }
                }
                _ => {}
            }
        }
        self.review_hold(env, app, &spec);
        // Only pending tasks are worth a record.
        self.write_stewardship(env, app, &AppSpec { single_run: true, services: self.waiting_services(app, &spec) });
    }

    /// Wakes the templates whose last attempt is out of date, and raises the rank of those that stay dormant.
    fn review_dormant_templates(&mut self, env: &Env, app: &AppId, spec: &Arc<AppSpec>) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };

        // A leader changes its templates before any record shows that.
        let before = std::mem::replace(&mut stewarded.templates, spec.clone());
        let is_rederived = !Arc::ptr_eq(&before, spec);

        for (name, waiting) in &mut stewarded.waiting {
            let Some(service) = spec.services.get(name) else { continue };
            let has_new_spec = is_rederived && before.services.get(name) != Some(service);

            if has_new_spec || waiting.is_dormant() && waiting.attempt != next_attempt(env, app, name) {
                waiting.wake();
            } else if waiting.is_dormant() {
                let rises_in_ms = waiting.age(service, env.majority_now().wall);
                self.timers.schedule(app, env.cx.now().ms + rises_in_ms);
            }
        }
    }

    fn waiting_services(&self, app: &AppId, spec: &AppSpec) -> std::collections::BTreeMap<String, ServiceSpec> {
        let waiting = self.stewarded.get(app).into_iter().flat_map(|stewarded| stewarded.waiting.keys());
        waiting.filter_map(|name| Some((name.clone(), spec.services.get(name)?.clone()))).collect()
    }

    /// Records an award in the journal. Tasks that were cancelled during the auction are left out.
    pub(super) fn award_framework_tasks(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        machine: PeerId,
        award: Award,
    ) {
        let is_wanted = |(_, task): &(Submission, &Task)| task.is_unplaced() && task.service == award.service;
        let find = |slot: &Slot| env.state.table(&award.app)?.find(&slot.slot).filter(is_wanted).map(|(one, _)| one);
        let tasks: Vec<Submission> = award.slots.iter().filter_map(find).collect();
        if tasks.is_empty() {
            return env.cx.send(machine, Message::Release(Release { auction: award.auction, bid: award.bid }));
        }
        let placement = Placement { machine, bid: award.bid, gang: award.gang.then_some(award.auction) };
        journals.append(env, &award.app, [Op::Place(placement, tasks.clone())]);
        self.hold_award(env, journals, machine, award, &tasks);
    }

    /// Sends an award again whose claims are missing. The machine responds with the claims that it holds for the bid,
    /// so a task is placed elsewhere only if it never started.
    pub(in crate::brain) fn repeat_award(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        app: &AppId,
        placement: &Placement,
        tasks: &[Submission],
    ) {
        let first = tasks.first().and_then(|first| env.state.table(app)?.tasks().get(first));
        let service = first.and_then(|task| env.state.documents().get(app)?.spec.services.get_key_value(&task.service));
        let Some((name, service)) = service.filter(|_| !self.outstanding.contains_key(&placement.bid)) else {
            return;
        };
        let award = rules::award(env, 0, placement.bid, app, name, service, Vec::new());
        self.hold_award(env, journals, placement.machine, Award { gang: placement.gang.is_some(), ..award }, tasks);
    }

    fn hold_award(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        machine: PeerId,
        mut award: Award,
        tasks: &[Submission],
    ) {
        let Some(table) = env.state.table(&award.app) else { return };
        let launch = |submission: &Submission| {
            let task = table.tasks().get(submission)?;
            let (command, environment) = (task.overrides.command.clone(), task.overrides.environment.clone());
            Some((slot_of(task), build!(Launch { submission: submission.0, command, environment })))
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
        self.outstanding.insert(bid, out);
        journals.defer_award(env, &app, bid);
    }

    /// Drops the awards for which no task awaits a claim any more.
    fn drop_settled_framework_awards(&mut self, env: &Env, app: &AppId) {
        let is_settled = |out: &Outstanding| {
            let tasks = out.award.launches.iter();
            let mut tasks = tasks.filter_map(|one| env.state.table(app)?.tasks().get(&Submission(one.submission)));
            !tasks.any(|task| {
                let is_awarded = task.placement.as_ref().is_some_and(|placement| placement.bid == out.award.bid);
                is_awarded && !task.state.is_finished() && env.state.claim_of_task(app, task).is_none()
            })
        };
        let settled = self.outstanding.iter().filter(|(_, out)| out.app == *app && is_settled(out));
        for bid in settled.map(|(bid, _)| *bid).collect::<Vec<_>>() {
            self.outstanding.remove(&bid);
        }
    }
}

/// Whether other peers may not agree yet that this peer is responsible for an app.
pub(in crate::brain) fn is_new_steward(env: &Env, app: &AppId) -> bool {
    env.assignment.is_in_doubt(&env.cx, app) && env.has_other_members()
}

/// What a retry of a template would be for.
fn next_attempt(env: &Env, app: &AppId, service: &str) -> Attempt {
    Attempt::of_queue(env.state.table(app).map_or(0, |table| table.queue_len(service)))
}

/// The oldest unplaced tasks of a template, as many as fit in one award.
pub(super) fn framework_slots(env: &Env, journals: &Journals, app: &AppId, service: &str) -> Vec<Slot> {
    let Some(table) = env.state.table(app).filter(|_| journals.may_act_for(env, app)) else { return Vec::new() };
    let mut bytes = 0;
    let fitting = table.queue(service).take(SLOTS_MAX).take_while(|task| {
        bytes += task.overrides.size();
        bytes <= MESSAGE_BYTES_MAX / 4 * 3
    });
    fitting.map(slot_of).collect()
}

/// The machines that each task prefers.
pub(super) fn preferences(env: &Env, app: &AppId, slots: &[Slot]) -> Penalties {
    let of = |slot: &Slot| {
        let prefer = env.state.table(app)?.find(&slot.slot)?.1.overrides.prefer.as_ref()?;
        let named = env.state.index().machines.iter().filter(|(_, one)| prefer.machines.contains(&one.name));
        let holders = prefer.volumes.iter().filter_map(|name| volumes::holder(env, &qualify(&app.namespace, name)));
        let machines = named.map(|(peer, _)| *peer).chain(holders.map(|(peer, _)| peer));
        Some((slot.slot.clone(), machines.map(|peer| (peer, -1)).collect()))
    };
    slots.iter().filter_map(of).collect()
}

/// Whether an auction must not close early, because a machine that a task prefers has not responded.
pub(super) fn awaits_preferred(env: &Env, auction: &Auction) -> bool {
    let is_silent = |peer: &PeerId| auction.asked.contains(peer) && !auction.has_answered(peer);
    auction.app.is_framework()
        && auction.asked.iter().any(is_silent)
        && preferences(env, &auction.app, &auction.slots).values().any(|machines| machines.keys().any(is_silent))
}

/// Returns the tasks that a machine did not accept to the queue.
pub(super) fn framework_award_answered(env: &mut Env, journals: &mut Journals, award: &Award, result: &AwardResult) {
    let held: BTreeSet<&String> = result.answer.iter().flatten().map(|(slot, _)| slot).collect();
    let others = award.slots.iter().zip(&award.launches).filter(|(slot, _)| !held.contains(&slot.slot));
    journals.award_not_held(env, &award.app, award.bid, others.map(|(_, launch)| launch.submission));
}

fn slot_of(task: &Task) -> Slot {
    Slot { slot: task.id.clone(), attempt: 1, of: 0 }
}
