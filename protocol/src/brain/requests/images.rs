//! Resolves an app's image names to digests, and checks that the images of a rollback still exist.
//!
//! A name is resolved at deploy time. Running tasks do not change when the name later points to another image. The next
//! deploy follows an import, but not a tag that has moved in its registry.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::listed;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::{self, HOST_IMAGE, NamedImage};
use crate::effect::{Reply, RequestError};
use crate::ledger::change::ClassifiedChange;
use crate::ledger::index::Image;
use crate::ledger::index::images::ImageCopy;
use crate::ledger::record::Kind;
use crate::model::app::registry_of;
use crate::model::change::ChangeKind;
use crate::model::images::{digest_of, short};
use crate::model::namespace::{qualify, unqualify};
use crate::model::{AppSpec, PullPolicy, ServiceSpec};
use crate::wire::PROTOCOL_POOL;

/// Fills in the digests of a spec. An unchanged name keeps its current digest, or its lack of one, so running tasks
/// are not replaced. A new name without a digest resolves to the image that machines hold under it.
pub(super) fn with_digests(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.image != HOST_IMAGE) {
        if service.image_digest.is_some() {
            continue;
        }
        service.image_digest = match same_image(env, app, name, service) {
            Some(held) => held.image_digest.clone(),
            None => newest_digest(env, &app.namespace, &service.image),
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
        let held = app.and_then(|app| Some((app, same_image(env, app, name, service)?)));
        let found = found.cloned().or_else(|| {
            // A name without a registry refers to the image last imported under it.
            let (is_short, refreshes) = (registry_of(&service.image).is_none(), must_refresh(service, refresh));
            let import = env.state.index().newest_import(namespace, &service.image);
            // A name with a registry may have been resolved there since the import.
            let is_new = |import: ImageCopy<'_>| {
                refreshes || held.is_some_and(|(app, _)| is_short || !is_deployed_since(env, app, import.image.at))
            };
            let follows = service.image != HOST_IMAGE && ((is_short && refreshes) || import.is_some_and(is_new));
            newest_digest(env, namespace, &service.image).filter(|_| follows)
        });
        // Do not pin the digest that the service already runs, or its tasks would be replaced for nothing.
        let runs = held.and_then(|(app, held)| rules::digest_to_run(env, app, name, held));
        service.image_digest = found.filter(|found| runs.as_ref() != Some(found));
    }
    spec
}

/// The digest of the build that machines hold under a name.
fn newest_digest(env: &Env, namespace: &str, image: &str) -> Option<String> {
    let import = env.state.index().newest_import(namespace, image).filter(|_| digest_of(image).is_none());
    import.map(|copy| copy.image.digest.clone()).or_else(|| rules::held_digest(env, namespace, image))
}

/// Whether an app was deployed or rolled back at this time or later.
fn is_deployed_since(env: &Env, app: &AppId, at: u64) -> bool {
    let records = env.state.index().changes_of(app).filter_map(|(owner, key)| env.state.ledger().get(owner, key));
    let values = records.filter(|stored| stored.record.stamp >= at).filter_map(|stored| stored.record.value.as_deref());
    let mut kinds = values.filter_map(ClassifiedChange::decode).map(|change| change.class.kind);
    kinds.any(|kind| matches!(kind, ChangeKind::Deploy | ChangeKind::Rollback))
}

