//! Sends awards, and tracks each until its claims arrive, its machine rejects it or its machine is lost.

use std::sync::Arc;

use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::Brain;
use crate::effect::Effect;
use crate::market::auction::{AWARD_RETRY_MS, Outstanding};
use crate::membership::{Loss, State};
use crate::model::ServiceSpec;
use crate::model::app::SERVICE_LOST_AFTER_MS;
use crate::model::namespace::unqualify;
use crate::wire::Message;
use crate::wire::market::{Award, AwardResult, NackReason, Slot};

/// Minimum delay before a retry after a rejected award, in ms.
const REFUSED_MS: u64 = 1_000;

impl Brain {
    /// Awards slots to a machine and records the award as outstanding.
    #[allow(clippy::too_many_arguments)]
    pub(super) fn give(
        &mut self,
        machine: PeerId,
        auction: u64,
        bid: BidId,
        app: &AppId,
        service: &str,
        spec: &ServiceSpec,
        gang: bool,
        slots: Vec<Slot>,
    ) {
        let award = Award { gang, ..self.award(auction, bid, app, service, spec, slots) };
        if app.is_framework() {
            return self.award_framework_tasks(machine, award);
        }
        let award = Arc::new(award);
        let message = Message::Award(award.clone());
        match award.container.mounts.has_named() {
            // The machine needs the change that defines the service, so that change must be durable first.
            true => self.cx.hold(Effect::Send { to: machine, message }),
            false => self.cx.send(machine, message),
        }
        let again_ms = self.cx.now().ms + AWARD_RETRY_MS;
        let out = Outstanding { app: app.clone(), service: service.into(), machine, award, again_ms, claims: None };
        self.steward.outstanding.insert(bid, out);
    }

    pub(in crate::brain) fn award(
        &self,
        auction: u64,
        bid: BidId,
        app: &AppId,
        service: &str,
        spec: &ServiceSpec,
        slots: Vec<Slot>,
    ) -> Award {
        let (stored, at) = self.state.index().stored_image(&app.namespace, &spec.image).unzip();
        let image_digest = self.digest_to_run(app, service, spec);
        let is_it = |digest: &String| image_digest.as_ref().is_none_or(|wanted| wanted == digest);
        let alive = at.into_iter().flatten().filter(|(peer, _)| self.cluster.members().state(peer) == State::Alive);
        // A machine on which the name now points to a newer image may still have the old one.
        let (sure, perhaps): (Vec<_>, Vec<_>) = alive.partition(|(_, image)| is_it(&image.digest));
        let image_at = sure.into_iter().chain(perhaps).map(|(peer, _)| *peer).take(16).collect();
        Award {
            auction,
            bid,
            app: app.clone(),
            service: service.to_string(),
            revision: self.revision_of_any(app, service, spec),
            slots,
            launches: Vec::new(),
            image: stored.map_or(&*spec.image, |stored| unqualify(stored).1).to_string(),
            image_digest,
            image_at,
            pull: spec.pull,
            command: spec.command.clone(),
            environment: spec.environment.clone(),
            ports: spec.ports.clone(),
            limits: self.limits_of(app, spec),
            container: spec.container.clone(),
            grace_ms: spec.grace_ms(),
            priority: spec.priority,
            on_lost: spec.on_lost,
            gang: false,
            stop_when_isolated_ms: spec.stop_when_isolated_ms,
            network_mode: spec.network_mode,
            service_address: spec.address.filter(|_| spec.container.network.stable_address),
            drain_ms: spec.drain_ms(),
            count: spec.run_size(),
            api: spec.api,
            deadline_ms: spec.batch.deadline_ms,
            guard: spec.guard(),
        }
    }

