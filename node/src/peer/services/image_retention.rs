//! Collects and evicts this machine's images, and spares those that apps and their recent revisions name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_images::{Freed, ImageError, Images};
use rialto_node_runner::{Failure, Name};
use rialto_protocol::view::{ImageBuild, ImageUses, RevisionImages};
use tokio::sync::Mutex;

use super::image_stores::Store;
use crate::peer::context::Context;

/// Interval between checks for low disk space.
const RELIEVE_EVERY: Duration = Duration::from_secs(60);
/// Maximum interval between checks for unused images.
const COLLECT_EVERY: Duration = Duration::from_secs(3_600);

/// Decides which images stay. Clones share what they have read of the apps' histories.
#[derive(Clone)]
pub struct ImageRetention {
    handle: Handle,
    /// By namespace. The lock lets only one history be replayed at a time.
    revisions: Arc<Mutex<BTreeMap<String, RevisionImages>>>,
}

impl ImageRetention {
    pub fn new(handle: Handle) -> Self {
        Self { handle, revisions: Arc::default() }
    }

    /// The images that the recent revisions of a namespace's apps name.
    pub async fn earlier(&self, namespace: &str) -> io::Result<ImageUses> {
        let mut revisions = self.revisions.clone().lock_owned().await;
        let (namespace, key) = (namespace.to_owned(), namespace.to_owned());
        let histories = self.handle.view(move |view| view.in_namespace(&namespace).histories());
        let histories = histories.await.ok_or_else(shutting_down)?;
        spawn_blocking(move || histories.images(revisions.entry(key).or_default())).await.map_err(io::Error::other)
    }

    /// Deletes unreferenced data, and the superseded builds that nothing names or has used within `grace`. With
    /// `unused_for`, it also evicts the images that a registry has and that no task has used for that long.
    pub async fn collect(
        &self,
        store: &Images,
        grace: Duration,
        unused_for: Option<Duration>,
    ) -> Result<Freed, ImageError> {
        let namespace = store.namespace().to_owned();
        let survey = self.handle.view(move |view| view.in_namespace(&namespace).image_survey());
        let survey = survey.await.ok_or_else(shutting_down)?.unwrap_or_default();
        let may_go = |build: &ImageBuild| build.is_superseded || !build.is_imported;
        let earlier = match survey.builds.iter().any(|build| may_go(build) && !survey.deployed.contains(build)) {
            true => self.earlier(store.namespace()).await?,
            false => ImageUses::default(),
        };
        store.set_last_good(earlier.last_good_digests());
        let (mut expired, mut spared) = (Vec::new(), BTreeSet::new());
        for build in survey.builds {
            let is_named = survey.deployed.contains(&build) || earlier.contains(&build);
            if build.is_superseded && !is_named {
                // A tag that is about to move belongs to an import that the ledger does not show yet.
                expired.extend(build.local_names.into_iter().filter(|name| build.is_newest || name.contains('@')));
            } else if build.is_kept_here && (is_named || build.is_imported) {
                spared.insert(build.digest);
            }
        }
        let store = store.clone();
        let collect = move || {
            let mut removed = store.expire(&expired, grace)?;
            let mut freed = store.collect_except(unused_for, &spared)?;
            freed.images.append(&mut removed);
            Ok(freed)
        };
        spawn_blocking(collect).await.map_err(io::Error::other)?
    }
}

/// Whether the disk has room for a spare copy of this packed size. Unused images give way to it.
pub async fn make_room_for_spare(retention: &ImageRetention, store: &Images, bytes: u64) -> Result<bool, ImageError> {
    if store.has_room_for_spare(bytes)? {
        return Ok(true);
    }

    // This also tells the store which of its images are last good ones.
    retention.collect(store, RELIEVE_EVERY, None).await?;
    let store = store.clone();
    spawn_blocking(move || store.make_room_for_spare(bytes)).await.map_err(io::Error::other)?
}

/// Both workers pause before their first round, because tasks from before a restart may be about to use their images.
pub fn start(cx: &Context, store: &Store) {
    cx.every(Name::ImageEviction, RELIEVE_EVERY, store.clone(), |_, store| Box::pin(relieve(store).map(report)));
    if let Some(keep) = store.keep {
        let period = keep.clamp(Duration::from_secs(1), COLLECT_EVERY);
        cx.every(Name::ImageRetention, period, (store.clone(), period), |_, (store, period)| {
            Box::pin(store.retention.collect(&store.images, *period, store.keep).map(report))
        });
    }
}

/// Evicts images if disk space is low.
async fn relieve(store: &Store) -> Result<Freed, ImageError> {
    if !store.images.is_short_of(0)? {
        return Ok(Freed::default());
    }
    let freed = store.retention.collect(&store.images, RELIEVE_EVERY, None).await?;
    let images = store.images.clone();
    spawn_blocking(move || images.relieve(0)).await.map_err(io::Error::other)??;
    Ok(freed)
}

fn report(freed: Result<Freed, ImageError>) -> Result<(), Failure> {
    let freed = freed.map_err(|error| format!("cannot evict unused images: {error}"))?;
    freed.images.iter().for_each(|image| tracing::info!(image = image.name, "evicted unused image"));
    Ok(())
}

fn shutting_down() -> io::Error {
    io::Error::other("the peer is shutting down")
}
