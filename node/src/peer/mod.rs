//! Assembles a peer from its data directory, identity, store, brain, mesh, executor and API.
//!
//! [`run_with`] covers the peer's whole lifetime, and `startup` starts its components in order. `lifecycle` has the steps
//! of startup and shutdown, `adapters` connects the components to each other, and `services` has the workers, which share
//! a `context`. `warnings` collects problems for `rialto status`.

mod adapters;
mod context;
mod lifecycle;
mod services;
mod startup;
mod warnings;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rialto_locks::node_id;
use rialto_locks_service::LogError;
use rialto_node_base::identity::{ClusterMembership, IdentityError};
use rialto_node_base::invitation::TokenError;
use rialto_node_block::Copies;
use rialto_node_driver::Ended;
use rialto_node_driver::store::{Store, StoreError};
use rialto_node_mesh as mesh;
use rialto_node_mesh::{Mesh, MeshError, MeshNotice};
use rialto_node_network::Network;
use rialto_node_proxy::client::Proxy;
use rialto_protocol::base::ids::ClusterId;
use rialto_protocol::model::place::PlaceSettings;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{Config, ExecutorKind, LogFormat, ProxySettings, Settings};
use crate::signals::Signals;

use context::Context;
use lifecycle::bootstrap::{LEDGER_FILE, StartMode};
pub use lifecycle::data_dir;
use lifecycle::data_dir::{DataDir, DataDirError};
pub use lifecycle::integrity::IntegrityError;
use lifecycle::join::Joining;
pub use lifecycle::join_only::join_only;
use lifecycle::listeners::Listeners;
pub use lifecycle::membership_file::{await_data_directory, require_data_disk};
#[doc(hidden)]
pub use lifecycle::permissions::reset_umask;
use lifecycle::progress::Progress;
pub use lifecycle::remains::{end_remains, was_moved};
pub use lifecycle::restore::{RestoreError, restore};
pub use lifecycle::shutdown::{end_orphans, orphans};
use lifecycle::watchdog::Watchdog;
use lifecycle::{bootstrap, integrity, join, membership_file, remains, shutdown, task_range, unmount};
use services::floating::{Floating, Parting};
use services::leases::LeaseManager;
use warnings::Warnings;

/// The reason why a peer could not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Folder(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Integrity(#[from] IntegrityError),
    #[error(transparent)]
    Locks(#[from] LogError),
    #[error("--join: {0}")]
    Token(#[from] TokenError),
    #[error("{0}; choose another address with --listen")]
    Mesh(#[from] MeshError),
    #[error(
        "data directory {0} has a ledger but no cluster.cbor; restore that file, or move the directory away and \
             join as a new machine"
    )]
    NoBelonging(PathBuf),
    #[error(
        "--join: this peer already belongs to cluster {0}, which has other members or data (apps, volumes, \
         secrets, namespaces or etcd keys); omit --join to stay in it, or remove the data, or use another data directory"
    )]
    OtherCluster(ClusterId),
    #[error(
        "--join: this machine was removed from cluster {0}; move the data directory {1} away to join another cluster"
    )]
    Removed(ClusterId, PathBuf),
    #[error("--bootstrap needs a token, because this machine belongs to no cluster yet; add --join TOKEN")]
    NoToken,
    #[error("this machine was not admitted: {0}")]
    NotAdmitted(String),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(std::io::Error),
    #[error("cannot install signal handlers: {0}")]
    Signals(std::io::Error),
    #[error("{0}")]
    Door(String),
    #[error("this peer's identity is retired: {0}")]
    Retired(String),
    #[error("the brain thread panicked; please report this bug with the message above")]
    Panicked,
}

/// Time that open requests get to finish during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Like [`run_with`], with the default of every setting that [`Config`] lacks.
pub async fn run(config: Config, data_dir: DataDir) -> Result<(), PeerError> {
    run_with(config.into(), data_dir).await
}

