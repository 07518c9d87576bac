//! Keeps the change records of namespaces apart.
//!
//! The history of a removed app outlives its namespace. Each change therefore records the incarnation of its namespace,
//! and a later namespace of the same name sees only its own.

use serde::Deserialize;

use crate::base::codec::decode;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::Brain;
use crate::effect::RequestError;
use crate::ledger::budget::CHANGED_BYTES_MAX;
use crate::ledger::change::with_field;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::{ChangeValue, Edit};

/// The field of a change record that holds the incarnation. It is absent for the first one.
const FIELD: &str = "incarnation";

#[derive(Deserialize)]
struct Recorded {
    #[serde(default)]
    incarnation: u32,
}

impl Brain {
    /// How often a namespace of this name has been removed.
    pub(crate) fn incarnation(&self, namespace: &str) -> u32 {
        self.state.index().namespaces.record(namespace).map_or(0, |record| record.namespace.incarnation)
    }

    /// Adds the incarnation of an app's namespace to the value of a change record.
    pub(in crate::brain) fn with_incarnation(&self, app: &AppId, value: Vec<u8>) -> Vec<u8> {
        match self.incarnation(&app.namespace) {
            0 => value,
            incarnation => with_field(value, FIELD, &incarnation),
        }
    }

    /// Whether an app is a remnant of an earlier namespace with the same name. An app that exists or runs never is.
    pub(crate) fn is_inherited(&self, app: &AppId) -> bool {
        let incarnation = self.incarnation(&app.namespace);
        let exists = || self.state.documents().get(app).is_some_and(|document| !document.deleted);
        if incarnation == 0 || exists() || self.state.may_run(app) {
            return false;
        }
        let mut records = self.state.index().changes_of(app).filter_map(|(owner, key)| self.applied_record(owner, key));
        !records.any(|(_, value)| decode::<Recorded>(value).is_ok_and(|recorded| recorded.incarnation >= incarnation))
    }

    /// Rejects a change that would overwrite a record of another namespace, or take the storage that others need.
    pub(super) fn check_isolation(&self, app: &AppId, change: &ChangeId, edit: &Edit) -> Result<(), RequestError> {
        if self.state.index().namespaces.is_single() {
            return Ok(());
        }
        let (me, key) = (self.cx.me(), RecordKey { kind: Kind::CHANGE, id: change.hex().into() });
        let taken = self.applied_record(&me, &key).and_then(|(_, value)| decode::<ChangeValue>(value).ok());
        if taken.is_some_and(|taken| taken.app.namespace != app.namespace) {
            return Err(RequestError::Invalid(format!("cannot use the change id {change}; generate a random one")));
        }
        let Some(own) = self.state.ledger().owner(&me) else { return Ok(()) };
        let free = CHANGED_BYTES_MAX.saturating_sub(own.bytes);
        if own.bytes <= free || matches!(edit, Edit::Delete) {
            return Ok(());
        }
        let keys = self.state.index().changes_in(&app.namespace).filter(|(owner, _)| *owner == me);
        let held: u64 = keys.map(|(_, key)| own.bytes_of(key)).sum();
        if held > free {
            return Err(RequestError::Denied(format!(
                "the history of namespace {} takes {} MiB at this peer, which is more than its share; send the change \
                 to another peer",
                app.namespace,
                held >> 20
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::KeyId;
    use crate::brain::test_support::founder;
    use crate::effect::Effect;
    use crate::event::{Event, Request};
    use crate::model::access::{Role, Scope};
    use crate::model::namespace::{Namespace, qualify};
    use crate::model::secret::Secret;
    use crate::model::{AppSpec, ServiceSpec};

    /// Returns whether the brain accepts a request in a namespace.
    fn accepts(brain: &mut Brain, namespace: &str, request: Request) -> bool {
        let request = Request::Scoped { scope: Scope::new(namespace, "ada", Role::Admin), request: Box::new(request) };
        let effects = brain.handle(brain.now(), Event::Request { id: 1, request });
        !effects.iter().any(|effect| matches!(effect, Effect::Reply { reply: Err(_), .. }))
    }

    fn with_two_namespaces() -> Brain {
        let mut brain = founder();
        for name in ["a", "b"] {
            assert!(accepts(&mut brain, "default", Request::SetNamespace(Namespace::new(name))));
        }
        brain
    }

    #[test]
    fn a_change_id_cannot_overwrite_the_history_of_another_namespace() {
        let mut brain = with_two_namespaces();
        let deploy = |id| {
            let services = [("web".to_string(), ServiceSpec { image: "web".into(), ..ServiceSpec::default() })].into();
            let spec = AppSpec { services, single_run: false };
            Request::Deploy { change: ChangeId([id; 16]), author: "ada".into(), app: "shop".into(), spec }
        };
        for (namespace, id, expected) in [("a", 1, true), ("a", 1, true), ("b", 1, false), ("b", 2, true)] {
            assert_eq!(accepts(&mut brain, namespace, deploy(id)), expected, "{namespace} {id}");
        }
    }

    #[test]
    fn large_secrets_of_one_namespace_leave_room_for_the_others() {
        let mut brain = with_two_namespaces();
        let mut set = |namespace: &str, number: usize| {
            let name = qualify(namespace, &format!("key{number}"));
            let secret = Secret { name, at: 0, key: KeyId([1; 16]), sealed: Some(vec![0; 64 << 10]) };
            accepts(&mut brain, namespace, Request::Secret { secret, anew: false })
        };
        assert_eq!((0..200).take_while(|number| set("a", *number)).count(), 128);
        assert!(set("a", 0), "a secret can still be replaced");
        assert!(set("b", 0) && set("default", 0));
        assert!(!set("removed", 0));
    }
}
