//! Collects and evicts this machine's images, and spares those that apps and their recent revisions name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_images::{Freed, ImageError, Images};
use rialto_protocol::view::{ImageBuild, ImageUses, RevisionImages};
use tokio::sync::Mutex;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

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
        let histories = self.handle.read(move |brain, now| brain.view(now).in_namespace(&namespace).histories());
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
        let survey = self.handle.read(move |brain, now| brain.view(now).in_namespace(&namespace).image_survey());
        let survey = survey.await.ok_or_else(shutting_down)?.unwrap_or_default();
        let may_go = |build: &ImageBuild| build.is_superseded || (unused_for.is_some() && !build.is_imported);
        let earlier = match survey.builds.iter().any(|build| may_go(build) && !survey.deployed.contains(build)) {
            true => self.earlier(store.namespace()).await?,
            false => ImageUses::default(),
        };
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

    /// Periodically evicts images while disk space is low.
    pub async fn relieve(self, store: Images, closing: CancellationToken) {
        let (this, store) = (&self, &store);
        every(RELIEVE_EVERY, closing, || async move {
            if !store.is_short_of(0)? {
                return Ok(Freed::default());
            }
            let freed = this.collect(store, RELIEVE_EVERY, None).await?;
            let store = store.clone();
            spawn_blocking(move || store.relieve(0)).await.map_err(io::Error::other)??;
            Ok(freed)
        })
        .await;
    }

    /// Periodically deletes superseded builds, and evicts registry images that were unused for `keep`.
    pub async fn collect_periodically(self, store: Images, keep: Duration, closing: CancellationToken) {
        let period = keep.clamp(Duration::from_secs(1), COLLECT_EVERY);
        every(period, closing, || self.collect(&store, period, Some(keep))).await;
    }
}

/// Runs image maintenance periodically until the peer shuts down.
async fn every<F>(period: Duration, closing: CancellationToken, work: impl Fn() -> F)
where
    F: Future<Output = Result<Freed, ImageError>>,
{
    // Delay the first run: tasks from before a restart may be about to use their images again.
    let mut ticks = tokio::time::interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while closing.run_until_cancelled(ticks.tick()).await.is_some() {
        match work().await {
            Ok(freed) => {
                freed.images.iter().for_each(|image| tracing::info!(image = image.name, "evicted unused image"))
            }
            Err(error) => tracing::warn!(%error, "cannot evict unused images"),
        }
    }
}

fn shutting_down() -> io::Error {
    io::Error::other("the peer is shutting down")
}
