//! Creates, changes and removes namespaces, and checks changes to apps against their policies.

use crate::api::listed;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::Edit;
use crate::ledger::index::namespaces::NamespaceRecord;
use crate::ledger::record::Kind;
use crate::model::access::Scope;
use crate::model::app::NAMESPACE;
use crate::model::namespace::{NAMESPACES_MAX, Namespace, unqualify};
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::{PROTOCOL_POOL, PROTOCOL_SAFETY, PROTOCOL_V6};

/// The name in messages of a service's access to the API.
const API_FEATURE: &str = "x-rialto.api";

/// Creates a namespace or replaces its settings.
pub(in crate::brain) fn set_namespace(
    env: &mut Env,
    request: u64,
    user: &str,
    mut namespace: Namespace,
) -> Result<(), RequestError> {
    if let Some((_, message)) = namespace.fault() {
        return Err(RequestError::Invalid(message));
    }
    let namespaces = &env.state.index().namespaces;
    let exists = namespaces.get(&namespace.name).is_some();
    if !exists && namespaces.iter().count() >= NAMESPACES_MAX {
        let message = format!("the limit of {NAMESPACES_MAX} namespaces is reached; remove one first");
        return Err(RequestError::Denied(message));
    }
    namespace.incarnation = namespaces.record(&namespace.name).map_or(0, |last| last.namespace.incarnation);
    if namespace.policy.min_runtime_ms > 0 {
        env.require_protocol(PROTOCOL_V6, "a minimum run time")?;
    }
    match namespace.backup {
        Some(_) => env.require_protocol(PROTOCOL_POOL, "a default backup")?,
        None if namespace.policy.domains.is_some() => env.require_protocol(PROTOCOL_POOL, "a list of domains")?,
        None => env.require_protocol(PROTOCOL_SAFETY, "a namespace")?,
    }
    write_namespace(env, namespace, false, user, if exists { "changed" } else { "created" });
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Removes an empty namespace.
pub(in crate::brain) fn remove_namespace(
    env: &mut Env,
    request: u64,
    user: &str,
    name: &str,
) -> Result<(), RequestError> {
    if name == NAMESPACE {
        return Err(RequestError::Invalid("the default namespace cannot be removed".into()));
    }
    let incarnation = existing_namespace(env, name)?.incarnation.saturating_add(1);
    let contents = contents_of(env, name);
    if !contents.is_empty() {
        let contents = listed(contents);
        return Err(RequestError::Invalid(format!("namespace {name} is not empty; remove these first: {contents}")));
    }
    write_namespace(env, build!(Namespace { incarnation, ..Namespace::new(name) }), true, user, "removed");
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

fn write_namespace(env: &mut Env, namespace: Namespace, removed: bool, user: &str, verb: &str) {
    let name = namespace.name.clone();
    let version = env.state.index().namespaces.record(&name).map_or(0, |last| last.version).saturating_add(1);
    let record = NamespaceRecord { namespace, version, removed };
    env.write_and_apply(Kind::NAMESPACE, &name, Some(encode(&record)), Urgency::Now);
    env.cx.note_here("namespace", format!("namespace {name}"), format!("{user} {verb} namespace {name}"));
}

pub(in crate::brain) fn existing_namespace<'a>(env: &'a Env, name: &str) -> Result<&'a Namespace, RequestError> {
    env.state.index().namespaces.get(name).ok_or_else(|| RequestError::NotFound(format!("namespace {name}")))
}

/// Describes the objects in a namespace, such as `app shop` or `secret key`.
fn contents_of(env: &Env, namespace: &str) -> Vec<String> {
    let index = env.state.index();
    let documents = env.state.documents().iter().filter(|(app, _)| app.namespace == namespace);
    let apps = documents.filter(|(app, document)| !document.deleted && !document.is_empty() || env.state.may_run(app));
    let mut contents: Vec<String> = apps.map(|(app, _)| format!("app {}", app.name)).collect();
    let held = index.volumes.iter().filter(|(owner, _)| !index.departed.contains_key(*owner));
    let awaited = index.volumes.awaited.iter().map(|volume| &volume.name);
    let volumes = held.map(|(_, volume)| &volume.name).chain(awaited).map(|name| ("volume", name.as_str()));
    let secrets = index.secrets.iter().map(|secret| ("secret", secret.name.as_str()));
    for (kind, stored) in volumes.chain(secrets) {
        let (owner, name) = unqualify(stored);
        if owner == namespace {
            contents.push(match crate::model::secret::registry_of(name) {
                Some(registry) => format!("login {registry}"),
                None => format!("{kind} {name}"),
            });
        }
    }
    let pools = index.pools.iter().filter(|pool| pool.spec.provider.namespace == namespace);
    contents.extend(pools.map(|pool| format!("pool {}", pool.spec.name)));
    contents
}

/// Checks the services that an edit would start against the namespace's policy and the user's role.
pub(in crate::brain) fn check_policy(env: &Env, by: &Scope, app: &AppId, edit: &Edit) -> Result<(), RequestError> {
    let current = env.state.documents().get(app).into_iter().flat_map(|document| &document.spec.services);
    let started: Vec<(&String, &ServiceSpec)> = match edit {
        Edit::Spec(spec) | Edit::Again(spec) => spec.services.iter().collect(),
        Edit::Back { service, spec, .. } => vec![(service, spec)],
        Edit::Replicas { replicas: 0, .. } => return Ok(()),
        Edit::Replicas { service, .. } | Edit::Restart { service } => {
            current.filter(|(name, _)| service.as_ref().is_none_or(|service| service == *name)).collect()
        }
        Edit::Run { service, .. } => current.filter(|(name, _)| service == *name).collect(),
        _ => return Ok(()),
    };
    let namespace = existing_namespace(env, &app.namespace)?;
    for (name, service) in &started {
        if let Some(role) = service.api.filter(|role| *role > by.role) {
            return Err(RequestError::Denied(format!(
                "service {name} has the API role {role}, which is above your role {}",
                by.role
            )));
        }
        check_base_app(env, by, app, service)?;
        namespace.refusal(name, service).map_or(Ok(()), |message| Err(RequestError::Denied(message)))?;
    }
    if started.iter().any(|(_, service)| service.api.is_some()) {
        env.check_protocol(PROTOCOL_SAFETY, API_FEATURE)?;
    }
    Ok(())
}

/// A one-off task can use the volumes, secrets and networks of every service in its base service's app, so the user
/// needs the highest API role among them.
fn check_base_app(env: &Env, by: &Scope, app: &AppId, task: &ServiceSpec) -> Result<(), RequestError> {
    let Some(base) = task.container.base_service() else { return Ok(()) };
    let document = env.state.app_named(&app.namespace, &base.app).and_then(|id| env.state.documents().get(id));
    let services = document.into_iter().flat_map(|document| &document.spec.services);
    match services.filter_map(|(name, service)| Some((service.api?, name))).max() {
        Some((role, name)) if role > by.role => Err(RequestError::Denied(format!(
            "service {name} of app {} has the API role {role}, which is above your role {}",
            base.app, by.role
        ))),
        _ => Ok(()),
    }
}

/// Keeps older peers from joining if a service uses the API. The spec has passed [`check_policy`].
pub(in crate::brain) fn raise_floor_for_api(env: &mut Env, spec: &AppSpec) {
    if spec.services.values().any(|service| service.api.is_some()) {
        env.raise_floor(PROTOCOL_SAFETY, API_FEATURE);
    }
}
