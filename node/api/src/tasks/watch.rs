//! Shares app snapshots among waiting requests, with one read of the brain per change.
//!
//! One task waits for changes and then snapshots all affected apps in a single read, so a thousand waiting requests
//! cost one read. Snapshots are numbered on the brain's thread. A new watcher takes its own first snapshot and never
//! receives an older one.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use rialto_node_base::background;
use rialto_node_driver::handle::Handle;
use rialto_node_driver::updates::{Scope, Updates};
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_protocol::api::TaskRow;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::{ClaimAt, TaskFilter, View};
use rialto_protocol::{Brain, Now};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::progress::{has_ended, is_wanted};
use crate::confined_runs;

/// The interval at which watched apps are looked up again. Their confined claims stop arriving soon after a lookup.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// A snapshot of one app.
#[derive(Clone, Debug, Default)]
pub struct AppSnapshot {
    /// The app's spec. `None` if the app does not exist.
    pub app: Option<Arc<AppSpec>>,
    /// The task rows, including those of earlier generations, newest first.
    pub rows: Vec<TaskRow>,
    /// The claims, newest generation and newest attempt first.
    pub claims: Vec<ClaimAt>,
    /// The claims of a single run that have ended without any output.
    pub silent: Vec<ClaimId>,
    /// The services that wait for the success of a stopped job, each with that job.
    pub stopped_dependencies: BTreeMap<String, String>,
    /// Whether the name is that of an open framework, which may add tasks at any time.
    pub is_framework: bool,
    /// The snapshot's sequence number.
    pub at: u64,
}

/// The name to watch for the tasks that `name` selects. That is their app, but only the named part of a framework,
/// whose other tasks may change thousands of times a second.
pub fn scope_of(view: View<'_>, name: &str) -> String {
    if view.is_open_framework(app_of(name)) { view.full_task_name(name) } else { app_of(name).into() }
}

fn app_of(name: &str) -> &str {
    name.split_once('.').map_or(name, |(app, _)| app)
}

impl AppSnapshot {
    fn of(view: View<'_>, name: &str, at: u64) -> Self {
        let Subject { app, service, slot } = Subject::of(name);
        let is_framework = view.is_open_framework(&app);
        let filter = TaskFilter { app: Some(app), service, slot, all: true };
        let claims = view.claims(name);
        let mut rows = view.tasks(&filter);
        let app = view.app_spec(app_of(name));
        let of_run = claims.iter().filter(|_| app.as_ref().is_some_and(|spec| spec.single_run));
        let silent = of_run.filter(|claim| view.is_silent(claim)).map(|claim| claim.claim).collect();
        let absent: HashSet<String> =
            claims.iter().filter(|claim| !claim.reachable).map(|claim| claim.claim.hex()).collect();
        for row in rows.iter_mut().filter(|row| row.claim.as_ref().is_some_and(|claim| absent.contains(claim))) {
            // Do not wait for a task that is no longer desired and whose machine is unreachable.
            row.lost |= !is_framework && !has_ended(row) && !is_wanted(row, app.as_deref());
        }
        if rows.len() > 1 {
            // Attempt numbers restart in each generation, so sort the rows by the order of the claims.
            let places: HashMap<&Option<String>, usize> =
                claims.iter().map(|claim| &claim.row.claim).zip(0..).collect();
            rows.sort_by_cached_key(|row| places.get(&row.claim).copied().unwrap_or(usize::MAX));
        }

        let has_stopped_service = app.as_ref().is_some_and(|spec| spec.services.values().any(|one| one.replicas == 0));
        let stopped_dependencies =
            if has_stopped_service { view.stopped_dependencies(app_of(name)) } else { BTreeMap::new() };
        Self { app, rows, claims, silent, stopped_dependencies, is_framework, at }
    }
}

type Latest = Option<Arc<AppSnapshot>>;

/// The registry of watched apps.
pub struct Watches {
    inner: Arc<Inner>,
    _task: AbortOnDropHandle<()>,
}

struct Inner {
    handle: Handle,
    /// By qualified app name.
    apps: Mutex<BTreeMap<String, watch::Sender<Latest>>>,
    /// The apps that this peer looks up, each while a watcher holds its mark.
    followed: Mutex<BTreeMap<String, Weak<()>>>,
    snapshots: Arc<AtomicU64>,
    /// Notified when a watcher is added.
    subscribed: Notify,
}

/// A subscription to one app.
#[derive(Clone)]
pub struct Watcher {
    /// The latest snapshot received.
    pub seen: Arc<AppSnapshot>,
    latest: watch::Receiver<Latest>,
    _mark: Option<Arc<()>>,
}

impl Watcher {
    /// Waits for a newer snapshot. Returns `false` if the peer is shutting down.
    pub async fn changed(&mut self) -> bool {
        loop {
            if self.latest.changed().await.is_err() {
                return false;
            }
            if let Some(updates) = self.latest.borrow_and_update().clone().filter(|updates| updates.at > self.seen.at) {
                self.seen = updates;
                return true;
            }
        }
    }
}

impl Watches {
    /// Starts the task that takes the snapshots. It outlasts `closing`, because open requests do too.
    pub fn new(handle: Handle) -> Self {
        let (apps, followed) = Default::default();
        let inner = Inner { handle, apps, followed, snapshots: Arc::default(), subscribed: Notify::new() };
        let inner = Arc::new(inner);
        let task = supervise(Name::AppWatches, &CancellationToken::new(), inner.clone(), |inner| Box::pin(inner.run()));
        Self { inner, _task: AbortOnDropHandle::new(task) }
    }

