//! Finds the paths that an app's images declare as volumes, for the notes of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use rialto_protocol::api::plan::{image_data_notes, image_volume_note};
use rialto_protocol::api::{Envelope, ImageDetail};
use rialto_protocol::model::{AppSpec, ServiceSpec};
use tokio::time::sleep;

use super::HOST;
use super::resolve::CONCURRENT_LOOKUPS_MAX;
use crate::Shared;
use crate::http::extract::Segment;
use crate::http::forward::parse;
use crate::http::principal::Identity;
use crate::images::inspect::inspect;

/// How long the machines that have the images may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Shared {
    /// A note for each service that gets an anonymous volume from its image, or loses one that it has. It covers the
    /// images that a machine has, because a registry would count a request for the configuration as a pull.
    pub async fn image_volume_notes(&self, app: &str, spec: &AppSpec) -> Vec<String> {
        let (losses, others) = self.image_volume_effects(app, spec).await;
        [losses, others].concat()
    }

    /// Those notes that are about a loss of data, and the others.
    pub async fn image_volume_effects(&self, app: &str, spec: &AppSpec) -> (Vec<String>, Vec<String>) {
        let app = app.to_string();
        let deployed = self.read(move |view| view.app_spec(&app)).await.ok().flatten().unwrap_or_default();
        let services = spec.services.values().chain(deployed.services.values());
        let images = services.filter(|service| service.image != HOST);
        let images: BTreeSet<String> = images.map(|service| service.image.clone()).collect();
        let api = self.clone();
        let lookups = futures::stream::iter(images).map(move |image| declared_volumes(api.clone(), image));
        let found =
            lookups.buffer_unordered(CONCURRENT_LOOKUPS_MAX).take_until(sleep(self.handle.exchange_time(TIMEOUT)));
        let declared: BTreeMap<String, Option<Vec<String>>> = found.collect().await;
        let paths_of = |service: &ServiceSpec| declared.get(&service.image).and_then(Option::as_deref);
        let mut losses = Vec::new();
        let mut notes = Vec::new();
        for (name, service) in &spec.services {
            if let Some(old) = deployed.services.get(name)
                && let Some(old_paths) = paths_of(old)
            {
                // A new image that no machine has yet probably declares the same paths.
                let paths = paths_of(service).unwrap_or(old_paths);
                losses.extend(image_data_notes(name, (old, old_paths), (service, paths)));
            }
            notes.extend(paths_of(service).and_then(|paths| image_volume_note(name, service, paths)));
        }
        (losses, notes)
    }
}

pub async fn declared_volumes(api: Shared, image: String) -> (String, Option<Vec<String>>) {
    let detail = match inspect(api, Identity::Token, Segment(image.clone())).await {
        Ok(response) => parse::<Envelope<ImageDetail>>(response).await.ok(),
        Err(_) => None,
    };
    (image, detail.map(|detail| detail.data.says.volumes))
}
