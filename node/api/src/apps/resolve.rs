//! Resolves image names to digests before a deploy. Names that the cluster cannot resolve are looked up in their
//! registries.
//!
//! # Invariants
//!
//! - If a user has asked for a tag's newest image and the lookup fails, no older image takes its place.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use futures::StreamExt;
use rialto_node_images::LookupError;
use rialto_operations::followed_images::keep_from_refused;
use rialto_protocol::api::{Envelope, ErrorCode, ImagesBody, Resolved, listed};
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::timeout;

use super::HOST;
use super::validate::{check_app_name, check_spec};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, Options, Segment, switch};

/// The timeout of one image's lookup. The registry client gives up earlier, with a more precise error.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent registry lookups. Clients derive their timeouts from both limits.
pub(super) const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// The digest of each image name that was looked up in its registry, or the reason why it has none.
pub type Lookups = BTreeMap<String, Result<String, LookupError>>;

/// A lookup that a user has asked for, and that has failed.
struct FailedLookup {
    service: String,
    image: String,
    error: LookupError,
}

impl FailedLookup {
    /// Whether the service would get what the cluster already has under the name. Otherwise its tasks must pull the
    /// image, so the change succeeds only once the registry works.
    fn leaves_older_image(&self, view: &View<'_>, deployed: &AppSpec) -> bool {
        // Builders put a registry into names that were never pushed, and a cluster may have no way to any registry.
        let is_import = view.image_builds(&self.image).iter().any(|build| build.is_newest && build.is_imported);
        if is_import && matches!(self.error, LookupError::NotFound(_) | LookupError::Unreachable(_)) {
            return false;
        }

        let is_deployed = deployed.services.get(&self.service).is_some_and(|service| service.image == self.image);
        is_deployed || view.has_image(&self.image)
    }
}

/// Fails with the registries' errors if one of these lookups leaves a service with an older image.
fn refuse_older_images(view: &View<'_>, app: &str, mut failed: Vec<FailedLookup>) -> Result<(), Problem> {
    let deployed = view.app_spec(app).unwrap_or_default();
    failed.retain(|lookup| lookup.leaves_older_image(view, &deployed));
    let Some(first) = failed.first() else { return Ok(()) };

    let code = match first.error {
        LookupError::NotFound(_) => ErrorCode::Unplaceable,
        _ => ErrorCode::Unreachable,
    };
    let describe = |lookup: &FailedLookup| format!("{} ({})", lookup.image, lookup.error);
    let causes: BTreeSet<String> = failed.iter().map(describe).collect();
    let causes = listed(causes);

    Err(Problem::new(code, format!("cannot resolve the image {causes}; nothing was changed"))
        .at(format!("spec.services.{}.image", first.service))
        .hint("try again, or keep the cluster's image by leaving out --resolve and `pull_policy: always`"))
}

#[derive(Deserialize, JsonSchema)]
pub struct ResolveOptions {
    /// Resolves nothing, and fails if a deploy of this spec would be rejected for a missing image.
    #[serde(default, deserialize_with = "switch")]
    check: bool,
}

/// `POST /v1/apps/{app}/images`.
pub async fn resolve(
    api: Shared,
    Segment(app): Segment,
    Options(ResolveOptions { check }): Options<ResolveOptions>,
    extract::Json(ImagesBody { spec, resolve }): extract::Json<ImagesBody>,
) -> Result<Json<Envelope<Resolved>>, Problem> {
    check_app_name(&app)?;
    check_spec(&spec)?;
    if check {
        api.check_images(&app, &spec, Lookups::new()).await?;
        return api.answer_with(Resolved::default()).await;
    }
    let named = spec.clone();
    let (spec, remarks) = api.resolved(&app, spec, resolve, &mut Lookups::new()).await?;
    let mut resolved = Resolved { remarks, ..Resolved::default() };
    resolved.remarks.extend(api.image_volume_notes(&app, &spec).await);
    for (name, service) in spec.services {
        if named.services.get(&name).is_some_and(|named| named.image != service.image) {
            resolved.images.insert(name.clone(), service.image);
        }
        resolved.digests.extend(service.image_digest.map(|digest| (name, digest)));
    }
    api.answer_with(resolved).await
}

