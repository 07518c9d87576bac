//! Keeps this machine's part of the images: completes the copies of imported ones and follows their tags, and fetches
//! spare copies of pulled ones.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_base::background;
use rialto_node_images::{Fetch, ImageError, Images};
use rialto_node_runner::{Failure, Name, Next, Worker, joined};
use rialto_primitives::Backoff;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::{ImageBuild, ImageSurvey, SpareCopy, View};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::image_retention::{ImageRetention, make_room_for_spare};
use super::image_stores::Store;
use crate::peer::context::{Context, blocking};

/// The interval between checks without a change in the cluster, and while a copy is due.
const CHECK_EVERY: Duration = Duration::from_secs(10);
const CHECK_DUE_EVERY: Duration = Duration::from_millis(500);
/// The pause after a check is this multiple of its duration, within these bounds.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// How long a lost copy must be missing before it is replaced. The machines remove an image one after another.
const SETTLE: Duration = Duration::from_secs(5);
/// The delays between the attempts at one copy.
const RETRY: Backoff = Backoff::new(SETTLE, Duration::from_secs(600));
/// The number of concurrent copies. Each namespace has at most one.
const COPYING_MAX: usize = 4;
/// The same for spare copies. They have their own limit, because an import waits for its copies.
const SPARES_MAX: usize = 2;

/// A namespace, and the name and digest of a build.
type Key = (String, String, String);

/// A copy that this machine lacks.
struct Missing {
    due: Instant,
    retry: Backoff,
}

struct Copier {
    cx: Context,
    /// The store of the default namespace.
    store: Store,
    is_running: bool,
    missing: BTreeMap<Key, Missing>,
    /// By namespace.
    copying: BTreeMap<String, AbortOnDropHandle<()>>,
    copying_spares: BTreeMap<String, AbortOnDropHandle<()>>,
    /// By namespace, the time of the latest import that an earlier check saw.
    latest: BTreeMap<String, u64>,
}

pub fn start(cx: &Context, store: Store) {
    cx.start(Name::ImageCopies, move |cx| Copier {
        cx,
        store: store.clone(),
        is_running: false,
        missing: BTreeMap::new(),
        copying: BTreeMap::new(),
        copying_spares: BTreeMap::new(),
        latest: BTreeMap::new(),
    });
}

impl Worker for Copier {
    fn changes(&self) -> BoxFuture<'static, bool> {
        Box::pin(self.cx.handle.cluster_change())
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        let began = Instant::now();
        let surveys = self.cx.read(surveys).await?;
        let pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, CHECK_EVERY);
        join_finished(&mut self.copying).await?;
        join_finished(&mut self.copying_spares).await?;
        let mut before = std::mem::take(&mut self.missing);
        for (namespace, survey) in surveys {
            self.check(&namespace, survey, &mut before).await?;
        }
        self.is_running = true;
        sleep(pause).await;
        let is_due = self.missing.values().any(|one| one.due < Instant::now() + CHECK_EVERY);
        Ok(Next::Within(if is_due { CHECK_DUE_EVERY } else { CHECK_EVERY }))
    }
}

impl Copier {
    async fn check(
        &mut self,
        namespace: &str,
        survey: ImageSurvey,
        before: &mut BTreeMap<Key, Missing>,
    ) -> Result<(), Failure> {
        let me = self.cx.me;
        let latest = self.latest.insert(namespace.into(), survey.latest_import).unwrap_or(0);
        if survey.builds.is_empty() && survey.unrecorded.is_empty() && survey.spares.wanted.is_empty() {
            return Ok(());
        }
        let Ok(store) = self.store.images.in_namespace(namespace) else { return Ok(()) };
        let deployed = survey.builds.iter().filter(|build| build.is_kept_here && survey.deployed.contains(build));
        let kept = deployed.filter(|build| !survey.spares.held.contains(&build.digest));
        store.spare(kept.map(|build| &build.digest).chain(&survey.spares.kept).cloned().collect());
        store.set_spare_copies(survey.spares.held.clone());
        self.start_spares(&store, &survey.spares.wanted, before);

        let now = Instant::now();
        for build in survey.builds.iter().filter(|build| build.wanted_on.contains(&me)) {
            let key = (namespace.to_owned(), build.name.clone(), build.digest.clone());
            let mut missing = before.remove(&key).unwrap_or(Missing { due: now + SETTLE, retry: RETRY });
            if self.is_running && build.brought_at > latest {
                // The import waits for this copy.
                missing.due = now;
            }
            if missing.due <= now && self.copying.len() < COPYING_MAX && !self.copying.contains_key(namespace) {
                missing.due = now + missing.retry.fail();
                let is_needed = !build.is_superseded || survey.deployed.contains(build);
                let copy = self.copy(store.clone(), build.clone(), is_needed);
                self.copying.insert(namespace.into(), AbortOnDropHandle::new(copy));
            }
            self.missing.insert(key, missing);
        }
        let is_first = !self.is_running;
        blocking(move || name_builds(&store, &survey, me, is_first)).await
    }

