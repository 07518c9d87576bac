//! Starts the members of a complete gang, and tells them each other's addresses.

use std::collections::BTreeMap;

use super::{RESEND_MS, Steward};
use crate::action::Action;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::rules::NO_SLOTS;
use crate::ledger::index::ClaimEntry;
use crate::ledger::record::{Kind, RecordKey};
use crate::membership::Loss;
use crate::model::{ClaimState, ServiceSpec, gang};
use crate::steward::array;
use crate::wire::framework::{Body, FrameworkMessage};
use crate::wire::market::Award;
use crate::wire::{Message, PROTOCOL_POOL};

impl Steward {
    /// Sends the start command to the claims of a complete gang. This machine's own claims are visible before they are
    /// durable, and could still be lost, so the command waits for them.
    pub(super) fn send_gang_start(
        &mut self,
        env: &mut Env,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        gang: &[(PeerId, ClaimId)],
    ) {
        let (me, now) = (env.cx.me(), env.cx.now().ms);
        let is_kept =
            |id: &ClaimId| env.state.ledger().get(&me, &RecordKey { kind: Kind::CLAIM, id: id.hex().into() }).is_some();
        if !gang.iter().all(|(owner, id)| *owner != me || is_kept(id)) {
            self.undurable_gangs.insert(app.clone());
            return;
        }
        let mut by_machine: BTreeMap<PeerId, Vec<(ClaimId, u32)>> = BTreeMap::new();
        for &(owner, claim) in gang {
            if !env.state.supports(&owner, PROTOCOL_POOL) {
                self.send_command(&mut env.cx, app, owner, claim, Message::Go { claim, app: app.clone() });
                continue;
            }
            let held = env.state.index().claim_of(&owner, &claim);
            let Some((held, stewarded)) = held.zip(self.stewarded.get_mut(app)) else { continue };
            self.timers.schedule(app, now + RESEND_MS);
            if stewarded.sent.get(&(claim, true)).is_none_or(|again| *again <= now) {
                stewarded.sent.insert((claim, true), now + RESEND_MS);
                by_machine.entry(owner).or_default().push((claim, array::parts(&held.task.slot).1.saturating_sub(1)));
            }
        }
        if by_machine.is_empty() {
            return;
        }
        let addresses = addresses(env, (app, name, service));
        for (to, members) in by_machine {
            let body = Body::Go { members, addresses: addresses.clone() };
            let message = Message::Framework(Box::new(build!(FrameworkMessage { app: app.clone(), body })));
            env.cx.hold(Action::Send { to, message: message.into() });
        }
    }

    /// Reconciles the gangs that waited for this machine's claims to become durable.
    pub(in crate::brain) fn wake_gangs(&mut self, cx: &Context) {
        for app in std::mem::take(&mut self.undurable_gangs) {
            self.timers.schedule(&app, cx.now().ms);
        }
    }
}

/// Adds the members' addresses to an award for a gang that has started. Its tasks get no start command.
pub(super) fn introduce(env: &Env, service: &ServiceSpec, award: &mut Award) {
    if service.gang && !award.gang {
        let addresses = addresses(env, (&award.app, award.service.as_str(), service));
        award.environment.insert(gang::ADDRESSES.into(), addresses.join(","));
    }
}

/// The address of each slot's latest task, by rank. It is empty for a slot without a task. A task that has succeeded
/// keeps its place, so that a member whose start command is repeated gets the same list as the others.
fn addresses(env: &Env, (app, name, service): (&AppId, &str, &ServiceSpec)) -> Vec<String> {
    let (index, revision) = (env.state.index(), service.revision());
    let claims = index.slots(app, name).unwrap_or(&NO_SLOTS);
    let goes_on = |entry: &&ClaimEntry| {
        let has_succeeded = entry.claim.state == ClaimState::Exited && entry.claim.exit_code == Some(0);
        entry.claim.revision == revision
            && (entry.claim.state < ClaimState::Stopping || has_succeeded && service.is_batch())
            && env.loss(service, &entry.owner) != Loss::Lost
    };
    let of_slot = |slot: String| {
        let ClaimEntry { owner, claim, .. } =
            claims.get(&slot)?.iter().filter(goes_on).max_by_key(|one| one.claim.attempt)?;
        let network = claim.network_of.and_then(|id| index.claim_of(owner, &id)).unwrap_or(claim);
        network.address.map(|address| address.to_string()).or_else(|| env.state.address_of(owner))
    };
    array::slots(None, service.replicas).map(of_slot).map(Option::unwrap_or_default).collect()
}
