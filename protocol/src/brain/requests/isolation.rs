//! Keeps a namespace from overwriting the change records of another, or from taking more than its share of them.

use crate::base::codec::decode;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::env::Env;
use crate::effect::RequestError;
use crate::ledger::budget::CHANGED_BYTES_MAX;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::{ChangeValue, Edit};

/// Rejects a change that would overwrite a record of another namespace, or take the storage that others need.
pub(super) fn check_isolation(env: &Env, app: &AppId, change: &ChangeId, edit: &Edit) -> Result<(), RequestError> {
    if env.state.index().namespaces.is_single() {
        return Ok(());
    }
    let (me, key) = (env.cx.me(), RecordKey { kind: Kind::CHANGE, id: change.hex().into() });
    let taken = env.applied_record(&me, &key).and_then(|(_, value)| decode::<ChangeValue>(value).ok());
    if taken.is_some_and(|taken| taken.app.namespace != app.namespace) {
        return Err(RequestError::Invalid(format!("cannot use the change id {change}; generate a random one")));
    }
    let Some(own) = env.state.ledger().owner(&me) else { return Ok(()) };
    let free = CHANGED_BYTES_MAX.saturating_sub(own.bytes);
    if own.bytes <= free || matches!(edit, Edit::Delete) {
        return Ok(());
    }
    let keys = env.state.index().changes_in(&app.namespace).filter(|(owner, _)| *owner == me);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::KeyId;
    use crate::brain::Brain;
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
