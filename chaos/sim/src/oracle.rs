//! The oracle: a record of client operations and their outcomes, from which it derives each app's allowed states.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;

use crate::World;

/// The maximum number of tracked states per app. An app with more is not checked.
const STATES_MAX: usize = 64;

/// The states that an app may have at the end of a run.
#[derive(Clone, Debug, PartialEq)]
pub enum AllowedStates {
    Anything,
    /// The app exists, with any spec.
    Something,
    /// One of these specs. `None` means that the app does not exist.
    OneOf(Vec<Option<AppSpec>>),
}

impl AllowedStates {
    /// Whether this state is allowed.
    pub fn allows(&self, read: Option<&AppSpec>) -> bool {
        match self {
            AllowedStates::Anything => true,
            AllowedStates::Something => read.is_some(),
            AllowedStates::OneOf(states) => states.iter().any(|state| state.as_ref() == read),
        }
    }
}

/// An edit of an app.
#[derive(Clone, Debug, PartialEq)]
pub enum AppEdit {
    Deploy(AppSpec),
    Scale { service: String, replicas: u32 },
    Remove,
}

impl AppEdit {
    /// Builds the request for this edit.
    pub fn request(&self, change: ChangeId, app: &str) -> Request {
        let (author, app) = ("somebody".to_string(), app.to_string());
        match self.clone() {
            AppEdit::Deploy(spec) => Request::Deploy { change, author, app, spec },
            AppEdit::Scale { service, replicas } => {
                Request::Scale { change, author, app, service: Some(service), replicas }
            }
            AppEdit::Remove => Request::Remove { change, author, app },
        }
    }

    /// Returns the app's spec after the edit. `None` means that the app does not exist.
    fn apply(&self, before: &Option<AppSpec>) -> Option<AppSpec> {
        match self {
            AppEdit::Deploy(spec) => Some(spec.clone()),
            AppEdit::Scale { service, replicas } => {
                let mut spec = before.clone()?;
                if let Some(service) = spec.services.get_mut(service) {
                    service.replicas = *replicas;
                }
                Some(spec)
            }
            AppEdit::Remove => None,
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq)]
pub enum OperationOutcome {
    /// No response has arrived, so the operation may or may not have been applied.
    Unknown,
    /// The operation was acknowledged while `holders` had it on disk. `changed` is `false` if it was a no-op.
    Acknowledged { copies: u32, holders: Vec<usize>, changed: bool },
    /// The operation was rejected and not applied.
    Refused(String),
}

/// An edit that a client submitted, with its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    pub app: String,
    pub change: ChangeId,
    pub deed: AppEdit,
    pub machine: usize,
    pub asked_ms: u64,
    pub fate: OperationOutcome,
}

impl Operation {
    /// Whether all disks known to have held the operation are lost. An operation that no disk held does not count as
    /// lost.
    pub fn is_lost(&self, world: &World) -> bool {
        let was_held = matches!(&self.fate, OperationOutcome::Acknowledged { holders, .. } if !holders.is_empty());
        was_held && self.holders_left(world).is_empty()
    }

    /// Lists the machines that held the operation when it was acknowledged and still have that disk.
    pub fn holders_left(&self, world: &World) -> Vec<usize> {
        let OperationOutcome::Acknowledged { holders, .. } = &self.fate else { return Vec::new() };
        let is_left = |at: &usize| {
            let machine = &world.machines[*at];
            !machine.dead && machine.disk_lost_ms.is_none_or(|lost| lost < self.asked_ms)
        };
        holders.iter().copied().filter(is_left).collect()
    }
}

/// The record of all submitted operations.
#[derive(Debug, Default)]
pub struct Oracle {
    operations: Vec<Operation>,
    /// For each app, its operations in submission order, and whether all went to one machine, so that each saw the
    /// earlier ones.
    apps: BTreeMap<String, (Vec<usize>, bool)>,
    /// The apps that a steward or an operator may roll back.
    come_back: BTreeSet<String>,
    /// The single runs, which are removed some time after they finish.
    ends: BTreeSet<String>,
}

