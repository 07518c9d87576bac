//! Makes the checks of a deploy without changing anything.

use super::{Admitted, Origin, Requests, check_change, fits_record};
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::brain::env::Env;
use crate::brain::resources;
use crate::effect::RequestError;
use crate::ledger::document::EditorId;
use crate::ledger::{Document, Edit};
use crate::model::AppSpec;
use crate::model::access::Scope;

/// The size of the nonce and the tag that sealing adds to a secret, in bytes.
const SEAL_BYTES: usize = 40;

/// Returns the error with which every cluster would refuse a first deploy of a valid spec.
pub(crate) fn check_alone(name: &str, spec: &AppSpec) -> Result<(), RequestError> {
    if let Some(clash) = resources::own_port_clash(spec) {
        return Err(RequestError::Invalid(clash));
    }
    let app = AppId { name: name.into(), generation: 1, ..AppId::default() };
    fits_record(&Edit::Spec(spec.clone()), EditorId::new(&PeerId([0; 32]), 0), || Document::new(app))
}

/// Returns the error with which a deploy would be refused once its shipped content is stored. `secrets` are those that
/// it sets first, each with its stored name and the size of its value.
pub(crate) fn check_deploy(
    env: &Env,
    by: &Scope,
    name: &str,
    spec: AppSpec,
    secrets: &[(String, usize)],
) -> Result<(), RequestError> {
    check_deploy_as(env, by, None, name, spec, secrets)
}

/// Like [`check_deploy`]. A restore that holds the app admits the deploy if `change` is one of its own.
pub(crate) fn check_deploy_as(
    env: &Env,
    by: &Scope,
    change: Option<ChangeId>,
    name: &str,
    spec: AppSpec,
    secrets: &[(String, usize)],
) -> Result<(), RequestError> {
    let mut origin = origin(by);
    let Admitted { app, spec, .. } = Requests::admit(env, &origin, name, spec)?;

    if let Some(change) = change
        && env.state.restore_holding(&app.namespace, &app.name).is_some_and(|restore| restore.owns(&change))
    {
        origin.change = change;
    }
    check_change(env, &origin, &app, &Edit::Spec(spec))?;
    if secrets.is_empty() {
        return Ok(());
    }
    let sealed: Vec<(&str, usize)> =
        secrets.iter().map(|(name, bytes)| (name.as_str(), bytes.saturating_add(SEAL_BYTES))).collect();
    resources::check_secret_room(env, &by.namespace, &sealed)
}

/// Returns the spec that a deploy would store.
pub(crate) fn completed_spec(env: &Env, by: &Scope, name: &str, spec: AppSpec) -> Result<AppSpec, RequestError> {
    Requests::admit(env, &origin(by), name, spec).map(|admitted| admitted.spec)
}

fn origin(by: &Scope) -> Origin {
    Origin { request: 0, change: ChangeId([0x5a; 16]), by: by.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::Brain;
    use crate::brain::test_support::founder;
    use crate::effect::Effect;
    use crate::event::{Event, Request};
    use crate::model::access::Role;
    use crate::model::namespace::{Namespace, qualify};
    use crate::model::{PortSpec, ServiceSpec};

    fn spec(port: u16, change: impl FnOnce(&mut ServiceSpec)) -> AppSpec {
        let port = PortSpec { host: Some(port), container: 80, protocol: "tcp".into(), ..PortSpec::default() };
        let mut web = ServiceSpec { image: "web".into(), ports: vec![port], ..ServiceSpec::default() };
        change(&mut web);
        AppSpec { services: [("web".to_string(), web)].into(), single_run: false }
    }

    fn refusal(brain: &mut Brain, scope: &Scope, request: Request) -> Option<RequestError> {
        let request = Request::Scoped { scope: scope.clone(), request: Box::new(request) };
        brain.handle(brain.now(), Event::Request { id: 1, request }).into_iter().find_map(|effect| match effect {
            Effect::Reply { reply, .. } => reply.err(),
            _ => None,
        })
    }

    #[test]
    fn a_dry_run_finds_each_refusal_and_a_refusal_writes_nothing() {
        let (mut brain, ada) = (founder(), Scope::new("default", "ada", Role::Deployer));
        let deploy = |id, app: &str, spec| Request::Deploy {
            change: ChangeId([id; 16]),
            author: "ada".into(),
            app: app.into(),
            spec,
        };
        assert_eq!(refusal(&mut brain, &ada, deploy(1, "other", spec(8000, |_| {}))), None);
        // The name is not a DNS label, so an accepted deploy keeps older peers from joining.
        let name = "my_shop";
        for refused in [
            spec(8000, |_| {}),
            spec(8001, |web| web.api = Some(Role::Admin)),
            spec(8001, |web| web.container.network.stable_address = true),
        ] {
            let found = check_deploy(&brain.env, &ada, name, refused.clone(), &[]).unwrap_err();
            assert_eq!(refusal(&mut brain, &ada, deploy(2, name, refused)), Some(found));
            assert!(brain.env.state.floor().is_none());
        }
        assert_eq!(check_deploy(&brain.env, &ada, name, spec(8001, |_| {}), &[]), Ok(()));
        assert_eq!(refusal(&mut brain, &ada, deploy(3, name, spec(8001, |_| {}))), None);
        assert!(brain.env.state.floor().is_some());
    }

    #[test]
    fn the_secrets_of_a_deploy_must_fit_together() {
        let (mut brain, admin) = (founder(), Scope::new("default", "ada", Role::Admin));
        assert_eq!(refusal(&mut brain, &admin, Request::SetNamespace(Namespace::new("team"))), None);
        let check = |count: usize| {
            let secrets: Vec<_> = (0..count).map(|n| (qualify("team", &format!("key{n}")), 64 << 10)).collect();
            let spec = spec(8001, |web| web.ports.clear());
            check_deploy(&brain.env, &Scope::new("team", "ada", Role::Admin), "shop", spec, &secrets)
        };
        assert_eq!(check(100), Ok(()));
        assert!(matches!(check(200), Err(RequestError::Denied(_))));
    }
}
