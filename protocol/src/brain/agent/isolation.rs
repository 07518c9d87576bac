//! Behaviour of a machine that has lost contact with all other members.
//!
//! Tasks keep running by default. A service can ask for its tasks to be stopped after a period of isolation.

use super::Agent;
use crate::base::ids::ClaimId;
use crate::brain::env::Env;
use crate::model::ClaimState;
use crate::wire::StopReason;

impl Agent {
    /// The monotonic time at which isolation next stops a task, in ms.
    pub(in crate::brain) fn isolation_deadline(&self) -> Option<u64> {
        self.isolated_since_ms?;
        self.must_end().map(|(until_ms, _)| until_ms).min()
    }

    /// The tasks that isolation will stop, each with its monotonic deadline in ms.
    fn must_end(&self) -> impl Iterator<Item = (u64, ClaimId)> {
        let since = self.isolated_since_ms;
        let awaits_guests = |id: &ClaimId| self.order.hosts.contains_key(id);
        let claims = self.bidder.claims.values();
        let live = claims.filter(move |mine| mine.claim.state < ClaimState::Stopping || awaits_guests(&mine.claim.id));
        live.filter_map(move |mine| {
            Some((since?.saturating_add(mine.spec.as_ref()?.stop_when_isolated_ms?), mine.claim.id))
        })
    }

    /// Tracks whether this machine is isolated, and stops the tasks whose isolation timeout has passed.
    pub(super) fn isolation_tick(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        let alone = env.peers.members().live_count() <= 1 && has_others(env);
        let since = match alone {
            true => *self.isolated_since_ms.get_or_insert(now),
            false => {
                self.isolated_since_ms = None;
                self.bidder.isolated_ms = 0;
                return;
            }
        };
        self.bidder.isolated_ms = (now - since).max(1);
        let over: Vec<ClaimId> = self.must_end().filter(|(until_ms, _)| *until_ms <= now).map(|(_, id)| id).collect();
        over.into_iter().for_each(|claim| self.stop_claim(env, claim, StopReason::Isolated));
    }
}

/// Whether any other member is admitted and has not been removed.
fn has_others(env: &Env) -> bool {
    let mut others = env.state.index().admissions.keys();
    others.any(|peer| *peer != env.cx.me() && !env.state.index().departed.contains_key(peer))
}