impl Oracle {
    /// Records an operation and returns its ticket. `ordered` means that the app is edited on only one machine.
    pub fn asked(&mut self, operation: Operation, ordered: bool) -> u64 {
        let ticket = self.operations.len();
        let (operations, all_ordered) = self.apps.entry(operation.app.clone()).or_insert((Vec::new(), true));
        operations.push(ticket);
        *all_ordered &= ordered;
        self.operations.push(operation);
        ticket as u64
    }

    /// If `may` is set, allows an app to return to an earlier spec without a recorded operation.
    pub fn may_come_back(&mut self, app: &str, may: bool) {
        if may {
            self.come_back.insert(app.into());
        }
    }

    /// Allows an app to disappear without a recorded operation.
    pub fn may_end(&mut self, app: &str) {
        self.ends.insert(app.into());
    }

    /// Returns the operation with this ticket.
    pub fn wish(&self, ticket: u64) -> Option<&Operation> {
        self.operations.get(ticket as usize)
    }

    /// Returns an app's last operation and its ticket.
    pub fn last(&self, app: &str) -> Option<(u64, &Operation)> {
        let ticket = *self.apps.get(app)?.0.last()?;
        Some((ticket as u64, &self.operations[ticket]))
    }

    /// Records an operation's outcome. An acknowledgement is final.
    pub fn told(&mut self, ticket: u64, fate: OperationOutcome) {
        if let Some(operation) = self.operations.get_mut(ticket as usize)
            && !matches!(operation.fate, OperationOutcome::Acknowledged { .. })
        {
            operation.fate = fate;
        }
    }

    /// Iterates over the acknowledged operations that changed an app.
    pub fn changes(&self) -> impl Iterator<Item = &Operation> {
        self.operations
            .iter()
            .filter(|operation| matches!(operation.fate, OperationOutcome::Acknowledged { changed: true, .. }))
    }

    /// Iterates over all apps that have an operation.
    pub fn apps(&self) -> impl Iterator<Item = &str> {
        self.apps.keys().map(String::as_str)
    }

    /// Computes an app's allowed final states. `lost` selects the acknowledged operations that may be missing.
    pub fn possible(&self, app: &str, lost: impl Fn(&Operation) -> bool) -> AllowedStates {
        let Some((tickets, ordered)) = self.apps.get(app) else { return AllowedStates::Anything };
        let mut states: Vec<Option<AppSpec>> = vec![None];
        for operation in tickets.iter().map(|ticket| &self.operations[*ticket]) {
            let sure = matches!(operation.fate, OperationOutcome::Acknowledged { .. }) && !lost(operation) && *ordered;
            if matches!(operation.fate, OperationOutcome::Refused(_)) {
                continue;
            }
            let after: Vec<_> = states.iter().map(|state| operation.deed.apply(state)).collect();
            if sure {
                states.clear();
            }
            for state in after {
                if !states.contains(&state) {
                    states.push(state);
                }
            }
            if states.len() > STATES_MAX {
                return AllowedStates::Anything;
            }
        }
        if !ordered {
            // Concurrent edits merge. Any of them may win, but one must.
            return self.merged(tickets, states, lost);
        }
        if self.come_back.contains(app) && states.iter().any(Option::is_some) {
            let operations = tickets.iter().map(|ticket| &self.operations[*ticket]);
            for operation in operations.filter(|operation| !matches!(operation.fate, OperationOutcome::Refused(_))) {
                if let AppEdit::Deploy(spec) = &operation.deed {
                    states.push(Some(spec.clone()));
                }
            }
        }
        if self.ends.contains(app) {
            states.push(None);
        }
        AllowedStates::OneOf(states)
    }

