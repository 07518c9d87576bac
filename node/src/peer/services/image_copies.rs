//! Keeps this machine's part of the imported images: completes their copies, and follows their tags.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_base::background;
use rialto_node_images::{Fetch, Images};
use rialto_node_runner::{Failure, Name, Next, Worker, joined};
use rialto_primitives::Backoff;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::{ImageBuild, ImageSurvey, View};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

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
        for (namespace, copy) in std::mem::take(&mut self.copying) {
            if copy.is_finished() {
                joined(copy.await)?;
            } else {
                self.copying.insert(namespace, copy);
            }
        }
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
        if survey.builds.is_empty() && survey.unrecorded.is_empty() {
            return Ok(());
        }
        let Ok(store) = self.store.images.in_namespace(namespace) else { return Ok(()) };
        let deployed = survey.builds.iter().filter(|build| build.is_kept_here && survey.deployed.contains(build));
        store.spare(deployed.map(|build| build.digest.clone()).collect());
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