    /// Starts a spare copy that is still missing at this machine's turn.
    fn start_spares(&mut self, store: &Images, wanted: &[SpareCopy], before: &mut BTreeMap<Key, Missing>) {
        let namespace = store.namespace();
        let now = Instant::now();
        for spare in wanted {
            let key = (namespace.to_owned(), spare.build.name.clone(), spare.build.digest.clone());
            let mut missing = before.remove(&key).unwrap_or(Missing { due: now + SETTLE + spare.wait, retry: RETRY });
            let is_free = self.copying_spares.len() < SPARES_MAX && !self.copying_spares.contains_key(namespace);
            if missing.due <= now && is_free {
                missing.due = now + missing.retry.fail();
                let copy = self.copy_spare(store.clone(), spare.clone());
                self.copying_spares.insert(namespace.into(), AbortOnDropHandle::new(copy));
            }
            self.missing.insert(key, missing);
        }
    }

    fn copy_spare(&self, store: Images, spare: SpareCopy) -> JoinHandle<()> {
        let retention = self.store.retention.clone();
        let fetch = self.store.fetch.in_namespace(store.namespace());
        background::spawn(async move {
            let image = spare.build.name.clone();
            if let Err(error) = fetch_spare(&store, &retention, &*fetch, spare).await {
                tracing::warn!(namespace = store.namespace(), image, %error, "cannot store a spare copy of an image");
            }
        })
    }

    /// Copies a build if it is needed, or if a recent revision names it.
    fn copy(&self, store: Images, build: ImageBuild, is_needed: bool) -> JoinHandle<()> {
        let (retention, fetch) = (self.store.retention.clone(), self.store.fetch.in_namespace(store.namespace()));
        background::spawn(async move {
            let (namespace, image) = (store.namespace(), build.name.clone());
            if (is_needed || retention.earlier(namespace).await.is_ok_and(|earlier| earlier.contains(&build)))
                && let Err(error) = store.copy_build(build, &*fetch).await
            {
                tracing::warn!(namespace, image, %error, "cannot store a copy of an image");
            }
        })
    }
}

async fn join_finished(copies: &mut BTreeMap<String, AbortOnDropHandle<()>>) -> Result<(), Failure> {
    for (namespace, copy) in std::mem::take(copies) {
        if copy.is_finished() {
            joined(copy.await)?;
        } else {
            copies.insert(namespace, copy);
        }
    }
    Ok(())
}

/// Fetches a spare copy if a service runs the image or may roll back to it, and if the disk has room.
async fn fetch_spare(
    store: &Images,
    retention: &ImageRetention,
    fetch: &dyn Fetch,
    spare: SpareCopy,
) -> Result<(), ImageError> {
    if !spare.is_running {
        let earlier = retention.earlier(store.namespace()).await?;
        if !earlier.last_good_digests().contains(&spare.build.digest) {
            return Ok(());
        }
    }

    let bytes = store.size_of_spare(&spare.build.digest, spare.bytes);
    if !make_room_for_spare(retention, store, bytes).await? {
        return Err(ImageError::Missing(rialto_node_images::NO_SPACE.into()));
    }
    store.copy_build(spare.build, fetch).await
}

fn surveys(view: View<'_>) -> Vec<(String, ImageSurvey)> {
    let survey = |name: &str| Some((name.to_owned(), view.in_namespace(name).image_survey()?));
    view.namespaces().filter_map(|namespace| survey(&namespace.name)).collect()
}

/// Renames the builds whose tag has moved, and keeps like imports those whose copies must stay.
fn name_builds(store: &Images, survey: &ImageSurvey, me: PeerId, is_first: bool) {
    for build in &survey.builds {
        // The ledger may still list a name that has just been removed.
        let is_stored = || build.local_names.iter().any(|name| store.get(name).is_some());
        let is_evictable =
            || build.is_imported && build.is_kept_here && !build.local_names.iter().any(|name| store.is_import(name));
        if (build.misnamed_on.contains(&me) || is_evictable())
            && is_stored()
            && let Err(error) = store.name_build(build)
        {
            tracing::warn!(namespace = store.namespace(), image = build.name, %error, "cannot rename an image");
        }
    }
    for build in survey.unrecorded.iter().filter(|_| is_first) {
        // Most machines do not have it.
        let _ = store.name_build(build);
    }
}