    /// Subscribes to an app, or to a name from [`scope_of`]. Returns `None` if the peer is shutting down.
    /// With `follows`, the snapshots also have the confined claims of other machines.
    pub async fn watch(&self, namespace: &str, app: &str, follows: bool) -> Option<Watcher> {
        let app = qualify(namespace, app);
        let _mark = follows.then(|| self.inner.follow(&app));
        let latest = {
            let mut apps = self.inner.apps.lock().unwrap_or_else(PoisonError::into_inner);
            let sender = apps.entry(app.clone()).or_insert_with(|| watch::channel(None).0);
            sender.subscribe()
        };
        self.inner.subscribed.notify_one();
        // This one-time read uses `read` instead of `watch`, so that it does not delay change notifications.
        let mut snapshots = self.inner.handle.read(self.inner.snapshot_reader(vec![app])).await?;
        snapshots.pop().map(|seen| Watcher { seen: Arc::new(seen), latest, _mark })
    }

    /// Like [`Watches::watch`], for a caller that reads the brain itself. It saves a snapshot of every task at each change.
    pub(crate) fn signal(&self, namespace: &str, app: &str, follows: bool) -> Signal {
        let app = qualify(namespace, app);
        let _mark = follows.then(|| self.inner.follow(&app));
        self.inner.subscribed.notify_one();

        let mut updates = self.inner.handle.changes();
        let count = updates.borrow_and_update().count();
        Signal { app, updates, count, _mark }
    }
}

/// A subscription to the fact that one app has changed.
pub(crate) struct Signal {
    /// The app's qualified name.
    app: String,
    updates: watch::Receiver<Updates>,
    /// The number of the last notification that was examined.
    count: u64,
    _mark: Option<Arc<()>>,
}

impl Signal {
    /// Waits for a change that may affect the app. Returns `false` if the peer is shutting down.
    pub(crate) async fn changed(&mut self) -> bool {
        while self.updates.changed().await.is_ok() {
            let updates = self.updates.borrow_and_update();
            let scope = updates.since(self.count);
            self.count = updates.count();
            if scope.holds(&self.app) {
                return true;
            }
        }
        false
    }
}

impl Inner {
    /// Has the app with this qualified name looked up for as long as the returned mark exists.
    fn follow(&self, app: &str) -> Arc<()> {
        let mut followed = self.followed.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = followed.entry(app.to_string()).or_default();
        let mark = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&mark);
        mark
    }

    /// Forgets the apps whose marks are gone, and returns whether any is left.
    fn follows_any(&self) -> bool {
        let mut followed = self.followed.lock().unwrap_or_else(PoisonError::into_inner);
        followed.retain(|_, mark| mark.strong_count() > 0);
        !followed.is_empty()
    }

    /// Returns a closure that snapshots the apps with these qualified names.
    fn snapshot_reader(&self, apps: Vec<String>) -> impl FnOnce(&Brain, Now) -> Vec<AppSnapshot> + Send + use<> {
        let snapshots = self.snapshots.clone();
        move |brain, now| {
            let at = snapshots.fetch_add(1, Ordering::Relaxed) + 1;
            let apps = apps.iter().map(|stored| unqualify(stored));
            apps.map(|(namespace, app)| AppSnapshot::of(brain.view(now).in_namespace(namespace), app, at)).collect()
        }
    }

    /// The first round covers every earlier change, so a restart misses none.
    async fn run(&self) -> Result<(), Failure> {
        let mut changes = self.handle.changes();
        let (mut last_count, mut lookup_at) = (0, Instant::now());
        loop {
            let follows_any = self.follows_any();
            if self.handle.confines_runs() && lookup_at <= Instant::now() {
                lookup_at = Instant::now() + LOOKUP_INTERVAL;
                self.look_up_followed();
            }
            let (scope, count) = {
                let updates = changes.borrow_and_update();
                (updates.since(last_count), updates.count())
            };
            last_count = count;
            let (idle, affected) = self.watched(&scope);
            if !affected.is_empty() {
                let Some(snapshots) = self.handle.watch(self.snapshot_reader(affected.clone())).await else { break };
                self.publish(affected, snapshots);
            }
            succeeded();
            tokio::select! {
                // A new watcher has its own first snapshot and needs only later changes.
                () = self.subscribed.notified() => {}
                () = tokio::time::sleep_until(lookup_at), if follows_any && self.handle.confines_runs() => {}
                changed = changes.changed(), if !idle => if changed.is_err() { break },
            }
        }
        // Closing the channels notifies the remaining watchers of the shutdown.
        self.apps.lock().unwrap_or_else(PoisonError::into_inner).clear();
        Ok(())
    }

    fn look_up_followed(&self) {
        for stored in self.followed.lock().unwrap_or_else(PoisonError::into_inner).keys() {
            let (handle, stored) = (self.handle.clone(), stored.clone());
            background::spawn(async move {
                let (namespace, name) = unqualify(&stored);
                confined_runs::submit(&handle, namespace, Some(name)).await;
            });
        }
    }

    /// Returns whether there are no watchers, and the watched apps that `scope` affects.
    fn watched(&self, scope: &Scope) -> (bool, Vec<String>) {
        let mut apps = self.apps.lock().unwrap_or_else(PoisonError::into_inner);
        apps.retain(|_, sender| sender.receiver_count() > 0);
        (apps.is_empty(), apps.keys().filter(|app| scope.holds(app_of(app))).cloned().collect())
    }

    fn publish(&self, watched: Vec<String>, snapshots: Vec<AppSnapshot>) {
        let apps = self.apps.lock().unwrap_or_else(PoisonError::into_inner);
        for (app, now) in watched.iter().zip(snapshots) {
            if let Some(sender) = apps.get(app) {
                sender.send_replace(Some(Arc::new(now)));
            }
        }
    }
}