/// Runs a peer until it receives a stop signal or fails.
pub async fn run_with(settings: Settings, data_dir: DataDir) -> Result<(), PeerError> {
    let mut signals = Signals::listen().map_err(PeerError::Signals)?;
    let warnings = Warnings::default();
    settings.warnings.iter().for_each(|sentence| warnings::warn(&warnings, sentence.clone()));
    Watchdog::suspend();
    let progress = Progress::watch("verifying or repairing the data directory");
    let volume_listen = settings.volume_listen();
    let proxy = settings.proxy(data_dir.path(), crate::machine::is_root());
    let mut config = settings.config.with_detected_gpus();
    config.cdi_gpus.warnings().iter().for_each(|sentence| warnings::warn(&warnings, sentence.clone()));

    integrity::check_identity(&data_dir, &warnings)?;
    let mode = bootstrap::start_mode(&config, &data_dir)?;
    let ledger = tokio::select! {
        // Only a repair waits. Without one, the peer starts and handles the signal then.
        biased;
        opened = integrity::open_databases(&config, &data_dir, &mode, &warnings) => opened?,
        stop = signals.next() => {
            if signals.stops_tasks(stop, config.stop_tasks)
                && let Err(error) = end_orphans(data_dir.path()).await
            {
                tracing::error!(%error, "cannot stop this machine's tasks");
            }
            return Ok(());
        }
    };
    task_range::settle(&mut config, settings.has_task_range, data_dir.path(), &mode, &warnings).await?;

    let (identity, cluster) = match &mode {
        StartMode::Member { identity, membership, .. } | StartMode::Founder { identity, membership } => {
            (identity.clone(), Some(membership.cluster))
        }
        StartMode::Joiner { identity, .. } => (identity.clone(), None),
    };

    progress.begin("stopping what an earlier peer has left running");
    let has_task_network = matches!(config.executor, ExecutorKind::Container) && config.task_range.is_some();
    let former = membership_file::former_data_directory();
    remains::clear_for_start(data_dir.path(), former, identity.peer(), has_task_network).await;

    let mesh =
        mesh::Config { identity: identity.clone(), listen: config.listen, cluster, data: data_dir.path().into() };
    progress.begin("opening the port for other peers");
    let (mesh, mesh_events) = Mesh::start_with_mtu(mesh, settings.packets.mtu).await?;

    let is_new = matches!(mode, StartMode::Founder { .. });
    let encrypts_always = settings.place.encrypts_always;
    let entered = enter_cluster(mode, &config, encrypts_always, &data_dir, &mesh, &progress, &mut signals).await?;
    let Some(membership) = entered else {
        mesh.shutdown().await;
        return Ok(());
    };

    progress.begin("opening the sockets of the API and of DNS");
    let listeners = match Listeners::take(&config, &data_dir, &warnings).await {
        Ok(listeners) => listeners,
        Err(error) => {
            // Flush the address cache, which the next start needs.
            mesh.shutdown().await;
            return Err(error);
        }
    };

    if is_new {
        // Every step that can fail has succeeded, so create the cluster. The lock group comes first, because it cannot
        // be created later.
        rialto_locks_service::bootstrap(data_dir.path(), node_id(&identity.peer().0))?;
        membership.save(data_dir.path())?;
    }
    if let Err(sentence) = membership_file::remember_membership(&config, membership.cluster) {
        warnings::warn(&warnings, sentence);
    }

    let ledger = ledger.map_or_else(|| Store::open(&data_dir.file(LEDGER_FILE)), Ok)?;
    let sockets = Sockets {
        mesh,
        mesh_events,
        listeners,
        volume_listen,
        proxy,
        acme_dns: settings.acme_dns,
        place: settings.place,
        log_retention: settings.log_retention,
        packets: settings.packets,
        warnings,
    };
    progress.begin("loading the ledger, and setting up containers and their network");
    let peer = Peer::start(config, data_dir, identity, membership, ledger, sockets).await?;
    drop(progress);
    peer.mesh.note_ready();

    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
    let floating = Floating::start(&peer.cx, settings.address_command.as_deref());
    peer.run_until_stopped(signals, floating).await
}

