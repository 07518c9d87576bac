//! Shows the capacity that is held for starving tasks.

use crate::base::ids::{AppId, PeerId};
use crate::brain::rules::holds::{Held, Holds};
use crate::brain::steward::NoHold;
use crate::model::format::{count, time};
use crate::view::View;

/// The maximum number of machines that an explanation names for a hold.
const NAMED_MAX: usize = 8;

/// Capacity that is kept for a large task or a gang.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CapacityHold {
    pub app: AppId,
    pub service: String,
    pub steward: PeerId,
    /// Empty while the hold only gathers room under the limit of its namespace.
    pub machines: Vec<PeerId>,
}

impl View<'_> {
    /// The holds of all namespaces, oldest first.
    pub fn holds(&self) -> Vec<CapacityHold> {
        let shown = |held: Held<'_>| CapacityHold {
            app: held.app.clone(),
            service: held.record.service.clone(),
            steward: held.steward,
            machines: held.record.machines.keys().copied().collect(),
        };
        Holds::of(&self.brain.env).iter().map(shown).collect()
    }

    /// The app for which this machine holds capacity.
    pub fn holds_capacity_for(&self) -> Option<&AppId> {
        self.brain.agent.held_for()
    }

    /// Describes the hold of a pending service, or why it has none although it starves.
    pub(super) fn explain_hold(&self, app: &AppId, service: &str) -> Option<String> {
        let env = &self.brain.env;
        let Some(Held { record, .. }) = Holds::of(env).of_service(app, service) else {
            let why = match self.brain.steward.hold_refusal(app, service)? {
                NoHold::Older => "tasks that have waited longer get their holds first",
                NoHold::NoRoom => "too few machines would have room even after their jobs have ended",
                NoHold::NotLarge => "no smaller job is in its way",
                NoHold::Quota => "it would exceed the quota of its namespace",
                NoHold::FairShare => "it would exceed the fair share of its namespace",
                NoHold::Stalled => "the jobs in its way did not end; a longer hold follows later",
            };
            return Some(format!("no capacity is held for it: {why}"));
        };
        let tasks = count(record.count.into(), "task");
        if record.machines.is_empty() {
            return Some(format!("room under the limit of its namespace is held for {tasks} as other jobs end"));
        }
        let mut names: Vec<String> = record.machines.keys().map(|peer| self.brain.state().machine_name(peer)).collect();
        names.sort();
        let mut on = names[..names.len().min(NAMED_MAX)].join(", ");
        if names.len() > NAMED_MAX {
            on += &format!(" and {} more", names.len() - NAMED_MAX);
        }
        let starts_at = record.machines.values().map(|held| held.starts_at).min().unwrap_or(0);
        let when = match starts_at.saturating_sub(env.majority_now().wall) {
            0 => "it starts when enough jobs there have ended".into(),
            ms => format!("by the deadlines of the jobs there, it starts in about {}", time(ms)),
        };
        Some(format!("capacity is held for {tasks} on {on}; {when}"))
    }
}

/// Describes a hold to the users of `namespace`, whose tasks it keeps away.
pub(super) fn describe_hold(held: Held<'_>, namespace: &str) -> String {
    match held.app.namespace == namespace {
        true => format!("holds its capacity for {}.{}", held.app.name, held.record.service),
        false => "holds its capacity for a task of another namespace".into(),
    }
}