    /// Computes the allowed states of an app that was edited on several machines. The only guarantee is that the app
    /// exists if a deploy was acknowledged and no removal was submitted.
    fn merged(
        &self,
        tickets: &[usize],
        states: Vec<Option<AppSpec>>,
        lost: impl Fn(&Operation) -> bool,
    ) -> AllowedStates {
        let operations = || tickets.iter().map(|ticket| &self.operations[*ticket]);
        let deployed = operations().any(|operation| {
            matches!((&operation.deed, &operation.fate), (AppEdit::Deploy(_), OperationOutcome::Acknowledged { .. }))
                && !lost(operation)
        });
        let removed = operations().any(|operation| {
            operation.deed == AppEdit::Remove && !matches!(operation.fate, OperationOutcome::Refused(_))
        });
        let merges =
            operations().filter(|operation| !matches!(operation.fate, OperationOutcome::Refused(_))).count() > 1;
        match (deployed && !removed, merges) {
            (true, true) => AllowedStates::Something,
            (false, true) => AllowedStates::Anything,
            (true, false) => AllowedStates::OneOf(states.into_iter().filter(Option::is_some).collect()),
            (false, false) => AllowedStates::OneOf(states),
        }
    }

    /// Formats an app's operations for a violation message.
    pub fn story(&self, app: &str) -> String {
        let mut text = String::new();
        for operation in self.apps.get(app).into_iter().flat_map(|(tickets, _)| tickets).map(|at| &self.operations[*at])
        {
            let deed = match &operation.deed {
                AppEdit::Deploy(spec) => {
                    let of = |(name, service): (&String, &rialto_protocol::model::ServiceSpec)| {
                        format!("{name}×{}", service.replicas)
                    };
                    format!("deploy {}", spec.services.iter().map(of).collect::<Vec<_>>().join(" "))
                }
                AppEdit::Scale { service, replicas } => format!("scale {service} to {replicas}"),
                AppEdit::Remove => "remove".into(),
            };
            let _ = write!(
                text,
                "\n    {} ms, at m{}: {deed}: {:?}",
                operation.asked_ms, operation.machine, operation.fate
            );
        }
        text
    }

    /// Returns the total number of operations and the number of acknowledged ones.
    pub fn count(&self) -> (usize, usize) {
        let acknowledged = self
            .operations
            .iter()
            .filter(|operation| matches!(operation.fate, OperationOutcome::Acknowledged { .. }))
            .count();
        (self.operations.len(), acknowledged)
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use AllowedStates as Possible;
#[doc(hidden)]
pub use AppEdit as Deed;
#[doc(hidden)]
pub use Operation as Wish;
#[doc(hidden)]
pub use OperationOutcome as Fate;

#[cfg(test)]
mod tests {
    use rialto_protocol::model::ServiceSpec;

    use super::*;

    fn spec(replicas: u32) -> AppSpec {
        let service = ServiceSpec { image: "host".into(), replicas, ..ServiceSpec::default() };
        AppSpec { services: BTreeMap::from([("web".into(), service)]), single_run: false }
    }

    fn operation(oracle: &mut Oracle, deed: AppEdit, fate: OperationOutcome) {
        let (app, change) = ("shop".to_string(), ChangeId([0; 16]));
        oracle.asked(Operation { app, change, deed, machine: 0, asked_ms: 0, fate }, true);
    }

    #[test]
    fn an_unanswered_operation_is_optional_and_an_acknowledged_one_is_required() {
        let yes = || OperationOutcome::Acknowledged { copies: 3, holders: vec![0, 1, 2], changed: true };
        let mut oracle = Oracle::default();
        operation(&mut oracle, AppEdit::Deploy(spec(1)), yes());
        operation(&mut oracle, AppEdit::Scale { service: "web".into(), replicas: 2 }, OperationOutcome::Unknown);
        operation(&mut oracle, AppEdit::Remove, OperationOutcome::Refused("no".into()));
        let possible = |oracle: &Oracle| oracle.possible("shop", |_| false);
        assert_eq!(possible(&oracle), AllowedStates::OneOf(vec![Some(spec(1)), Some(spec(2))]));
        operation(&mut oracle, AppEdit::Scale { service: "web".into(), replicas: 5 }, yes());
        assert_eq!(possible(&oracle), AllowedStates::OneOf(vec![Some(spec(5))]));
        operation(&mut oracle, AppEdit::Remove, yes());
        assert_eq!(possible(&oracle), AllowedStates::OneOf(vec![None]));
    }
}
