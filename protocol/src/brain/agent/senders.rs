//! Keeps a stopping task running until the machines that send traffic to it have confirmed that they no longer do.
//!
//! The questions go out when the drain period begins, so prompt confirmations cost no time. A late one extends the period,
//! because the last connections need their time too.

use std::collections::{BTreeMap, BTreeSet};

use super::Agent;
use super::order::may_wait;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::env::Env;
use crate::membership::State;
use crate::model::{Claim, ClaimState};
use crate::wire::traffic::TrafficMessage;
use crate::wire::{PROTOCOL_V6, StopReason};

/// The longest wait for confirmations on a LAN, in ms. It fits in the margin that other stops allow a task.
const WAIT_MS: u64 = 4_000;
const WAIT_ROUND_TRIPS: u64 = 12;
/// The interval at which an unanswered question is repeated on a LAN, in ms.
const REPEAT_MS: u64 = 500;
const REPEAT_ROUND_TRIPS: u64 = 2;
/// The most machines that one stop asks. In a larger cluster, only those that run the task's app are asked.
const SENDERS_MAX: usize = 64;
/// The most questions that this machine keeps. Their askers repeat the others.
const QUESTIONS_MAX: usize = 4_096;

/// The wait of one stopping task. Times are monotonic, in ms.
#[derive(Debug)]
struct Poll {
    /// The machines that have not confirmed.
    waiting: BTreeSet<PeerId>,
    ask_ms: u64,
    until_ms: u64,
    /// The least time between a confirmation and the stop.
    rest_ms: u64,
}

/// A machine's question about one of its tasks.
#[derive(Debug)]
struct Question {
    /// The monotonic time at which it is dropped, in ms.
    until_ms: u64,
    /// The task's app, once the question waits only for this machine's rules.
    app: Option<AppId>,
}

/// This machine's part in both ends of the exchange.
#[derive(Debug, Default)]
pub(super) struct Senders {
    polls: BTreeMap<ClaimId, Poll>,
    questions: BTreeMap<(PeerId, ClaimId), Question>,
    /// Whether the driver keeps rules that lag behind the ledger, and reports when they have caught up.
    has_rules: bool,
}

impl Senders {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.polls.values().map(|poll| poll.ask_ms.min(poll.until_ms)).min()
    }

    /// Ends the wait of a task that must stop at once.
    pub(super) fn cancel(&mut self, id: &ClaimId) {
        self.polls.remove(id);
    }
}

impl Agent {
    /// Begins the wait of a task whose drain period begins now.
    pub(super) fn poll_senders(&mut self, env: &Env, claim: &Claim, why: StopReason, drain_ms: u64) {
        // Other work waits for a preempted task's room, and a deadline is a promise.
        let is_urgent = !may_wait(env, why) || matches!(why, StopReason::Preempted | StopReason::Overdue);
        if drain_ms == 0 || is_urgent || !env.state.supports(&env.cx.me(), PROTOCOL_V6) {
            return;
        }

        let waiting = senders_of(env, claim);
        if !waiting.is_empty() {
            let ask_ms = env.cx.now().ms;
            let until_ms = ask_ms + env.wait_for_all_ms(WAIT_MS, WAIT_ROUND_TRIPS);
            // A confirmation in the first quarter of the drain period does not extend it.
            let rest_ms = drain_ms - drain_ms / 4;
            self.senders.polls.insert(claim.id, Poll { waiting, ask_ms, until_ms, rest_ms });
        }
    }

    /// Whether a stopping task still waits for a confirmation.
    pub(super) fn awaits_senders(&self, id: &ClaimId) -> bool {
        self.senders.polls.contains_key(id)
    }

