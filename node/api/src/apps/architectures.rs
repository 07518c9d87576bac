//! Records the CPU architectures of an app's registry images, so that stewards place its tasks on suitable machines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::placement::{ENTRIES_MAX, is_architecture};
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use tokio::time::{Instant, timeout_at};

use super::resolve::CONCURRENT_LOOKUPS_MAX;
use crate::Shared;
use crate::http::error::Problem;

/// The timeout of all queries together. It is short because the deploy waits for them, and continues without them.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// An image name and its digest, if that is known.
type Pinned = (String, Option<String>);

impl Shared {
    /// Sets `placement.image_architectures` of each service. Registries are asked only if the machines differ in their
    /// architecture. An unchanged image keeps its earlier result if the registry does not respond.
    pub async fn with_architectures(&self, app: &str, mut spec: AppSpec) -> Result<AppSpec, Problem> {
        spec.services.values_mut().for_each(|service| service.placement.image_architectures.clear());
        let is_remote = |service: &ServiceSpec| registry_of(&service.image).is_some();
        if !spec.services.values().any(is_remote) {
            return Ok(spec);
        }
        let named = app.to_owned();
        let found = self.read(move |view| (view.has_mixed_architectures(), view.app(&named).map(|app| app.spec)));
        let (is_mixed, deployed) = found.await?;
        let mut wanted: BTreeMap<String, Pinned> = BTreeMap::new();
        for (name, service) in spec.services.iter_mut().filter(|(_, service)| is_remote(service)) {
            let mut digest = service.image_digest.clone();
            if let Some(before) = deployed.as_ref().and_then(|deployed| deployed.services.get(name))
                && before.image == service.image
                && (digest.is_none() || digest == before.image_digest)
            {
                digest.clone_from(&before.image_digest);
                service.placement.image_architectures.clone_from(&before.placement.image_architectures);
            }
            if is_mixed && service.pull != PullPolicy::Never {
                wanted.insert(name.clone(), (service.image.clone(), digest));
            }
        }
        let found = self.query_architectures(wanted.values().cloned().collect(), REGISTRY_TIMEOUT).await;
        for (name, image) in &wanted {
            if let (Some(service), Some(Some(all))) = (spec.services.get_mut(name), found.get(image)) {
                let valid = all.iter().filter(|one| is_architecture(one));
                service.placement.image_architectures = valid.take(ENTRIES_MAX).cloned().collect();
            }
        }
        Ok(spec)
    }

    async fn query_architectures(
        &self,
        images: BTreeSet<Pinned>,
        timeout: Duration,
    ) -> BTreeMap<Pinned, Option<Vec<String>>> {
        let until = Instant::now() + timeout;
        let look_up = |image: Pinned| async move {
            let found = timeout_at(until, self.images.architectures(image.0.clone(), image.1.clone())).await;
            (image, found.ok().flatten())
        };
        futures::stream::iter(images).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS_MAX).collect().await
    }
}
