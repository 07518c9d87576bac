//! Sends awards, and tracks each until its claims arrive, its machine rejects it or its machine is lost.

use std::sync::Arc;

use super::Steward;
use super::auctions::lost_after_ms;
use super::frameworks::framework_award_answered;
use super::status::log_placement;
use crate::action::Action;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::brain::env::Env;
use crate::brain::journals::Journals;
use crate::brain::{rules, volumes};
use crate::market::auction::{AWARD_RETRY_MS, Outstanding};
use crate::membership::{Loss, State};
use crate::model::app::SERVICE_LOST_AFTER_MS;
use crate::model::{Claim, ServiceSpec};
use crate::wire::Message;
use crate::wire::market::{Award, AwardResult, NackReason, Slot};

/// Minimum delay before a retry after a rejected award, in ms.
const REFUSED_MS: u64 = 1_000;
/// The time after which an accepted award is sent again if its claims have not arrived, in ms. The machine rejects it
/// if it has lost them with its ledger, or if its clone accepted the award.
const CLAIMS_OVERDUE_MS: u64 = 15_000;

impl Steward {
    /// Awards slots to a machine and records the award as outstanding.
    #[allow(clippy::too_many_arguments)]
    pub(super) fn give(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        machine: PeerId,
        auction: u64,
        bid: BidId,
        app: &AppId,
        service: &str,
        spec: &ServiceSpec,
        gang: bool,
        slots: Vec<Slot>,
    ) {
        self.note_placement(env, app, service, &machine);
        let mut award = Award { gang, ..rules::award(env, auction, bid, app, service, spec, slots) };
        if self.confines_claims(env, (app, service, spec)) {
            env.confine_award(machine, bid);
        }
        if app.is_framework() {
            return self.award_framework_tasks(env, journals, machine, award);
        }
        super::gangs::introduce(env, spec, &mut award);
        env.introduce_run(app, machine);
        let award = Arc::new(award);
        let message = Message::Award(award.clone());
        match award.container.mounts.has_named() {
            // The machine needs the change that defines the service, so that change must be durable first.
            true => env.cx.hold(Action::Send { to: machine, message: message.into() }),
            false => env.cx.send(machine, message),
        }
        if award.container.mounts.has_named() && env.state.can_sleep(app, service) {
            env.cx.expedite_writes();
        }
        let again_ms = env.cx.now().ms + retry_ms(env, &machine);
        let out = Outstanding { app: app.clone(), service: service.into(), machine, award, again_ms, claims: None };
        self.outstanding.insert(bid, out);
    }

    /// Handles a machine's acceptance or rejection of an award.
    pub(in crate::brain) fn handle_award_result(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        from: PeerId,
        verdict: AwardResult,
    ) {
        let out = self.outstanding.get(&verdict.bid).filter(|out| out.machine == from);
        if let Some(award) = out.filter(|out| out.app.is_framework()).map(|out| out.award.clone()) {
            framework_award_answered(env, journals, &award, &verdict);
        }
        let Some(out) = self.outstanding.get_mut(&verdict.bid).filter(|out| out.machine == from) else {
            return;
        };
        let app = out.app.clone();
        match verdict.answer {
            Ok(claims) => {
                let is_new = out.claims.replace(claims).is_none();
                out.again_ms = env.cx.now().ms + CLAIMS_OVERDUE_MS;
                let award = out.award.clone();
                if is_new {
                    log_placement(env, &award, &from);
                }
            }
            Err(reason) => {
                let award = out.award.clone();
                self.outstanding.remove(&verdict.bid);
                self.refused(env, &award, &reason);
            }
        }
        env.dirty.touch(app);
    }

    /// Handles a rejected award. After an expiry, a drain or lost capacity the next bids reflect the cause, so the
    /// retry is immediate. Any other cause may recur indefinitely, so the retry is delayed.
    fn refused(&mut self, env: &mut Env, award: &Award, reason: &NackReason) {
        if matches!(reason, NackReason::Expired | NackReason::Draining | NackReason::NoRoom) {
            return;
        }
        let Award { app, service, slots, priority, .. } = award;
        let rank = self.rank_of(env, app, service, *priority, slots);
        self.mark_pending(env, (app, service), slots.len() as u32, rank, vec![format!("1 × {reason}")], false);
        let waiting = self.stewarded.get_mut(app).and_then(|stewarded| stewarded.waiting.get_mut(service));
        if let Some(waiting) = waiting {
            // The next auction ends in an award again, which resets the backoff, so enforce a minimum delay.
            waiting.again_ms = waiting.again_ms.max(env.cx.now().ms + REFUSED_MS);
        }
    }

    /// Resends overdue awards to live machines. A machine that is down may have accepted its award, so the slots are
    /// not reassigned until the machine is lost.
    pub(super) fn resend_awards(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        let due = self.outstanding.iter().filter(|(_, out)| out.again_ms <= now);
        for bid in due.map(|(bid, _)| *bid).collect::<Vec<_>>() {
            let Some(out) = self.outstanding.get_mut(&bid) else { continue };
            out.again_ms = now + if out.claims.is_some() { CLAIMS_OVERDUE_MS } else { retry_ms(env, &out.machine) };
            let out = out.clone();
            if is_lost(env, &out) {
                self.outstanding.remove(&bid);
                env.dirty.touch(out.app);
            } else if env.peers.members().state(&out.machine) != State::Down {
                env.cx.send(out.machine, Message::Award(out.award));
            }
        }
    }

    /// Drops the outstanding awards whose claims have arrived or whose machine is lost.
    pub(super) fn drop_settled_awards(&mut self, env: &Env, app: &AppId) {
        let seen = |out: &Outstanding| {
            // A finished claim may have been dropped before the others of its award arrived.
            let is_recorded = |slot: &str| {
                let outcome = env.state.documents().get(app).and_then(|document| document.outcome(&out.service, slot));
                outcome.is_some_and(|outcome| outcome.revision == out.award.revision)
            };
            let is_seen = |(slot, id): &(String, ClaimId)| {
                env.state.index().find(&out.machine, id).is_some() || is_recorded(slot)
            };
            out.claims.as_ref().is_some_and(|claims| claims.iter().all(is_seen))
        };
        let done: Vec<BidId> = self
            .outstanding
            .iter()
            .filter(|(_, out)| out.app == *app && (seen(out) || is_lost(env, out)))
            .map(|(bid, _)| *bid)
            .collect();
        for bid in done {
            self.outstanding.remove(&bid);
        }
    }
}

/// The time after which an unacknowledged award is sent to a machine again, in ms.
fn retry_ms(env: &Env, machine: &PeerId) -> u64 {
    env.wait_for_ms(machine, AWARD_RETRY_MS, 3)
}

/// Whether an award's machine is lost according to the service's timeout. A removed machine starts nothing new, so
/// the short default timeout applies to it.
fn is_lost(env: &Env, out: &Outstanding) -> bool {
    let after_ms = match env.peers.members().state(&out.machine) {
        State::Left => SERVICE_LOST_AFTER_MS,
        _ => lost_after_ms(env, &out.app, &out.service, &out.machine),
    };
    match env.peers.members().loss(env.cx.now(), &out.machine, after_ms) {
        Loss::No => false,
        Loss::Lost => true,
        Loss::Waits { .. } | Loss::Held { .. } => out.award.slots.iter().all(|slot| {
            let claim = Claim { task: rules::task_of(&out.app, &out.service, &slot.slot), ..Claim::default() };
            volumes::is_fenced(env, &out.machine, &claim)
        }),
    }
}
