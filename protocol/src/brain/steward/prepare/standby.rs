//! Has a machine obtain the image of a task whose own machine is unreachable, but not down yet.
//!
//! Unlike the preparation of a rollout, this earmarks nothing: the suspicion may be refuted, and tasks with a higher
//! priority may need the room. The auction only prefers the machine.

use std::collections::BTreeMap;

use super::Preparation;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules::{HOST_IMAGE, task_of};
use crate::brain::steward::Steward;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::{AppSpec, Mode};
use crate::wire::PROTOCOL_POOL;
use crate::wire::failover::FailoverMessage;
use crate::wire::market::Slot;

/// How long an auction prefers the machine, in ms.
const PREFERRED_MS: u64 = 5_000;

/// The machine that obtains a service's image.
#[derive(Debug)]
pub(in crate::brain::steward) struct Standby {
    slot: String,
    machine: PeerId,
    /// Monotonic time, in ms.
    until_ms: u64,
}

impl Steward {
    /// Chooses a standby for the first task of a service that is about to be lost.
    pub(in crate::brain::steward) fn prepare_standby(
        &mut self,
        env: &mut Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
    ) {
        let (now, members) = (env.cx.now().ms, env.peers.members());
        let (Some(stewarded), Some(service)) = (self.stewarded.get_mut(app), spec.services.get(name)) else { return };
        stewarded.standbys.retain(|_, standby| now < standby.until_ms);
        let can_move = service.mode == Mode::Replicated && !service.container.mounts.has_named();
        if service.image == HOST_IMAGE
            || !can_move
            || !service.skips_lost_after()
            || stewarded.standbys.contains_key(name)
        {
            return;
        }
        let is_at_risk = |entry: &&ClaimEntry| {
            !entry.claim.state.has_ended()
                && members.state(&entry.owner) == State::Suspect
                && members.is_unreachable(&entry.owner)
        };
        let slots = env.state.index().slots(app, name).into_iter().flat_map(|slots| slots.values());
        let Some(old) = slots.flatten().find(is_at_risk) else { return };
        let slot = old.claim.task.slot.clone();
        let one = Preparation::new(old.owner, old.claim.id, Slot { slot: slot.clone(), ..Slot::default() }, now);
        let Ok(candidate) = self.next_candidate(env, app, name, service, &one, &BTreeMap::new()) else { return };
        let (machine, holders) = (candidate.machine, env.state.index().stored_image(&app.namespace, &service.image));
        let has_image = holders.is_some_and(|(_, holders)| holders.contains_key(&machine));
        if let Some(stewarded) = self.stewarded.get_mut(app)
            && !has_image
            && env.state.supports(&machine, PROTOCOL_POOL)
        {
            env.cx.send(machine, FailoverMessage::Prefetch(task_of(app, name, &slot)));
            stewarded.standbys.insert(name.to_string(), Standby { slot, machine, until_ms: now + PREFERRED_MS });
        }
    }

    /// The standby of a slot.
    pub(in crate::brain::steward) fn standby_of(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        slot: &str,
    ) -> Option<PeerId> {
        let standby = self.stewarded.get(app)?.standbys.get(name)?;
        (standby.slot == slot && env.cx.now().ms < standby.until_ms).then_some(standby.machine)
    }
}
