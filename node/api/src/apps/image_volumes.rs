//! Finds the paths that an app's images declare as volumes, for the notes of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use rialto_protocol::api::plan::image_volume_note;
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
    /// A note for each service that gets an anonymous volume from its image. It covers the images that a machine has,
    /// because a registry would count a request for the configuration as a pull.
    pub async fn image_volume_notes(&self, spec: &AppSpec) -> Vec<String> {
        let images = spec.services.values().filter(|service| service.image != HOST);
        let images: BTreeSet<String> = images.map(|service| service.image.clone()).collect();
        let api = self.clone();
        let lookups = futures::stream::iter(images).map(move |image| declared_volumes(api.clone(), image));
        let found =
            lookups.buffer_unordered(CONCURRENT_LOOKUPS_MAX).take_until(sleep(self.handle.exchange_time(TIMEOUT)));
        let declared: BTreeMap<String, Vec<String>> = found.collect().await;
        let note =
            |(name, service): (&String, &ServiceSpec)| image_volume_note(name, service, declared.get(&service.image)?);
        spec.services.iter().filter_map(note).collect()
    }
}

async fn declared_volumes(api: Shared, image: String) -> (String, Vec<String>) {
    let detail = match inspect(api, Identity::Token, Segment(image.clone())).await {
        Ok(response) => parse::<Envelope<ImageDetail>>(response).await.ok(),
        Err(_) => None,
    };
    (image, detail.map(|detail| detail.data.says.volumes).unwrap_or_default())
}
