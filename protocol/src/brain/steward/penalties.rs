//! Collects the preferences of individual slots for an auction.

use super::Steward;
use super::frameworks::preferences;
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::market::penalties::Penalties;
use crate::steward::failures;
use crate::wire::market::Slot;

impl Steward {
    /// The machines that slots avoid because they keep failing there, or prefer because they are prepared there.
    pub(super) fn penalties(&self, env: &Env, app: &AppId, name: &str, revision: u64, slots: &[Slot]) -> Penalties {
        if app.is_framework() {
            return preferences(env, app, slots);
        }
        let claims = env.state.index().slots(app, name).filter(|_| !env.cx.has(InjectedBug::IgnoreFailures));
        let of = |Slot { slot, .. }: &Slot| {
            let entries = claims.and_then(|claims| claims.get(slot));
            let mut penalties = entries.map(|entries| failures::by_machine(entries, revision)).unwrap_or_default();
            if let Some(machine) = self.prepared_on(app, name, revision, slot) {
                penalties.entry(machine).or_insert(-1);
            }
            (!penalties.is_empty()).then(|| (slot.clone(), penalties))
        };
        slots.iter().filter_map(of).collect()
    }
}