impl Shared {
    /// Rejects a spec that the namespace's policy forbids. The brain checks that too, but the checks before it would
    /// report a less useful error.
    pub async fn check_policy(&self, spec: &AppSpec) -> Result<(), Problem> {
        let spec = spec.clone();
        Ok(self.read(move |view| view.check_policy(&spec)).await??)
    }

    /// Returns the spec with image digests filled in, and a remark for each name that could not be resolved. With
    /// `refresh`, names that the app has already pinned are resolved again. The registries' responses are added to
    /// `lookups`.
    ///
    /// Fails if an older image would run in the place of one that `refresh` or `pull_policy: always` asks for.
    pub async fn resolved(
        &self,
        app: &str,
        spec: AppSpec,
        refresh: bool,
        lookups: &mut Lookups,
    ) -> Result<(AppSpec, Vec<String>), Problem> {
        let is_asked = |service: &ServiceSpec| {
            let wants_newest = refresh || service.pull == PullPolicy::Always;
            wants_newest && service.pull != PullPolicy::Never && service.image_digest.is_none() && service.replicas > 0
        };
        let asked = spec.services.iter().filter(|(_, service)| is_asked(service));
        let asked: Vec<String> = asked.map(|(name, _)| name.clone()).collect();

        let (spec, mut remarks) = self.resolved_where_possible(app, spec, refresh, lookups).await?;
        remarks.extend(self.skipped_lookups(&spec, &asked).await?);

        let failed_lookup = |service: String| {
            let image = spec.services.get(&service)?.image.clone();
            let error = lookups.get(&image)?.clone().err()?;
            Some(FailedLookup { service, image, error })
        };
        let failed: Vec<FailedLookup> = asked.into_iter().filter_map(failed_lookup).collect();
        if !failed.is_empty() {
            let app = app.to_owned();
            self.read(move |view| refuse_older_images(&view, &app, failed)).await??;
        }
        Ok((spec, remarks))
    }

    /// Remarks on the short names of these services that a task has pulled. Such an image resembles an import of
    /// protocol 2, so a lookup could replace a user's own image with a stranger's.
    async fn skipped_lookups(&self, spec: &AppSpec, services: &[String]) -> Result<Vec<String>, Problem> {
        let images = services.iter().filter_map(|name| spec.services.get(name)).map(|service| &service.image);
        let short = images.filter_map(|image| Some((image.clone(), self.images.whole_name(image)?)));
        let mut short: BTreeMap<String, String> = short.collect();
        if short.is_empty() {
            return Ok(Vec::new());
        }

        let pulled = self.read(move |view| {
            short.retain(|name, _| view.image_builds(name).iter().any(|build| build.is_newest && !build.is_imported));
            short
        });
        let remark = |(name, whole): (String, String)| {
            format!(
                "{name} was not looked up, because the cluster has an image of that name; write {whole} to update it"
            )
        };
        Ok(pulled.await?.into_iter().map(remark).collect())
    }

    /// Like [`Shared::resolved`], but every failed lookup is only a remark. The caller must report `lookups`.
    pub(super) async fn resolved_where_possible(
        &self,
        app: &str,
        spec: AppSpec,
        refresh: bool,
        lookups: &mut Lookups,
    ) -> Result<(AppSpec, Vec<String>), Problem> {
        let is_open =
            |one: &ServiceSpec| !refresh && one.image_digest.is_none() && one.options().follow_image_ms.is_some();
        let followed =
            Vec::from_iter(spec.services.iter().filter(|(_, one)| is_open(one)).map(|(name, _)| name.clone()));
        let (mut spec, mut remarks) = self.with_digests(app, spec, refresh, lookups).await?;
        if spec.services.values().all(|service| service.image == HOST && service.container.pre_start.is_empty()) {
            return Ok((spec, remarks));
        }
        let app = app.to_owned();
        let checked = self.read(move |view| {
            let mut notes = view.import_notes(&app, &spec);
            notes.extend(keep_from_refused(view, &app, &mut spec, &followed));
            (notes, spec)
        });
        let (notes, spec) = checked.await?;
        remarks.extend(notes);
        Ok((spec, remarks))
    }