/// Says why a deploy of this resolved spec does not run the newest import of a tag.
pub(crate) fn import_notes(env: &Env, namespace: &str, app: &str, spec: &AppSpec) -> Vec<String> {
    let (app, mut notes) = (env.state.app_named(namespace, app), Vec::new());
    for (name, service) in &spec.services {
        let held = app.and_then(|app| Some((app, same_image(env, app, name, service)?)));
        let runs = || held.and_then(|(app, held)| rules::digest_to_run(env, app, name, held));
        for image in NamedImage::all_of(service, service.image_digest.clone().or_else(runs)) {
            let import = env.state.index().newest_import(namespace, &image.name);
            let Some(import) = import.filter(|_| digest_of(&image.name).is_none()) else { continue };
            let (tag, new) = (&image.name, short(&import.image.digest));
            let is_step = *tag != service.image;
            match &image.digest {
                Some(digest) if *digest != import.image.digest => notes.push(format!(
                    "{name} runs build {} of {tag}, not the imported build {new}, because its registry or its spec \
                     selected that digest; import the image again, or deploy with --resolve and without a digest",
                    short(digest)
                )),
                None if is_step && held.is_some_and(|(app, _)| !is_deployed_since(env, app, import.image.at)) => {
                    notes.push(format!(
                        "the imported build {new} of {tag} restarts no task of {name}; its pre_start steps use it from \
                         the next start, which `rialto restart` causes"
                    ));
                }
                _ => {}
            }
        }
    }
    notes
}

/// Refuses a rollback to services whose images no reachable machine has and no registry can provide.
pub(super) fn check_rollback<'a>(
    env: &Env,
    namespace: &str,
    app: &str,
    services: impl IntoIterator<Item = (&'a String, &'a ServiceSpec)>,
) -> Result<(), RequestError> {
    let (mut names, mut images) = (Vec::new(), BTreeSet::new());
    for (name, service) in services {
        let gone = gone_images(env, namespace, app, (name, service));
        names.extend((!gone.is_empty()).then(|| name.clone()));
        images.extend(gone);
    }
    let noun = match images.len() {
        0 => return Ok(()),
        1 => "image",
        _ => "images",
    };
    Err(RequestError::Invalid(format!(
        "cannot roll {} back: no reachable machine has the {noun} {}; nothing was changed; import the {noun} again, or \
         choose another revision",
        listed(names),
        listed(images)
    )))
}

/// Describes the images that a rollback of one service lacks.
fn gone_images(env: &Env, namespace: &str, app: &str, (name, service): (&str, &ServiceSpec)) -> Vec<String> {
    let (index, app) = (env.state.index(), env.state.app_named(namespace, app));
    let current = app.and_then(|app| env.state.documents().get(app)?.spec.services.get(name));
    let current = current.filter(|current| current.replicas > 0);
    let unchanged =
        current.map(|current| NamedImage::all_of(current, current.image_digest.clone())).unwrap_or_default();
    let is_gone = |image: &NamedImage| {
        let (copies, is_step) = (image.copies(env, namespace), image.name != service.image);
        let is_short = registry_of(&image.name).is_none();
        // A short name without a digest waits for an import or for the default registry, as it did in that revision.
        let has_no_registry = (!is_step && service.pull == PullPolicy::Never)
            || (is_short && (is_step || image.digest.is_some()))
            || copies.iter().any(ImageCopy::is_imported)
            || (copies.is_empty() && index.newest_import(namespace, &image.name).is_some());
        // A peer of protocol 3 does not record a build whose tag has moved.
        let older =
            index.copies_of(namespace, &image.name).filter(|copy| !env.state.supports(&copy.peer, PROTOCOL_POOL));
        let mut holders = copies.iter().copied().chain(older);
        has_no_registry && !holders.any(|copy| rules::is_reachable(env, &copy.peer))
    };
    let images = NamedImage::all_of(service, service.image_digest.clone());
    let gone = images.iter().filter(|image| service.replicas > 0 && !unchanged.contains(image) && is_gone(image));
    let build = |digest: &str| format!(" (build {})", short(digest));
    gone.map(|image| format!("{}{}", image.name, image.digest.as_deref().map(build).unwrap_or_default())).collect()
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
        let (index, (namespace, tag)) = (env.state.index(), unqualify(name));
        // The latest import wins, even if an earlier one was made at a machine whose clock is ahead.
        let after = index.newest_build(namespace, tag).map_or(0, |newest| newest.image.at.saturating_add(1));
        let at = if is_brought { env.cx.now().wall.max(after) } else { index.brought(name, &image.digest) };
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
