//! Draws the rights for a hold. Under a hard limit, held capacity needs rights as a task does.

use super::Rights;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::market::bidder::LocalHold;
use crate::model::Resources;

/// The minimum interval between requests for a hold's rights, in ms.
const ASK_AGAIN_MS: u64 = 2_000;

/// The rights that a hold waits for.
#[derive(Debug)]
pub(super) struct WantedHold {
    namespace: String,
    amounts: Resources,
    /// The monotonic time of the next request, in ms.
    ask_ms: u64,
}

impl Rights {
    pub(in crate::brain::agent) fn awaits_hold(&self) -> bool {
        self.wanted_hold.is_some()
    }

    /// The total use in a namespace whose tasks use `used`, with the hold that waits for rights.
    pub(super) fn with_wanted_hold(&self, namespace: &str, used: &Resources) -> Resources {
        let mut total = used.clone();
        self.wanted_hold.iter().filter(|hold| hold.namespace == namespace).for_each(|hold| total.add(&hold.amounts));
        total
    }
}

impl Agent {
    /// Whether this machine's rights cover its tasks and `hold`. If not, it asks for more. The bidder must have no hold.
    pub(in crate::brain::agent) fn has_rights_to_hold(&mut self, env: &Env, hold: Option<&LocalHold>) -> bool {
        let (now, before) = (env.cx.now().ms, self.rights.wanted_hold.take());
        let Some(hold) = hold else { return true };
        let namespace = &hold.app.namespace;
        let Some(at) = self.situation(env, namespace) else { return true };
        let mut total = at.used.clone();
        total.add(&hold.amounts());
        if self.rights.of(namespace, now).holder.deficit(&at, &total).0.is_empty() {
            return true;
        }
        // The first request waits too. A hold whose tasks were just accepted is about to end.
        let mut ask_ms = before.map_or(now + ASK_AGAIN_MS, |before| before.ask_ms);
        if ask_ms <= now {
            ask_ms = now + ASK_AGAIN_MS;
            let state = self.rights.of(namespace, now);
            state.wanted = Some(state.wanted.take().unwrap_or_default().most(&total));
            self.settle_soon(env, namespace);
        }
        self.rights.wanted_hold = Some(WantedHold { namespace: namespace.clone(), amounts: hold.amounts(), ask_ms });
        false
    }
}