    async fn with_digests(
        &self,
        app: &str,
        spec: AppSpec,
        refresh: bool,
        lookups: &mut Lookups,
    ) -> Result<(AppSpec, Vec<String>), Problem> {
        let spec = self.read(move |view| view.check_policy(&spec).map(|()| spec)).await??;
        let (spec, mut remarks) = self.with_whole_names(app, spec, refresh, lookups).await?;
        // Host programs and images that have a digest need no resolution.
        if spec.services.values().all(|service| service.image == HOST || service.image_digest.is_some()) {
            return Ok((spec, remarks));
        }
        let named = app.to_owned();
        let asked = self.read(move |view| {
            let names = view.names_to_ask(&named, &spec, refresh);
            let spec = if names.is_empty() { view.with_told(&named, spec, refresh, &BTreeMap::new()) } else { spec };
            (spec, names)
        });
        let (spec, names) = asked.await?;
        if names.is_empty() {
            return Ok((spec, remarks));
        }
        let mut digests = BTreeMap::new();
        let unknown = names.iter().filter(|name| !lookups.contains_key(*name)).cloned().collect();
        lookups.extend(self.query_registries(unknown, LOOKUP_TIMEOUT).await);
        for (name, result) in lookups.iter().filter(|(name, _)| names.contains(*name)) {
            match result {
                Ok(digest) => drop(digests.insert(name.clone(), digest.clone())),
                Err(reason) => remarks.push(format!("cannot resolve the image {name}: {reason}")),
            }
        }
        let named = app.to_owned();
        let resolved = self.read(move |view| view.with_told(&named, spec, refresh, &digests));
        Ok((resolved.await?, remarks))
    }

    /// Qualifies image names with the default registry, if they name no registry and no machine has them. A name that
    /// the app has pinned is kept, unless `refresh` is set.
    async fn with_whole_names(
        &self,
        app: &str,
        mut spec: AppSpec,
        refresh: bool,
        lookups: &mut Lookups,
    ) -> Result<(AppSpec, Vec<String>), Problem> {
        let whole_name = |service: &ServiceSpec| Some((service.image.clone(), self.images.whole_name(&service.image)?));
        let may_pull = spec.services.values().filter(|service| service.pull != PullPolicy::Never);
        let mut whole: BTreeMap<String, String> = may_pull.filter_map(whole_name).collect();
        if whole.is_empty() {
            return Ok((spec, Vec::new()));
        }
        let named = app.to_owned();
        let looked = self.read(move |view| {
            let app = view.app(&named).map(|app| app.spec.services).unwrap_or_default();
            let pinned = app.values().filter(|service| service.image_digest.is_some() && !refresh);
            let pinned: BTreeSet<String> = pinned.map(|service| service.image.clone()).collect();
            let held: BTreeSet<String> = app.into_values().map(|service| service.image).collect();
            whole.retain(|name, _| !pinned.contains(name) && !view.has_image(name));
            let is_known = |name: &&String| held.contains(*name) || view.has_image(name);
            let unknown: BTreeSet<String> = whole.values().filter(|name| !is_known(name)).cloned().collect();
            (whole, unknown)
        });
        let (mut whole, unknown) = looked.await?;
        lookups.extend(self.query_registries(unknown, LOOKUP_TIMEOUT).await);
        // The image may have been imported on another machine in the meantime.
        let looked = self.read(move |view| {
            whole.retain(|name, _| !view.has_image(name));
            whole
        });
        let whole = looked.await?;
        let mut remarks = BTreeSet::new();
        for service in spec.services.values_mut() {
            let Some(name) = whole.get(&service.image) else { continue };
            match lookups.get(name) {
                // The registry exists and may have the image. The tasks will retry.
                Some(Err(LookupError::Failed(_))) | None => {}
                // The name stays short, because the image may still be imported.
                Some(Err(reason)) => {
                    remarks.insert(format!("no machine has {}, and {name} is not available: {reason}", service.image));
                    continue;
                }
                Some(Ok(digest)) => service.image_digest = service.image_digest.take().or_else(|| Some(digest.clone())),
            }
            service.image.clone_from(name);
        }
        Ok((spec, remarks.into_iter().collect()))
    }

    /// Looks up each name's digest in its registry. Each lookup has its own `limit`, so a slow one fails no other.
    pub(super) async fn query_registries(&self, names: BTreeSet<String>, limit: Duration) -> Lookups {
        let look_up = |name: String| async move {
            let late = |_| Err(LookupError::Failed(format!("the registry did not respond in {} s", limit.as_secs())));
            let result = timeout(limit, self.images.look_up(name.clone())).await.unwrap_or_else(late);
            (name, result)
        };
        futures::stream::iter(names).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS_MAX).collect().await
    }
}
