//! Resolves image names to digests before a deploy. Names that the cluster cannot resolve are looked up in their
//! registries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use futures::StreamExt;
use rialto_node_images::LookupError;
use rialto_operations::followed_images::keep_from_refused;
use rialto_protocol::api::{Envelope, ImagesBody, Resolved};
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use super::HOST;
use super::validate::{check_app_name, check_spec};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, Options, Segment, switch};

/// Overall timeout for registry lookups. It is short because the user's deploy waits for them.
pub(super) const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent registry lookups.
pub(super) const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// The digest of each image name that was looked up in its registry, or the reason why it has none.
pub type Lookups = BTreeMap<String, Result<String, LookupError>>;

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
    pub async fn resolved(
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
        lookups.extend(self.query_registries(unknown, REGISTRY_TIMEOUT).await);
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
        lookups.extend(self.query_registries(unknown, REGISTRY_TIMEOUT).await);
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

    /// Looks up each name's digest in its registry.
    pub(super) async fn query_registries(&self, names: BTreeSet<String>, timeout: Duration) -> Lookups {
        let until = Instant::now() + timeout;
        let look_up = |name: String| async move {
            let late = |_| Err(LookupError::Failed("the registry did not respond in time".into()));
            let result = timeout_at(until, self.images.look_up(name.clone())).await.unwrap_or_else(late);
            (name, result)
        };
        futures::stream::iter(names).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS_MAX).collect().await
    }
}