    /// Handles a machine's acceptance or rejection of an award.
    pub(in crate::brain) fn handle_award_result(&mut self, from: PeerId, verdict: AwardResult) {
        let out = self.steward.outstanding.get(&verdict.bid).filter(|out| out.machine == from);
        if let Some(award) = out.filter(|out| out.app.is_framework()).map(|out| out.award.clone()) {
            self.framework_award_answered(&award, &verdict);
        }
        let Some(out) = self.steward.outstanding.get_mut(&verdict.bid).filter(|out| out.machine == from) else {
            return;
        };
        let app = out.app.clone();
        match verdict.answer {
            Ok(claims) => {
                let is_new = out.claims.replace(claims).is_none();
                let award = out.award.clone();
                if is_new {
                    self.log_placement(&award, &from);
                }
            }
            Err(reason) => {
                let award = out.award.clone();
                self.steward.outstanding.remove(&verdict.bid);
                self.refused(&award, &reason);
            }
        }
        self.dirty.touch(app);
    }

    /// Handles a rejected award. After an expiry, a drain or lost capacity the next bids reflect the cause, so the
    /// retry is immediate. Any other cause may recur indefinitely, so the retry is delayed.
    fn refused(&mut self, award: &Award, reason: &NackReason) {
        if matches!(reason, NackReason::Expired | NackReason::Draining | NackReason::NoRoom) {
            return;
        }
        let Award { app, service, slots, priority, .. } = award;
        let rank = self.rank_of(app, service, *priority, slots);
        self.mark_pending(app, service, slots.len() as u32, rank, vec![format!("1 × {reason}")], false);
        let waiting = self.steward.stewarded.get_mut(app).and_then(|stewarded| stewarded.waiting.get_mut(service));
        if let Some(waiting) = waiting {
            // The next auction ends in an award again, which resets the backoff, so enforce a minimum delay.
            waiting.again_ms = waiting.again_ms.max(self.cx.now().ms + REFUSED_MS);
        }
    }

    /// Resends unanswered awards to live machines. A machine that is down may have accepted its award, so the slots are
    /// not reassigned until the machine is lost.
    pub(super) fn resend_awards(&mut self) {
        let now = self.cx.now().ms;
        let due: Vec<BidId> = self
            .steward
            .outstanding
            .iter()
            .filter(|(_, out)| out.claims.is_none() && out.again_ms <= now)
            .map(|(bid, _)| *bid)
            .collect();
        for bid in due {
            let Some(out) = self.steward.outstanding.get_mut(&bid) else { continue };
            out.again_ms = now + AWARD_RETRY_MS;
            let out = out.clone();
            if self.is_lost(&out) {
                self.steward.outstanding.remove(&bid);
                self.dirty.touch(out.app);
            } else if self.cluster.members().state(&out.machine) != State::Down {
                self.cx.send(out.machine, Message::Award(out.award));
            }
        }
    }

    /// Whether an award's machine is lost according to the service's timeout. A removed machine starts nothing new, so
    /// the short default timeout applies to it.
    fn is_lost(&self, out: &Outstanding) -> bool {
        let after_ms = match self.cluster.members().state(&out.machine) {
            State::Left => SERVICE_LOST_AFTER_MS,
            _ => self.lost_after_ms(&out.app, &out.service),
        };
        self.cluster.members().loss(self.cx.now(), &out.machine, after_ms) == Loss::Lost
    }

    /// Drops the outstanding awards whose claims have arrived or whose machine is lost.
    pub(super) fn drop_settled_awards(&mut self, app: &AppId) {
        let seen = |out: &Outstanding| {
            let claims = out.claims.as_ref();
            claims
                .is_some_and(|claims| claims.iter().all(|(_, id)| self.state.index().find(&out.machine, id).is_some()))
        };
        let done: Vec<BidId> = self
            .steward
            .outstanding
            .iter()
            .filter(|(_, out)| out.app == *app && (seen(out) || self.is_lost(out)))
            .map(|(bid, _)| *bid)
            .collect();
        for bid in done {
            self.steward.outstanding.remove(&bid);
        }
    }

    /// Drops the awards that a machine has accepted. If its clone accepted them, their claims will never arrive.
    pub(in crate::brain) fn drop_accepted_awards(&mut self, machine: &PeerId) {
        self.steward.outstanding.retain(|_, out| {
            let is_accepted = out.machine == *machine && out.claims.is_some();
            if is_accepted {
                self.dirty.touch(out.app.clone());
            }
            !is_accepted
        });
    }
}