    /// Sends the questions that are due, and answers those that this machine can.
    pub(super) fn senders_tick(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        self.senders.polls.retain(|id, poll| {
            let is_live = self.bidder.claims.get(id).is_some_and(|mine| !mine.claim.state.has_ended());
            // A quota or a lack of memory cuts a stop short.
            let is_cut = self.awaited.contains(id) || !self.draining.contains_key(id);
            if !is_live || is_cut || poll.until_ms <= now {
                return false;
            }
            if poll.ask_ms <= now {
                poll.ask_ms = now + env.wait_for_all_ms(REPEAT_MS, REPEAT_ROUND_TRIPS);
                // The kernel of a machine that has become suspect may still forward.
                poll.waiting.retain(|peer| env.peers.members().state(peer) <= State::Suspect);
                for peer in &poll.waiting {
                    env.cx.send(*peer, TrafficMessage::Withdraw { claim: *id });
                }
            }
            !poll.waiting.is_empty()
        });

        let has_rules = self.senders.has_rules;
        self.senders.questions.retain(|(owner, id), question| {
            if question.until_ms <= now || question.app.is_some() {
                return now < question.until_ms;
            }
            match env.state.index().claim_of(owner, id).map(|claim| (claim.state, claim.task.app.clone())) {
                // The question has overtaken the claim's record.
                Some((state, _)) if state < ClaimState::Stopping => true,
                Some((_, app)) if has_rules => {
                    env.dirty.notify_app(app.clone());
                    question.app = Some(app);
                    true
                }
                _ => {
                    env.cx.send(*owner, TrafficMessage::Withdrawn { claim: *id });
                    false
                }
            }
        });
    }

    /// Takes a machine's question whether this one still sends traffic to its stopping task.
    pub(in crate::brain) fn handle_withdraw(&mut self, env: &Env, from: PeerId, claim: ClaimId) {
        if self.senders.questions.len() < QUESTIONS_MAX {
            let until_ms = env.cx.now().ms + env.wait_for_all_ms(WAIT_MS, WAIT_ROUND_TRIPS);
            self.senders.questions.entry((from, claim)).or_insert(Question { until_ms, app: None });
        }
    }

    /// Takes a machine's confirmation that it sends no more traffic to a task.
    pub(in crate::brain) fn handle_withdrawn(&mut self, env: &Env, from: PeerId, claim: ClaimId) {
        let Some(poll) = self.senders.polls.get_mut(&claim) else { return };
        if poll.waiting.remove(&from)
            && let Some(until_ms) = self.draining.get_mut(&claim)
        {
            *until_ms = env.cx.now().ms.saturating_add(poll.rest_ms).max(*until_ms);
        }
        if poll.waiting.is_empty() {
            self.senders.polls.remove(&claim);
        }
    }

    /// The stopping tasks whose confirmation waits for this machine's rules, each with its machine and its app.
    pub(crate) fn withdrawals(&self) -> impl Iterator<Item = (PeerId, ClaimId, &AppId)> {
        let questions = self.senders.questions.iter();
        questions.filter_map(|((owner, id), question)| Some((*owner, *id, question.app.as_ref()?)))
    }

    /// Confirms that this machine's rules no longer lead to these tasks.
    pub(in crate::brain) fn rules_applied(&mut self, env: &mut Env, withdrawn: Vec<(PeerId, ClaimId)>) {
        self.senders.has_rules = true;
        for (owner, claim) in withdrawn {
            if self.senders.questions.remove(&(owner, claim)).is_some() {
                env.cx.send(owner, TrafficMessage::Withdrawn { claim });
            }
        }
    }
}

fn can_confirm(env: &Env, peer: &PeerId) -> bool {
    env.peers.members().state(peer) == State::Alive && env.state.supports(peer, PROTOCOL_V6)
}

/// The machines whose confirmation a task's stop waits for.
fn senders_of(env: &Env, claim: &Claim) -> BTreeSet<PeerId> {
    let task = &claim.task;
    // Only the task's own machine leads to a port of a task on the host network, unless it has a route.
    let has_ports = claim.address.is_some() && !claim.ports.is_empty();
    let is_public = has_ports || !env.state.routed_ports(claim).is_empty();
    let members = env.peers.members();
    if is_public && members.live_count() <= SENDERS_MAX {
        return members.live().filter(|peer| can_confirm(env, peer)).collect();
    }

    let mut senders = BTreeSet::new();
    if !is_public && claim.address.is_none() {
        return senders;
    }
    // The app's other services reach a task without ports at its service's address.
    let services = env.state.index().services(&task.app).into_iter().flatten();
    let clients = services.filter(|(name, _)| is_public || **name != task.service);
    for entry in clients.flat_map(|(_, slots)| slots.values().flatten()) {
        if !entry.claim.state.has_ended() && can_confirm(env, &entry.owner) {
            senders.insert(entry.owner);
        }
        if senders.len() == SENDERS_MAX {
            break;
        }
    }
    senders
}
