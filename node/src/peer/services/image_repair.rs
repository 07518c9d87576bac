//! Verifies this machine's images in the background, and repairs those that are damaged.

use std::time::Duration;

use rialto_node_images::{Fetch, Images};
use rialto_node_runner::{Failure, Name, failed, succeeded};
use rialto_primitives::Backoff;
use rialto_protocol::api::ImageRow;
use rialto_protocol::base::ids::PeerId;
use tokio::time::{Instant, sleep};

use super::image_stores::Store;
use crate::peer::context::{Context, blocking};

/// The delay of the first verification, which leaves the disk to starting tasks, and the interval of the others.
const VERIFY_AFTER: Duration = Duration::from_secs(10);
const VERIFY_EVERY: Duration = Duration::from_secs(86_400);
/// The delays before a failed repair is tried again. They are long, because it may download the image.
const RETRY: Backoff = Backoff::from_ms(2_000, 600_000);

pub fn start(cx: &Context, store: &Store) {
    cx.supervise(Name::ImageChecks, store.images.clone(), |_, images| Box::pin(verify(images)));
    cx.supervise(Name::ImageRepair, store.clone(), |cx, store| Box::pin(repair(cx, store)));
}

/// Reads every image periodically. It pauses after each image for as long as reading took.
async fn verify(images: &Images) -> Result<(), Failure> {
    succeeded();
    sleep(VERIFY_AFTER).await;
    loop {
        let store = images.clone();
        for image in blocking(move || store.list()).await? {
            let (store, name, started) = (images.clone(), image.name.clone(), Instant::now());
            if let Err(error) = blocking(move || store.verify(&name)).await? {
                tracing::warn!(image = image.name, %error, "cannot verify an image");
            }
            sleep(started.elapsed()).await;
        }
        succeeded();
        sleep(VERIFY_EVERY).await;
    }
}

async fn repair(cx: &Context, store: &Store) -> Result<(), Failure> {
    let fetch = store.fetch.in_namespace(store.images.namespace());
    let mut retry = RETRY;
    loop {
        if repair_all(cx, &store.images, &*fetch).await? {
            succeeded();
            retry.reset();
            store.images.damage_found().await;
        } else {
            sleep(retry.fail()).await;
        }
    }
}

/// Returns whether all images are complete afterwards.
async fn repair_all(cx: &Context, images: &Images, fetch: &dyn Fetch) -> Result<bool, Failure> {
    let mut is_done = true;
    let store = images.clone();
    for name in blocking(move || store.damaged_names()).await? {
        let (rows, _) = recorded(cx, images, &name).await?;
        let own = rows.into_iter().find(|row| row.machines.contains(&cx.machine));
        let (store, image) = (images.clone(), name.clone());
        let restore = move || store.restore_name(&image, own.map(|row| (row.digest, row.bytes)));
        if let Err(error) = blocking(restore).await? {
            failed(format!("cannot restore the damaged image name {name}: {error}"));
            is_done = false;
        }
    }
    let store = images.clone();
    let incomplete =
        move || store.list().into_iter().filter(|image| !store.is_complete(&image.name)).collect::<Vec<_>>();
    for image in blocking(incomplete).await? {
        let (_, holders) = recorded(cx, images, &image.name).await?;
        match images.repair(&image.name, &holders, fetch).await {
            Ok(()) => tracing::info!(image = image.name, "repaired an image"),
            Err(error) => {
                failed(format!("cannot repair the image {}: {error}", image.name));
                is_done = false;
            }
        }
    }
    Ok(is_done)
}

/// Returns the ledger's rows for an image name, and the other machines that have an image of that name.
async fn recorded(cx: &Context, images: &Images, name: &str) -> Result<(Vec<ImageRow>, Vec<PeerId>), Failure> {
    let (name, own, images) = (name.to_owned(), cx.machine.clone(), images.clone());
    let read = cx.read(move |view| {
        let view = view.in_namespace(images.namespace());
        let short = name.split_once('@').map_or(name.as_str(), |(short, _)| short);
        let rows: Vec<ImageRow> =
            view.stored_images().into_iter().filter(|row| row.name == name || row.name == short).collect();
        let others = rows.iter().flat_map(|row| &row.machines).filter(|machine| **machine != own);
        let holders = others.filter_map(|machine| Some(view.machine(machine)?.0)).collect();
        (rows.into_iter().filter(|row| row.name == name).collect(), holders)
    });
    read.await
}
