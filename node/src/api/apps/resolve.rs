//! What names of images mean, found out before an app is deployed: what no machine can tell its registry is asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use futures::StreamExt;
use rialto_protocol::api::{Answer, ImagesBody, Resolved};
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use tokio::time::{Instant, timeout_at};

use super::HOST;
use super::validate::{check_app_name, check_spec};
use crate::api::http::error::Problem;
use crate::api::http::extract::{self, Segment};
use crate::api::http::principal::{Identity, Verb};
use crate::api::{Api, Shared};

/// Registries have so long to answer, all of them together: who deploys waits.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Names that are asked for at once.
const AT_ONCE_MAX: usize = 16;

/// `POST /v1/apps/{app}/images`.
pub async fn resolve(
    api: Shared,
    identity: Identity,
    Segment(app): Segment,
    extract::Json(ImagesBody { spec, resolve }): extract::Json<ImagesBody>,
) -> Result<Json<Answer<Resolved>>, Problem> {
    identity.may(Verb::ChangeApps)?;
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
    /// The app with the digests that its images' names mean, and what could not be found out. `anew`: names that it has
    /// already are read again.
    pub async fn resolved(&self, app: &str, spec: AppSpec, anew: bool) -> Result<(AppSpec, Vec<String>), Problem> {
        let (spec, mut remarks) = self.with_whole_names(app, spec).await?;
        // Programs of the machine, and images that are named by what they are, leave nothing open.
        if spec.services.values().all(|service| service.image == HOST || service.image_digest.is_some()) {
            return Ok((spec, remarks));
        }
        let named = app.to_owned();
        let asked = self.handle.read(move |brain, now| {
            let view = brain.view(now);
            let names = view.names_to_ask(&named, &spec, anew);
            let spec = if names.is_empty() { view.with_told(&named, spec, anew, &BTreeMap::new()) } else { spec };
            (spec, names)
        });
        let (spec, names) = asked.await.ok_or_else(Problem::going_down)?;
        if names.is_empty() {
            return Ok((spec, remarks));
        }
        let mut told = BTreeMap::new();
        for (name, answer) in self.ask_registries(names).await {
            match answer {
                Ok(digest) => drop(told.insert(name, digest)),
                Err(reason) => remarks.push(format!("what {name} means now could not be found out: {reason}")),
            }
        }
        let named = app.to_owned();
        let resolved = self.handle.read(move |brain, now| brain.view(now).with_told(&named, spec, anew, &told));
        Ok((resolved.await.ok_or_else(Problem::going_down)?, remarks))
    }

    /// An image that no machine has, and that names no registry, is the one that the default registry has. An app keeps
    /// the names that it has.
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
            let strangers: BTreeSet<String> = whole.values().filter(|name| !is_known(name)).cloned().collect();
            (whole, strangers)
        });
        let (mut whole, strangers) = looked.await.ok_or_else(Problem::going_down)?;
        let told: BTreeMap<String, Result<String, String>> = self.ask_registries(strangers).await.into_iter().collect();
        // Somebody may have brought it in at another machine a moment ago.
        let looked = self.handle.read(move |brain, now| {
            whole.retain(|name, _| !brain.view(now).has_image(name));
            whole
        });
        let whole = looked.await.ok_or_else(Problem::going_down)?;
        let mut remarks = BTreeSet::new();
        for service in spec.services.values_mut() {
            let Some(name) = whole.get(&service.image) else { continue };
            match told.get(name) {
                Some(Err(reason)) => {
                    remarks.insert(format!("{} is on no machine, and {name} cannot be had: {reason}", service.image));
                    continue;
                }
                Some(Ok(digest)) => service.image_digest = service.image_digest.take().or_else(|| Some(digest.clone())),
                None => {}
            }
            service.image.clone_from(name);
        }
        Ok((spec, remarks.into_iter().collect()))
    }

    /// What the names mean to their registries, or why that cannot be told.
    async fn ask_registries(&self, names: BTreeSet<String>) -> Vec<(String, Result<String, String>)> {
        let until = Instant::now() + ANSWER_WITHIN;
        let ask = |name: String| async move {
            let answer = match timeout_at(until, self.images.resolve(name.clone())).await {
                Ok(told) => told.map_err(|error| error.to_string()),
                Err(_) => Err("its registry does not answer".into()),
            };
            (name, answer)
        };
        futures::stream::iter(names).map(ask).buffered(AT_ONCE_MAX).collect().await
    }
}
