//! Verifies this machine's images in the background, and repairs those that are damaged.

use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_images::{Fetch, Images};
use rialto_protocol::api::ImageRow;
use rialto_protocol::base::ids::PeerId;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The delay of the first verification, which leaves the disk to starting tasks, and the interval of the others.
const VERIFY_AFTER: Duration = Duration::from_secs(10);
const VERIFY_EVERY: Duration = Duration::from_secs(86_400);
/// The initial and the maximum delay before a failed repair is tried again.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Runs until the peer shuts down.
pub async fn run(images: Images, machine: String, handle: Handle, fetch: Arc<dyn Fetch>, closing: CancellationToken) {
    let repairer = Repairer { images: images.clone(), machine, handle, fetch };
    closing.run_until_cancelled(futures::future::join(verify(images), repairer.run())).await;
}

/// Reads every image periodically. It pauses after each image for as long as reading took.
async fn verify(images: Images) {
    sleep(VERIFY_AFTER).await;
    loop {
        let store = images.clone();
        for image in spawn_blocking(move || store.list()).await.unwrap_or_default() {
            let (store, name, started) = (images.clone(), image.name.clone(), Instant::now());
            if let Ok(Err(error)) = spawn_blocking(move || store.verify(&name)).await {
                tracing::warn!(image = image.name, %error, "cannot verify an image");
            }
            sleep(started.elapsed()).await;
        }
        sleep(VERIFY_EVERY).await;
    }
}

struct Repairer {
    images: Images,
    machine: String,
    handle: Handle,
    fetch: Arc<dyn Fetch>,
}

impl Repairer {
    async fn run(&self) {
        let mut delay = RETRY_MIN;
        loop {
            if self.repair_all().await {
                delay = RETRY_MIN;
                self.images.damage_found().await;
            } else {
                sleep(delay).await;
                delay = (delay * 2).min(RETRY_MAX);
            }
        }
    }

    /// Returns whether all images are complete afterwards.
    async fn repair_all(&self) -> bool {
        let mut is_done = true;
        let store = self.images.clone();
        for name in spawn_blocking(move || store.damaged_names()).await.unwrap_or_default() {
            let Some((rows, _)) = self.recorded(&name).await else { return false };
            let own = rows.into_iter().find(|row| row.machines.contains(&self.machine));
            let (store, image) = (self.images.clone(), name.clone());
            let restore = move || store.restore_name(&image, own.map(|row| (row.digest, row.bytes)));
            if let Ok(Err(error)) = spawn_blocking(restore).await {
                tracing::warn!(image = name, %error, "cannot restore a damaged image name");
                is_done = false;
            }
        }
        let store = self.images.clone();
        let incomplete = move || store.list().into_iter().filter(|image| !store.is_complete(&image.name)).collect();
        for image in spawn_blocking(incomplete).await.unwrap_or_else(|_| Vec::new()) {
            let Some((_, holders)) = self.recorded(&image.name).await else { return false };
            match self.images.repair(&image.name, &holders, &*self.fetch).await {
                Ok(()) => tracing::info!(image = image.name, "repaired an image"),
                Err(error) => {
                    tracing::warn!(image = image.name, %error, "cannot repair an image");
                    is_done = false;
                }
            }
        }
        is_done
    }

    /// Returns the ledger's rows for an image name, and the other machines that have an image of that name.
    async fn recorded(&self, name: &str) -> Option<(Vec<ImageRow>, Vec<PeerId>)> {
        let (name, own, images) = (name.to_owned(), self.machine.clone(), self.images.clone());
        let read = self.handle.read(move |brain, now| {
            let view = brain.view(now).in_namespace(images.namespace());
            let short = name.split_once('@').map_or(name.as_str(), |(short, _)| short);
            let rows: Vec<ImageRow> =
                view.stored_images().into_iter().filter(|row| row.name == name || row.name == short).collect();
            let others = rows.iter().flat_map(|row| &row.machines).filter(|machine| **machine != own);
            let holders = others.filter_map(|machine| Some(view.machine(machine)?.0)).collect();
            (rows.into_iter().filter(|row| row.name == name).collect(), holders)
        });
        read.await
    }
}
