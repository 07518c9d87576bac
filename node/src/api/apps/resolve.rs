//! Resolves image names to digests before a deploy. Names that the cluster cannot resolve are looked up in their
//! registries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use futures::StreamExt;
use rialto_protocol::api::{Envelope, ImagesBody, Resolved};
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use tokio::time::{Instant, timeout_at};

use super::HOST;
use super::validate::{check_app_name, check_spec};
use crate::api::http::error::Problem;
use crate::api::http::extract::{self, Segment};
use crate::api::http::principal::{Identity, Permission};
use crate::api::{Api, Shared};

/// Overall timeout for registry lookups. It is short because the user's deploy waits for them.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent registry lookups.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// `POST /v1/apps/{app}/images`.
pub async fn resolve(
    api: Shared,
    identity: Identity,
    Segment(app): Segment,
    extract::Json(ImagesBody { spec, resolve }): extract::Json<ImagesBody>,
) -> Result<Json<Envelope<Resolved>>, Problem> {
    identity.may(Permission::ChangeApps)?;
    check_app_name(&app)?;
    check_spec(&spec)?;
    let named = spec.clone();
    let (spec, remarks) = api.resolved(&app, spec, resolve).await?;
    let mut resolved = Resolved { remarks, ..Resolved::default() };
    for (name, service) in spec.services {
        if named.services.get(&name).is_some_and(|named| named.image != service.image) {
            resolved.images.insert(name.clone(), service.image);
        }
        resolved.digests.extend(service.image_digest.map(|digest| (name, digest)));
    }
    api.answer_with(resolved).await
}

impl Api {
    /// Returns the spec with image digests filled in, and a remark for each name that could not be resolved. With
    /// `refresh`, names that the app has already pinned are resolved again.
    pub async fn resolved(&self, app: &str, spec: AppSpec, refresh: bool) -> Result<(AppSpec, Vec<String>), Problem> {
        let (spec, mut remarks) = self.with_whole_names(app, spec).await?;
        // Host programs and images that have a digest need no resolution.
        if spec.services.values().all(|service| service.image == HOST || service.image_digest.is_some()) {
            return Ok((spec, remarks));
        }
        let named = app.to_owned();
        let asked = self.handle.read(move |brain, now| {
            let view = brain.view(now);
            let names = view.names_to_ask(&named, &spec, refresh);
            let spec = if names.is_empty() { view.with_told(&named, spec, refresh, &BTreeMap::new()) } else { spec };
            (spec, names)
        });
        let (spec, names) = asked.await.ok_or_else(Problem::going_down)?;
        if names.is_empty() {
            return Ok((spec, remarks));
        }
        let mut digests = BTreeMap::new();
        for (name, answer) in self.query_registries(names).await {
            match answer {
                Ok(digest) => drop(digests.insert(name, digest)),
                Err(reason) => remarks.push(format!("cannot resolve the image {name}: {reason}")),
            }
        }
        let named = app.to_owned();
        let resolved = self.handle.read(move |brain, now| brain.view(now).with_told(&named, spec, refresh, &digests));
        Ok((resolved.await.ok_or_else(Problem::going_down)?, remarks))
    }

    /// Qualifies image names with the default registry, if they name no registry and no machine has them. Names that
    /// the app already uses are kept.
    async fn with_whole_names(&self, app: &str, mut spec: AppSpec) -> Result<(AppSpec, Vec<String>), Problem> {
        let whole_name = |service: &ServiceSpec| Some((service.image.clone(), self.images.whole_name(&service.image)?));
        let may_pull = spec.services.values().filter(|service| service.pull != PullPolicy::Never);
        let mut whole: BTreeMap<String, String> = may_pull.filter_map(whole_name).collect();
        if whole.is_empty() {
            return Ok((spec, Vec::new()));
        }
        let named = app.to_owned();
        let looked = self.handle.read(move |brain, now| {
            let view = brain.view(now);
            let app = view.app(&named).map(|app| app.spec.services).unwrap_or_default();
            let held: BTreeSet<String> = app.into_values().map(|service| service.image).collect();
            whole.retain(|name, _| !held.contains(name) && !view.has_image(name));
            let is_known = |name: &&String| held.contains(*name) || view.has_image(name);
            let unknown: BTreeSet<String> = whole.values().filter(|name| !is_known(name)).cloned().collect();
            (whole, unknown)
        });
        let (mut whole, unknown) = looked.await.ok_or_else(Problem::going_down)?;
        let digests: BTreeMap<String, Result<String, String>> =
            self.query_registries(unknown).await.into_iter().collect();
        // The image may have been imported on another machine in the meantime.
        let looked = self.handle.read(move |brain, now| {
            whole.retain(|name, _| !brain.view(now).has_image(name));
            whole
        });
        let whole = looked.await.ok_or_else(Problem::going_down)?;
        let mut remarks = BTreeSet::new();
        for service in spec.services.values_mut() {
            let Some(name) = whole.get(&service.image) else { continue };
            match digests.get(name) {
                Some(Err(reason)) => {
                    remarks.insert(format!("no machine has {}, and {name} is not available: {reason}", service.image));
                    continue;
                }
                Some(Ok(digest)) => service.image_digest = service.image_digest.take().or_else(|| Some(digest.clone())),
                None => {}
            }
            service.image.clone_from(name);
        }
        Ok((spec, remarks.into_iter().collect()))
    }

    /// Looks up each name's digest in its registry.
    async fn query_registries(&self, names: BTreeSet<String>) -> Vec<(String, Result<String, String>)> {
        let until = Instant::now() + REGISTRY_TIMEOUT;
        let ask = |name: String| async move {
            let answer = match timeout_at(until, self.images.resolve(name.clone())).await {
                Ok(digests) => digests.map_err(|error| error.to_string()),
                Err(_) => Err("the registry did not respond in time".into()),
            };
            (name, answer)
        };
        futures::stream::iter(names).map(ask).buffered(CONCURRENT_LOOKUPS_MAX).collect().await
    }
}
