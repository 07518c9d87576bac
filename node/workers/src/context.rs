//! What every worker gets from the peer and from the API.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_backups::restic::{Restic, Saved};
use rialto_node_backups::snapshots::{Progress, Snapshots};
use rialto_node_driver::handle::Handle;
use rialto_node_executor::Usage;
use rialto_node_proxy::client::Proxy;
use rialto_node_runner::{Failure, OrClosed};
use rialto_operations::followed_images::Lookup;
use rialto_protocol::base::ids::{ClaimId, PeerId};
use rialto_protocol::model::AppSpec;
use rialto_protocol::view::{ClaimAt, RecoveryTurn, RestoreDuty, View};
use tokio::sync::watch::Sender;
use tokio_util::sync::CancellationToken;

use crate::audit::Audit;
use crate::http::error::Problem;
use crate::http::forward::{Duplex, Peers};
use crate::ports::{Events, Inviter, SecretStore, Voters};
use crate::sources::{Fetched, Followers, Prepared};
use crate::system_task::Slots;
use crate::volume_backups::job::Jobs;
use crate::{drills, forwarding, samples, traffic, usage};

/// The workers' dependencies, and the state that they share with the API's handlers.
#[doc(hidden)]
pub struct Context {
    pub handle: Handle,
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    /// The data directory.
    pub data: PathBuf,
    /// Cancelled when the peer shuts down.
    pub closing: CancellationToken,
    pub events: Arc<dyn Events>,
    pub secrets: Arc<dyn SecretStore>,
    pub inviter: Arc<dyn Inviter>,
    /// Sends requests in this peer's own name.
    pub peers: Arc<dyn Peers>,
    /// This peer's lock group replica, or `None` if it failed to start.
    pub locks: Option<rialto_locks_service::Group>,
    pub voters: Arc<dyn Voters>,
    /// Whether tasks have their own addresses.
    pub has_network: bool,
    pub audit: Arc<Audit>,
    pub records: crate::history::Records,
    pub forwarding: forwarding::Running,
    pub history: usage::History,
    pub samples: samples::Recorder,
    pub recent_traffic: traffic::Samples,
    pub proxy: Option<Proxy>,
    /// `None` if this machine runs no containers.
    pub snapshots: Option<Snapshots>,
    /// The API owns the context, so this reference is weak.
    pub host: Weak<dyn Host>,
    pub system_tasks: Slots,
    pub backups: Jobs,
    pub followers: Followers,
    pub drills: drills::Busy,
}

/// The result of a call of the API.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Problem>>;

/// What only the API can do for a worker.
#[doc(hidden)]
pub trait Host: Send + Sync + 'static {
    /// The start and the end of the operator's TLS certificate, in ms since the Unix epoch.
    fn certificate_validity(&self) -> Option<(u64, u64)>;

    /// The counters of this machine's running tasks.
    fn task_usage(&self) -> BoxFuture<'_, Vec<Usage>>;

    /// Opens a session whose first frame starts a program in a task on any machine.
    fn exec<'a>(self: Arc<Self>, namespace: &'a str, user: &'a str, claim: ClaimId) -> Answer<'a, Box<dyn Duplex>>;

    /// Opens a session with the main process of such a task.
    fn attach<'a>(self: Arc<Self>, namespace: &'a str, user: &'a str, claim: ClaimId) -> Answer<'a, Box<dyn Duplex>>;

    /// Returns an app's claims once they meet a condition.
    fn wait_for_claims<'a>(
        &'a self,
        namespace: &'a str,
        app: &'a str,
        is_done: fn(&[ClaimAt]) -> bool,
    ) -> Answer<'a, Vec<ClaimAt>>;

    /// Resolves a provider's image as a run does. Refuses an app that the namespace or all machines forbid.
    fn resolve_provider<'a>(self: Arc<Self>, namespace: &'a str, app: &'a str, spec: AppSpec) -> Answer<'a, AppSpec>;

    /// Reads a commit like an upload and builds its images, with the rights of a deployer. `builds` gets the app of each
    /// build.
    fn prepare_commit(
        self: Arc<Self>,
        author: String,
        fetched: Fetched,
        builds: Sender<String>,
    ) -> BoxFuture<'static, Prepared>;

    /// Resolves the tags of some of an app's services again.
    fn look_up_images<'a>(self: Arc<Self>, namespace: &'a str, app: &'a str, spec: AppSpec) -> Answer<'a, Lookup>;

    /// Deploys the services whose digests a follower has changed.
    fn deploy_images<'a>(
        self: Arc<Self>,
        namespace: &'a str,
        app: &'a str,
        spec: AppSpec,
        services: Vec<String>,
    ) -> Answer<'a, ()>;

    /// Restores an earlier revision of a source's app, with the same rights.
    fn roll_back<'a>(
        self: Arc<Self>,
        namespace: &'a str,
        author: &'a str,
        app: &'a str,
        revision: &'a str,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Stores the cluster's state. Returns the backup, and the images that apps need and it lacks.
    fn store_cluster<'a>(
        &'a self,
        restic: &'a Restic,
        tags: &'a str,
        passphrase: String,
        with_images: bool,
    ) -> Answer<'a, (Saved, BTreeSet<String>)>;

    /// Fills a volume on this machine from a session that reads an archive.
    fn recover_volume<'a>(
        self: Arc<Self>,
        turn: &'a RecoveryTurn,
        source: Answer<'a, Box<dyn Duplex>>,
        progress: &'a Progress,
    ) -> Answer<'a, ()>;

    /// Opens a session that reads a directory of this machine, which is laid out like a volume's.
    fn read_directory(&self, root: &Path) -> std::io::Result<Box<dyn Duplex>>;

    /// The paths that an image declares as volumes. `None` if no machine that answers has the image.
    fn image_volumes<'a>(self: Arc<Self>, namespace: &'a str, image: &'a str) -> BoxFuture<'a, Option<Vec<String>>>;

    /// Runs the drill of an app, and reports its result. It fails only if it reports nothing.
    fn run_scheduled_drill<'a>(self: Arc<Self>, namespace: &'a str, app: &'a str) -> Answer<'a, ()>;

    /// Takes a step of an app's restore, and records it. `failures` counts the attempts that have just failed.
    fn take_restore_step(self: Arc<Self>, duty: RestoreDuty, failures: u32) -> Answer<'static, ()>;

    /// Removes the copy of a drill with its volumes and secrets.
    fn remove_drill_copy<'a>(self: Arc<Self>, namespace: &'a str, copy: &'a str) -> Answer<'a, ()>;
}

impl Context {
    /// Fails once the router is dropped.
    pub(crate) fn host(&self) -> Result<Arc<dyn Host>, Failure> {
        self.host.upgrade().or_closed()
    }

    /// Reads the brain's current view with [`Handle::read`].
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.handle.view(read).await.or_closed()
    }

    /// Reads the brain's current view with [`Handle::watch`].
    pub(crate) async fn watch<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.handle.watch_view(read).await.or_closed()
    }
}

/// Waits until a peer that has just started has had time to fetch the admissions and revocations that it missed.
pub async fn catch_up(handle: &Handle) -> Result<(), Problem> {
    let wait_ms = handle.view(|view| view.catch_up_ms()).await;
    tokio::time::sleep(Duration::from_millis(wait_ms.ok_or_else(Problem::going_down)?)).await;
    Ok(())
}
