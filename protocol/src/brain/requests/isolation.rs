//! Keeps a namespace from overwriting the change records of another, from taking more than its share of them, and from
//! writing more than the peers can take.

use serde_json::{Value, json};

use crate::base::codec::decode;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::env::Env;
use crate::effect::RequestError;
use crate::event::Request;
use crate::ledger::budget::CHANGED_BYTES_MAX;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::{ChangeValue, Edit};

/// The uncompressed size of an app's history beyond which only small changes are accepted, in bytes. Every peer must be
/// able to load the history, for example to remove the app.
const HISTORY_BYTES_MAX: usize = 64 << 20;
/// The size of the new values in a small change, in bytes.
const SMALL_CHANGE_BYTES: usize = 4 << 10;
/// Loading this many bytes of a history is charged like writing one byte.
const LOADED_PER_WRITTEN: usize = 8;

/// Refuses a request that adds data while its namespace has used up its share of the write budget. Removals always pass.
pub(in crate::brain) fn check_write_share(
    env: &mut Env,
    namespace: &str,
    request: &Request,
) -> Result<(), RequestError> {
    let app = match request {
        Request::Deploy { app, .. }
        | Request::Scale { app, .. }
        | Request::Renew { app, .. }
        | Request::Rollback { app, .. }
        | Request::Run { app, .. }
        | Request::Rollout { app, .. } => Some(app),
        Request::VolumeMake { .. } | Request::VolumeMove { .. } => None,
        Request::Secret { secret, .. } if secret.sealed.is_some() => None,
        _ => return Ok(()),
    };
    let looks_back = matches!(request, Request::Rollback { .. } | Request::Rollout { .. });
    take_write_share(env, namespace, app.map(String::as_str), looks_back)
}

/// Like [`check_write_share`], for a change to an app. If it `looks_back`, it needs the app's whole history.
pub(super) fn take_write_share(
    env: &mut Env,
    namespace: &str,
    app: Option<&str>,
    looks_back: bool,
) -> Result<(), RequestError> {
    if !env.cx.may_write(namespace) {
        return Err(RequestError::Busy);
    }
    let document = app.and_then(|app| env.state.documents().get(env.state.app_named(namespace, app)?));
    if let Some(loaded) = document.filter(|one| looks_back || !one.is_open()).map(|one| one.size()) {
        env.cx.charge(namespace, loaded / LOADED_PER_WRITTEN);
    }
    Ok(())
}

/// Rejects a large change to an app whose history has reached its limit.
fn check_history(env: &Env, app: &AppId, edit: &Edit) -> Result<(), RequestError> {
    let (Edit::Spec(spec) | Edit::Again(spec)) = edit else { return Ok(()) };
    let full = env.state.documents().get(app).filter(|document| document.size() > HISTORY_BYTES_MAX);
    if full.is_none_or(|document| new_bytes(&json!(*document.spec), &json!(spec)) <= SMALL_CHANGE_BYTES) {
        return Ok(());
    }
    Err(RequestError::Denied(format!(
        "the history of app {} exceeds {} MiB, so a change may set at most {} KiB of new values; put large files in an \
         image or a volume, or remove the app and deploy it again",
        app.name,
        HISTORY_BYTES_MAX >> 20,
        SMALL_CHANGE_BYTES >> 10
    )))
}

/// The size of the fields of `new` that differ from those of `old`.
fn new_bytes(old: &Value, new: &Value) -> usize {
    match new {
        _ if old == new => 0,
        Value::Object(fields) if old.is_object() => {
            let changed = fields.iter().filter(|(key, value)| old[key.as_str()] != **value);
            changed.map(|(key, value)| key.len() + new_bytes(&old[key.as_str()], value)).sum()
        }
        _ => new.to_string().len(),
    }
}

/// Rejects a change that would overwrite a record of another namespace, or take the storage that others need.
pub(super) fn check_isolation(env: &Env, app: &AppId, change: &ChangeId, edit: &Edit) -> Result<(), RequestError> {
    if env.state.index().namespaces.is_single() {
        return Ok(());
    }
    check_history(env, app, edit)?;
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
    use crate::base::time::Now;
    use crate::brain::Brain;
    use crate::brain::test_support::founder;
    use crate::effect::Effect;
    use crate::event::Event;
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

    fn wait(brain: &mut Brain, ms: u64) {
        brain.set_now(Now { ms: brain.now().ms + ms, ..brain.now() });
    }

    /// A deploy that changes `bytes` of an app, which compress to almost nothing.
    fn deploy_bytes(number: u8, bytes: usize) -> Request {
        let environment = [("A".to_string(), char::from(b'a' + number % 2).to_string().repeat(bytes))].into();
        let services = [("web".to_string(), ServiceSpec { image: "web".into(), environment, ..Default::default() })];
        let spec = AppSpec { services: services.into(), single_run: false };
        Request::Deploy { change: ChangeId([number; 16]), author: "ada".into(), app: "shop".into(), spec }
    }

    #[test]
    fn a_namespace_is_charged_for_the_uncompressed_size_of_its_changes() {
        let mut brain = with_two_namespaces();
        let accepted = (0..200).take_while(|number| accepts(&mut brain, "a", deploy_bytes(*number, 120 << 10))).count();
        assert!((60..=70).contains(&accepted), "{accepted}");
        assert!(accepts(&mut brain, "b", deploy_bytes(200, 120 << 10)));
        assert!(!accepts(&mut brain, "a", deploy_bytes(201, 1)));
        let remove = Request::Remove { change: ChangeId([202; 16]), author: "ada".into(), app: "shop".into() };
        assert!(accepts(&mut brain, "a", remove));
        wait(&mut brain, 1_000);
        assert!(accepts(&mut brain, "a", deploy_bytes(201, 1)));
    }

    #[test]
    fn an_app_with_a_full_history_accepts_only_small_changes() {
        let mut brain = with_two_namespaces();
        assert!(accepts(&mut brain, "a", deploy_bytes(0, 10)));
        let app = AppId { namespace: "a".into(), name: "shop".into(), generation: 1 };
        std::sync::Arc::make_mut(brain.documents_mut().get_mut(&app).unwrap()).set_size(HISTORY_BYTES_MAX as u32 + 1);
        wait(&mut brain, 60_000);
        assert!(!accepts(&mut brain, "a", deploy_bytes(1, 2 * SMALL_CHANGE_BYTES)));
        wait(&mut brain, 60_000);
        assert!(accepts(&mut brain, "a", deploy_bytes(1, SMALL_CHANGE_BYTES / 2)));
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
            wait(&mut brain, 100);
            accepts(&mut brain, namespace, Request::Secret { secret, anew: false })
        };
        assert_eq!((0..200).take_while(|number| set("a", *number)).count(), 128);
        assert!(set("a", 0), "a secret can still be replaced");
        assert!(set("b", 0) && set("default", 0));
        assert!(!set("removed", 0));
    }
}