/// Returns this peer's membership. A joiner waits for its admission, and returns `None` if a stop signal comes first.
async fn enter_cluster(
    mode: StartMode,
    config: &Config,
    encrypts_always: bool,
    data_dir: &DataDir,
    mesh: &Mesh,
    progress: &Progress,
    signals: &mut Signals,
) -> Result<Option<ClusterMembership>, PeerError> {
    match mode {
        StartMode::Member { membership, invitation, .. } => {
            if let Some(invitation) = invitation {
                join::find_inviter(mesh, invitation);
            }
            Ok(Some(membership))
        }
        StartMode::Founder { membership, .. } => Ok(Some(membership)),
        StartMode::Joiner { invitation, .. } => {
            progress.begin("waiting for admission to the cluster");
            services::place::describe_joiner(config, encrypts_always, mesh);
            let joining = Joining::new(mesh, &invitation, config.join.as_deref(), &config.bootstrap);
            tokio::select! {
                joined = joining.run(data_dir, None) => joined.map(Some),
                _ = signals.next() => Ok(None),
            }
        }
    }
}

/// The network resources that are acquired before the peer starts.
struct Sockets {
    mesh: Mesh,
    mesh_events: mpsc::Receiver<MeshNotice>,
    listeners: Listeners,
    /// It is opened only while the machine has copies of block volumes.
    volume_listen: SocketAddr,
    /// Its addresses are opened only while routes exist.
    proxy: ProxySettings,
    /// How the machine changes DNS records for ACME challenges, if it can.
    acme_dns: Option<rialto_node_acme::Dns>,
    place: PlaceSettings,
    log_retention: rialto_node_logs::Retention,
    packets: rialto_node_network::PacketSettings,
    warnings: Warnings,
}

/// The task network and its reconciler.
struct TaskNetwork {
    network: Network,
    /// The reconciler's task. It ends when `closing` is cancelled.
    kept: JoinHandle<()>,
    /// Returns whether no task needs the network.
    is_idle: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl TaskNetwork {
    /// Whether running tasks or the proxy still need the network.
    fn is_used(&self, proxy: &Proxy) -> bool {
        let proxy = proxy.status().borrow().clone();
        !(self.is_idle)() || !proxy.is_known || proxy.is_running
    }

    /// Removes the network and ends the tunnel, unless they are used. A final stop always ends the tunnel.
    async fn leave(self, is_used: bool, is_final: bool) {
        let _ = self.kept.await;
        if let Some(tunnel) = self.network.tunnel().filter(|_| is_final || !is_used) {
            tunnel.stop().await;
        }
        if !is_used {
            self.network.remove().await;
        }
    }
}

/// A running peer.
struct Peer {
    /// Present if tasks have their own addresses.
    task_net: Option<TaskNetwork>,
    cx: Context,
    config: Config,
    data_dir: DataDir,
    mesh: Mesh,
    leases: LeaseManager,
    /// Present if the machine runs containers.
    copies: Option<Copies>,
    proxy: Proxy,
    /// Tracks the listeners' tasks.
    serving: TaskTracker,
    /// Stops the brain.
    stop: CancellationToken,
    ended: oneshot::Receiver<Ended>,
}

impl Peer {
    /// Logs that the peer is ready. A founder that is still alone also prints how to add a machine.
    ///
    /// It is in this module because the JSON log shows the module as the target of these lines.
    async fn announce_ready(&self, membership: &ClusterMembership) {
        let (cluster, name) = (membership.cluster, &self.config.name);
        tracing::info!(%cluster, peer = %self.cx.me, name, listening = ?self.mesh.listening(), "ready");
        let alone = self.cx.handle.view(|view| view.machines().len() <= 1).await;
        if membership.founding.is_some() && alone == Some(true) {
            let greeting = join::greeting(&self.config, cluster);
            match self.config.log_format {
                LogFormat::Text => println!("{greeting}"),
                // Service managers merge both output streams into one log.
                LogFormat::Json => tracing::info!("{greeting}"),
            }
        }
    }

