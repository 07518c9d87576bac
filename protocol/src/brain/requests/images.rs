//! Resolves an app's image names to digests.
//!
//! A name is resolved once, at deploy time. Running tasks do not change when the name later points to another image.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::{self, HOST_IMAGE};
use crate::effect::{Reply, RequestError};
use crate::ledger::index::Image;
use crate::ledger::record::Kind;
use crate::model::app::registry_of;
use crate::model::namespace::qualify;
use crate::model::{AppSpec, PullPolicy, ServiceSpec};

/// Fills in the digests of a spec. An unchanged name keeps its current digest, or its lack of one, so running tasks
/// are not replaced. A new name without a digest resolves to the image that machines hold under it.
pub(super) fn with_digests(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.image != HOST_IMAGE) {
        if service.image_digest.is_some() {
            continue;
        }
        service.image_digest = match same_image(env, app, name, service) {
            Some(held) => held.image_digest.clone(),
            None => rules::held_digest(env, &app.namespace, &service.image),
        };
    }
    spec
}

/// The current spec of a service, if its image name is unchanged. Returns `None` if the name or digest was set
/// concurrently, because the merge may pair one writer's name with the other's digest.
fn same_image<'a>(env: &'a Env, app: &AppId, name: &str, service: &ServiceSpec) -> Option<&'a ServiceSpec> {
    let document = env.state.documents().get(app)?;
    let held = document.spec.services.get(name).filter(|held| held.image == service.image)?;
    (!document.has_image_conflict(name)).then_some(held)
}

/// The image names to look up in a registry before a deploy: new names that are unknown or ambiguous in the
/// cluster, and names that must be refreshed.
pub(crate) fn names_to_resolve(
    env: &Env,
    namespace: &str,
    app: &str,
    spec: &AppSpec,
    refresh: bool,
) -> BTreeSet<String> {
    let app = env.state.app_named(namespace, app);
    let asks = |(name, service): &(&String, &ServiceSpec)| needs_lookup(env, namespace, app, name, service, refresh);
    spec.services.iter().filter(asks).map(|(_, service)| service.image.clone()).collect()
}

fn needs_lookup(
    env: &Env,
    namespace: &str,
    app: Option<&AppId>,
    name: &str,
    service: &ServiceSpec,
    refresh: bool,
) -> bool {
    let has_registry = registry_of(&service.image).is_some() && !service.image.contains('@');
    let is_held = || app.is_some_and(|app| same_image(env, app, name, service).is_some());
    let is_open = || !is_held() && !env.state.index().is_clear(&qualify(namespace, &service.image));
    has_registry
        && service.image_digest.is_none()
        && service.pull != PullPolicy::Never
        && (must_refresh(service, refresh) || is_open())
}

/// Returns the spec with the digests that the registries returned.
pub(crate) fn with_resolved(
    env: &Env,
    namespace: &str,
    app: &str,
    mut spec: AppSpec,
    refresh: bool,
    resolved: &BTreeMap<String, String>,
) -> AppSpec {
    let app = env.state.app_named(namespace, app);
    for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.image_digest.is_none()) {
        // The name may have been looked up for another service. This service then keeps its digest.
        let found = resolved.get(&service.image).filter(|_| needs_lookup(env, namespace, app, name, service, refresh));
        let found = found.cloned().or_else(|| {
            // A name without a registry refers to the image last imported under it.
            let is_own = service.image != HOST_IMAGE && registry_of(&service.image).is_none();
            rules::held_digest(env, namespace, &service.image).filter(|_| is_own && must_refresh(service, refresh))
        });
        let held = app.and_then(|app| Some((app, same_image(env, app, name, service)?)));
        // Do not pin the digest that the service already runs, or its tasks would be replaced for nothing.
        let runs = held.and_then(|(app, held)| rules::digest_to_run(env, app, name, held));
        service.image_digest = found.filter(|found| runs.as_ref() != Some(found));
    }
    spec
}

/// Records that this machine has an image, or no longer has it. `is_brought` means that a user imported it just now.
pub(in crate::brain) fn record_image(
    env: &mut Env,
    request: u64,
    name: &str,
    image: Option<Image>,
    is_brought: bool,
) -> Result<(), RequestError> {
    let value = image.map(|image| {
        let at = if is_brought { env.cx.now().wall } else { env.state.index().brought(name, &image.digest) };
        encode(&Image { at, ..image })
    });
    env.write_and_apply(Kind::IMAGE, name, value, Urgency::Now);
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

fn must_refresh(service: &ServiceSpec, refresh: bool) -> bool {
    refresh || service.pull == PullPolicy::Always
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PeerId;
    use crate::brain::Brain;
    use crate::brain::test_support::{app, founder};
    use crate::ledger::document::EditorId;
    use crate::ledger::{Document, Edit};

    fn with(image: &str, digest: Option<&str>) -> AppSpec {
        let web = ServiceSpec { image: image.into(), image_digest: digest.map(Into::into), ..ServiceSpec::default() };
        AppSpec { services: [("web".to_string(), web)].into(), single_run: false }
    }

    #[test]
    fn name_keeps_its_digest_unless_it_was_set_concurrently() {
        let (mut brain, shop) = (founder(), app("shop"));
        let [mine, theirs] = [1, 2].map(|peer| EditorId::new(&PeerId([peer; 32]), 1));
        let deploy = |image, digest| Edit::Spec(with(image, Some(digest)));
        let first = brain.env.state.document_mut(&shop).edit(mine, &deploy("web:1", "sha256:01")).unwrap();
        let mut other = Document::new(shop.clone());
        other.apply(&first).unwrap();
        let second = other.edit(theirs, &deploy("web:2", "sha256:02")).unwrap();
        brain.env.state.document_mut(&shop).edit(mine, &deploy("web:3", "sha256:03")).unwrap();
        let kept = |brain: &Brain| {
            let again = with(&brain.env.state.documents()[&shop].spec.services["web"].image, None);
            with_digests(&brain.env, &shop, again).services["web"].image_digest.clone()
        };
        assert_eq!(kept(&brain).as_deref(), Some("sha256:03"));
        brain.env.state.document_mut(&shop).apply(&second).unwrap();
        assert_eq!(kept(&brain), None);
    }
}
