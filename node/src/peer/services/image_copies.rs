//! Keeps this machine's part of the imported images: completes their copies, and follows their tags.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_driver::handle::Handle;
use rialto_node_images::{Fetch, Images};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::{ImageBuild, ImageSurvey, View};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::image_retention::ImageRetention;

/// The interval between checks without a change in the cluster, and while a copy is due.
const CHECK_EVERY: Duration = Duration::from_secs(10);
const CHECK_DUE_EVERY: Duration = Duration::from_millis(500);
/// The pause after a check is this multiple of its duration, within these bounds.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// How long a lost copy must be missing before it is replaced. The machines remove an image one after another.
const SETTLE: Duration = Duration::from_secs(5);
/// The delay before another attempt starts at [`SETTLE`] and doubles up to this.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The number of concurrent copies. Each namespace has at most one.
const COPYING_MAX: usize = 4;

/// A namespace, and the name and digest of a build.
type Key = (String, String, String);

/// The dependencies of the background work.
pub struct Copier {
    /// The store of the default namespace.
    pub images: Images,
    pub me: PeerId,
    pub handle: Handle,
    pub fetch: Arc<dyn Fetch>,
    pub retention: ImageRetention,
}

/// A copy that this machine lacks.
struct Missing {
    due: Instant,
    delay: Duration,
}

#[derive(Default)]
struct Progress {
    is_running: bool,
    missing: BTreeMap<Key, Missing>,
    /// By namespace.
    copying: BTreeMap<String, JoinHandle<()>>,
    /// By namespace, the time of the latest import that an earlier check saw.
    latest: BTreeMap<String, u64>,
}

impl Copier {
    /// Runs until the brain stops.
    pub async fn run(self) {
        let mut progress = Progress::default();
        loop {
            let (changed, began) = (self.handle.cluster_change(), Instant::now());
            let Some(surveys) = self.handle.read(|brain, now| surveys(brain.view(now))).await else { return };
            let pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, CHECK_EVERY);
            progress.copying.retain(|_, copy| !copy.is_finished());
            let mut before = std::mem::take(&mut progress.missing);
            for (namespace, survey) in surveys {
                self.check(&namespace, survey, &mut before, &mut progress).await;
            }
            progress.is_running = true;
            sleep(pause).await;
            let is_due = progress.missing.values().any(|one| one.due < Instant::now() + CHECK_EVERY);
            let _ = timeout(if is_due { CHECK_DUE_EVERY } else { CHECK_EVERY }, changed).await;
        }
    }

    async fn check(
        &self,
        namespace: &str,
        survey: ImageSurvey,
        before: &mut BTreeMap<Key, Missing>,
        progress: &mut Progress,
    ) {
        let latest = progress.latest.insert(namespace.into(), survey.latest_import).unwrap_or(0);
        if survey.builds.is_empty() && survey.unrecorded.is_empty() {
            return;
        }
        let Ok(store) = self.images.in_namespace(namespace) else { return };
        let deployed = survey.builds.iter().filter(|build| build.is_kept_here && survey.deployed.contains(build));
        store.spare(deployed.map(|build| build.digest.clone()).collect());
        let now = Instant::now();
        for build in survey.builds.iter().filter(|build| build.wanted_on.contains(&self.me)) {
            let key = (namespace.to_owned(), build.name.clone(), build.digest.clone());
            let mut missing = before.remove(&key).unwrap_or(Missing { due: now + SETTLE, delay: SETTLE });
            if progress.is_running && build.brought_at > latest {
                // The import waits for this copy.
                missing.due = now;
            }
            if missing.due <= now && progress.copying.len() < COPYING_MAX && !progress.copying.contains_key(namespace) {
                missing = Missing { due: now + missing.delay, delay: (missing.delay * 2).min(RETRY_MAX) };
                let is_needed = !build.is_superseded || survey.deployed.contains(build);
                progress.copying.insert(namespace.into(), self.copy(store.clone(), build.clone(), is_needed));
            }
            progress.missing.insert(key, missing);
        }
        let (me, is_first) = (self.me, !progress.is_running);
        let _ = spawn_blocking(move || name_builds(&store, &survey, me, is_first)).await;
    }

    /// Copies a build if it is needed, or if a recent revision names it.
    fn copy(&self, store: Images, build: ImageBuild, is_needed: bool) -> JoinHandle<()> {
        let (retention, fetch) = (self.retention.clone(), self.fetch.in_namespace(store.namespace()));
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