    /// Runs until a signal arrives, or the brain or the mesh stops, then shuts down.
    async fn run_until_stopped(mut self, mut signals: Signals, mut floating: Floating) -> Result<(), PeerError> {
        let watchdog = Watchdog::start(&self.cx.handle);
        let stop = tokio::select! {
            stop = signals.next() => stop,
            ended = &mut self.ended => {
                // A retired peer waits for the grace periods of its tasks.
                drop(watchdog);
                return self.on_brain_exit(ended.ok()).await;
            }
            () = self.mesh.halted() => return Err(self.on_mesh_panic().await),
        };
        if !signals.is_upgrade() {
            // The unit's stop timeout takes over.
            drop(watchdog);
            let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Stopping]);
        }
        let is_final = signals.stops_tasks(stop, self.config.stop_tasks);
        if is_final {
            tracing::info!("shutting down and stopping this machine's tasks");
            floating.stop(Parting::HandOver).await;
            let ended = async {
                shutdown::end_tasks(self.cx.me, &self.cx.handle).await;
                self.leases.wait_for_revocations(&self.cx.handle).await;
                if let Some(copies) = &self.copies {
                    unmount::end_copies(self.cx.me, copies, &self.cx.handle).await;
                }
            };
            tokio::select! {
                () = ended => {}
                _ = signals.next() => tracing::warn!("received a second signal; leaving the remaining tasks to their shims"),
            }
            self.proxy.stop().await;
        } else {
            tracing::info!("shutting down; tasks keep running");
            floating.stop(Parting::Keep).await;
            shutdown::announce_restart(&self.cx.handle).await;
        }
        let keeps_network = signals.is_upgrade() || (!is_final && self.others_need_tunnel().await);
        self.cx.closing.cancel();
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.serving.wait()).await;
        let is_used = keeps_network || self.task_net.as_ref().is_some_and(|task_net| task_net.is_used(&self.proxy));
        self.stop.cancel();
        let _ = (&mut self.ended).await;
        // The last messages may pass through the tunnel.
        self.mesh.shutdown().await;
        if let Some(task_net) = self.task_net {
            task_net.leave(is_used, is_final).await;
        }
        let _ = std::fs::remove_file(&self.config.socket);
        signals.finish();
        Ok(())
    }

    /// Whether the tunnel runs, and relays for other machines or carries the copies of block volumes.
    async fn others_need_tunnel(&self) -> bool {
        let (me, tunnel) = (self.cx.me, self.task_net.as_ref().and_then(|task_net| task_net.network.tunnel()));
        let is_relay = self.cx.handle.view(move |view| view.place(&me).is_some_and(|own| own.is_relay()));
        tunnel.is_some_and(|tunnel| tunnel.status().borrow().announcement.is_some())
            && (self.copies.as_ref().is_some_and(|copies| !copies.volumes().is_empty()) || is_relay.await == Some(true))
    }

    /// Flushes the ledger. The mesh cannot restart in place, because all connections share its state.
    async fn on_mesh_panic(self) -> PeerError {
        self.cx.closing.cancel();
        self.stop.cancel();
        let _ = self.ended.await;
        PeerError::Door("the mesh panicked; please report this bug with the message above".into())
    }

    /// Cleans up after the brain has stopped by itself.
    async fn on_brain_exit(self, ended: Option<Ended>) -> Result<(), PeerError> {
        if matches!(ended, Some(Ended::Retired(_))) {
            self.proxy.stop().await;
        }
        self.cx.closing.cancel();
        self.mesh.shutdown().await;
        match ended {
            Some(Ended::Stopped) => Ok(()),
            Some(Ended::Retired(reason)) => {
                // Other machines have replaced these tasks, and no peer will adopt them again.
                match shutdown::end_orphaned_tasks(self.data_dir.path()).await {
                    Ok(()) => {
                        if let Some(copies) = &self.copies {
                            copies.stop_all().await;
                        }
                        if let Some(task_net) = self.task_net {
                            let is_used = task_net.is_used(&self.proxy);
                            task_net.leave(is_used, true).await;
                        }
                    }
                    Err(error) => {
                        let next_step = format!("'rialtod --stop-tasks --data {}'", self.data_dir.path().display());
                        tracing::error!(%error, "cannot stop this machine's tasks; stop them with {next_step}");
                    }
                }
                self.data_dir.retire(&reason);
                Err(PeerError::Retired(format!("{reason}. {}", bootstrap::how_to_rejoin(self.data_dir.path()))))
            }
            Some(Ended::StoreFailed(error)) => Err(error.into()),
            None => Err(PeerError::Panicked),
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use data_dir as folder;
