//! Starts the components of a peer in their order: the brain, the networks, the lock group, and last whatever takes requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_api as api;
use rialto_node_api::{Forward, LocalInfo};
use rialto_node_backups::snapshots::Snapshots;
use rialto_node_base::background;
use rialto_node_base::identity::{ClusterMembership, Identity};
use rialto_node_base::verify::verify;
use rialto_node_block::Copies;
use rialto_node_driver as driver;
use rialto_node_driver::counters::Counters;
use rialto_node_driver::events::EventLog;
use rialto_node_driver::ports::DriverPorts;
use rialto_node_driver::store::Store;
use rialto_node_executor::Sessions;
use rialto_node_executor::deadlines::Deadlines;
use rialto_node_executor::logs::LogStore;
use rialto_node_images::{Images, PullElection};
use rialto_node_mesh::Mesh;
use rialto_node_network::{Network, PacketSettings, Sources};
use rialto_node_proxy::client::Proxy;
use rialto_node_runner::Name;
use rialto_node_samples::Samples;
use rialto_protocol::Restored;
use rialto_protocol::base::ids::ClusterId;
use rialto_protocol::event::Request;
use rialto_protocol::model::Executor as Described;
use rialto_protocol::model::listeners::Listeners as MachineListeners;
use rialto_protocol::model::place::PlaceSettings;
use tokio_util::sync::CancellationToken;

use super::adapters::containers::ContainersForApi;
use super::adapters::images::{FetchByMesh, ImagesForApi};
use super::adapters::inviter::Inviter;
use super::adapters::logs::LogsForApi;
use super::adapters::metrics::NodeMetrics;
use super::adapters::network::{Dispatch, Net, Opener};
use super::context::Context;
use super::lifecycle::data_dir::DataDir;
use super::lifecycle::executor::{ExecutorDeps, ExecutorSetup};
use super::lifecycle::listeners::Listeners;
use super::lifecycle::{bootstrap, discovery, executor, integrity, task_range};
use super::services::addresses::Addresses;
use super::services::copies::CopyService;
use super::services::host_monitor::{Describe, Monitor};
use super::services::image_retention::ImageRetention;
use super::services::leases::LeaseManager;
use super::services::locks::{Locks, VoterFinder};
use super::services::secrets::{KeyKeeper, SecretManager};
use super::services::tunnel::TunnelService;
use super::services::volume_moves::Transfers;
use super::services::{host_monitor, image_stores, task_network};
use super::{Peer, PeerError, Sockets, TaskNetwork, adapters, services, warnings};
use crate::config::Config;

impl Peer {
    /// Starts every component, and logs that the peer is ready.
    pub(super) async fn start(
        config: Config,
        data_dir: DataDir,
        identity: Identity,
        membership: ClusterMembership,
        (store, restored): (Store, Restored),
        Sockets {
            mesh,
            mesh_events,
            mut listeners,
            volume_listen,
            proxy,
            acme_dns,
            place,
            log_retention,
            packets,
            warnings,
        }: Sockets,
    ) -> Result<Self, PeerError> {
        let me = identity.peer();
        let brain = bootstrap::brain_config(&config, &identity, &membership)?;
        let driver = driver::Channels::new();
        let cx = Context {
            me,
            machine: config.name.clone(),
            data: data_dir.path().into(),
            handle: driver.handle.clone(),
            inputs: driver.inputs.clone(),
            events: driver.events.clone(),
            warnings,
            closing: CancellationToken::new(),
        };
        let handle = &cx.handle;

        // The brain and its ports.
        let events = EventLog::default();
        let counters = Counters::default();
        let turns = Arc::new(PullElection::default());
        let fetch = Arc::new(FetchByMesh::new(me, Opener(mesh.clone(), handle.clone()), handle.clone(), turns.clone()));
        let secrets = Arc::new(SecretManager::new(identity.clone(), handle.clone()));

        let deadlines = Deadlines::default();
        let etcd = listeners.etcd();
        let deps = ExecutorDeps { deadlines: deadlines.clone(), etcd };
        let setup = executor::start(&cx, &config, fetch.clone(), secrets.clone(), deps);
        let (leases, leases_wanted) = LeaseManager::new();
        let ExecutorSetup { tasks, described, images, logs, network, network_error, sessions, is_idle, reports } =
            setup;
        services::log_retention::start(&cx, logs.as_ref(), log_retention);
        images.iter().for_each(|images| images.coordinate_with(fetch.clone()));

        let token_key = identity.clone();
        let peers = Arc::new(Forward::new(Opener(mesh.clone(), handle.clone())));
        let copy_service = CopyService::start(data_dir.path(), me, volume_listen, sessions.as_ref());
        let copies = copy_service.copies.clone();
        let transfers = Transfers::new(me, data_dir.path().into(), peers.clone(), handle.clone(), &cx.events);
        let ports = DriverPorts {
            me,
            sign: Arc::new(move |bytes| identity.sign(bytes)),
            verify: Box::new(verify),
            network: Box::new(Net::new(mesh.clone(), transfers, copies.clone())),
            tasks,
            leases: Arc::new(leases.clone()),
            events: events.clone(),
            counters: counters.clone(),
        };
        let from_mesh = driver.mesh.clone();
        let stop = CancellationToken::new();
        let ended = driver.start_with(brain, restored, store, ports, stop.clone());

        // The mesh knows the port that it got. It lists each address of the machine in place of a wildcard.
        let port = mesh.listening().first().unwrap_or(&config.listen).port();
        let listen = SocketAddr::new(config.listen.ip(), port);
        let describe =
            Arc::new(Describe::new(&config, listen.port(), described.clone(), network.as_ref().map(Network::range)));
        let sources = network.as_ref().map(Network::sources).unwrap_or_default();
        let components = Components {
            cx: &cx,
            config: &config,
            mesh: &mesh,
            cluster: membership.cluster,
            listen,
            volume_listen,
            etcd,
            describe,
            secrets,
            peers,
            fetch,
            turns,
            events,
            counters,
            described,
            images,
            logs,
            network,
            sources,
            sessions,
            copies: copies.clone(),
        };
        let Components { secrets, peers, sessions, logs, .. } = &components;

        // The brain must get the machine's description before any other input.
        components.introduce_machine(place).await;
        let mut trial = sessions.clone().map(|sessions| services::trials::start(&cx, sessions));
        if trial.is_none() {
            let _ = services::trials::clear_lacks(&cx).await;
        }

        // The proxy and the task network. Its trial runs beside the following steps.
        let network_tried = services::network_fitness::start(&cx, components.network.clone(), network_error);
        let mut bound = listeners.ports();
        bound.proxy.ports = proxy.ports;
        let (proxy, proxy_events) = services::routes::start(&cx, proxy.settings, secrets.clone());
        let questioner = (proxy.clone(), proxy_events.questions);
        services::certificates::start(&cx, (secrets.clone(), peers.clone()), questioner, acme_dns);
        components.publish_listeners(bound, proxy.clone());
        listeners.identify_dns_clients(components.sources.clone());
        let task_net = components.start_task_network(packets, listeners.ports(), is_idle).await;

        // The brain must know the volumes before it learns of the tasks.
        if let Some(sessions) = sessions.clone() {
            let _ = services::volume_scan::start(&cx, sessions).await;
        }
        let _ = copy_service.report_to(&cx).await;
        // The peer bids once it knows its tasks, and must know by then what its network lacks.
        let _ = network_tried.await;
        executor::forward_reports(&cx, reports, logs.clone(), sessions.clone(), trial.clone());

        let locks = components.start_lock_replica(&data_dir, &copy_service);
        leases.start(&cx, leases_wanted, locks.clone(), deadlines);
        let samples = Arc::new(Samples::in_data_directory(&cx.data));
        let snapshots =
            sessions.as_ref().map(|sessions| start_container_workers(&cx, sessions, copies.clone(), samples.clone()));

        // The API.
        listeners.start_tls(&cx, secrets.clone()).await;
        let workload_sockets = sessions.as_ref().and_then(|sessions| sessions.workload_sockets());
        let retention = ImageRetention::new(handle.clone());
        let router = api::router_with(
            api::Setup::from(components.api_state(&listeners, &locks, retention.clone()))
                .signing_tokens(token_key)
                .with_proxy(proxy.clone())
                .with_snapshots(snapshots)
                .with_samples(samples)
                .with_trials(trial.as_ref().map(|trial| trial.has_result.clone()))
                .controlling_pools()
                .running_operations(listeners.certificates())
                .backing_up_cluster(),
        );

        // Everything that takes requests.
        services::traffic::start(&cx, proxy.clone(), proxy_events.needs);
        adapters::sites::follow_gateways(&cx, mesh.clone(), copies.clone());
        let dispatch = Dispatch { mesh_events, brain: from_mesh, router: router.clone(), locks: locks.clone() };
        adapters::network::start(&cx, &mesh, dispatch);
        components.open_etcd_api(locks, &mut listeners);
        if let Some(trial) = &mut trial {
            trial.reported_or_late().await;
        }
        let serving = listeners.open(&cx, &router);
        if let Some(sockets) = workload_sockets {
            serving.spawn(api::serve_workloads(router.clone(), sockets, cx.closing.clone()));
        }

        components.start_upkeep(retention);

        let peer = Self { task_net, cx, config, data_dir, mesh, leases, copies, proxy, serving, stop, ended };
        peer.announce_ready(&membership).await;
        Ok(peer)
    }
}

/// The components that exist once the brain runs. The later steps of the start connect them.
struct Components<'a> {
    cx: &'a Context,
    config: &'a Config,
    mesh: &'a Mesh,
    cluster: ClusterId,
    /// The address at which the mesh listens.
    listen: SocketAddr,
    volume_listen: SocketAddr,
    /// The address of the etcd API, if it is served.
    etcd: Option<SocketAddr>,
    describe: Arc<Describe>,
    secrets: Arc<SecretManager>,
    peers: Arc<Forward<Opener>>,
    fetch: Arc<FetchByMesh>,
    turns: Arc<PullElection>,
    events: EventLog,
    counters: Counters,
    described: Described,
    images: Option<Images>,
    logs: Option<LogStore>,
    network: Option<Network>,
    sources: Sources,
    sessions: Option<Sessions>,
    copies: Option<Copies>,
}

impl Components<'_> {
    /// Describes this machine to the brain, and starts to look for lost members.
    ///
    /// It does not wait for durability, because a restarted peer writes nothing until it has synchronized with another
    /// peer. A step fails only if the brain has stopped, which `run_until_stopped` reports.
    async fn introduce_machine(&self, place: PlaceSettings) {
        let Self { cx, config, mesh, .. } = *self;

        cx.handle.tell(Request::Identify(self.describe.host())).await;
        if let Some(network) = self.network.clone() {
            services::overflow::start(cx, network, config.overflow_range).await;
        }
        let _ = services::place::start(cx, config, place, mesh, self.network.as_ref()).await;
        self.describe.refresh_builder().await;
        cx.handle.tell(Request::Describe(self.describe.now())).await;
        host_monitor::report_free_space(cx);

        discovery::start(cx, config, mesh);
        bootstrap::log_changed_hardware(cx.me, &config.name, &cx.handle).await;
        cx.lasting().supervise(Name::Removal, (), |cx, ()| Box::pin(bootstrap::warn_on_removal(cx)));
    }

    /// Starts the worker that publishes the machine's addresses and listeners.
    fn publish_listeners(&self, listeners: MachineListeners, proxy: Proxy) {
        let addresses = Addresses {
            listeners,
            copies: self.copies.clone(),
            volume_listen: self.volume_listen,
            proxy,
            sources: self.sources.clone(),
        };
        services::addresses::start(self.cx, addresses);
    }

    /// Starts the tunnel and the network's reconciler, if tasks have their own addresses.
    async fn start_task_network(
        &self,
        packets: PacketSettings,
        listeners: MachineListeners,
        is_idle: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> Option<TaskNetwork> {
        let network = self.network.clone()?;
        let sessions = self.sessions.clone()?;
        network.set_packet_settings(packets);

        let tunnel = TunnelService { network: network.clone(), mesh: self.mesh.clone() };
        let listen = SocketAddr::new(self.config.listen.ip(), self.listen.port());
        tunnel.start(self.cx, listen, self.volume_listen.port()).await;

        let kept = task_network::keep(self.cx, network.clone(), sessions, listeners, self.etcd.map(|etcd| etcd.port()));
        Some(TaskNetwork { network, kept, is_idle })
    }

    /// Starts this peer's replica of the lock group. If that fails, the peer keeps running without one.
    fn start_lock_replica(&self, data_dir: &DataDir, copy_service: &CopyService) -> Option<Locks> {
        let cx = self.cx;
        let warn =
            |error| warnings::warn(&cx.warnings, format!("cannot start this peer's lock group replica: {error}"));
        let locks = Locks::start(cx, self.cluster, self.mesh.clone()).map_err(warn).ok();
        integrity::record_start(data_dir);

        if let Some(locks) = &locks {
            locks.monitor(cx, self.etcd);
            copy_service.use_locks(cx, locks);
        }
        locks
    }

    fn api_state(&self, listeners: &Listeners, locks: &Option<Locks>, retention: ImageRetention) -> api::State {
        let Self { cx, config, mesh, cluster, listen, .. } = *self;
        let logs =
            LogsForApi { store: self.logs.clone(), described: self.described.clone(), handle: cx.handle.clone() };

        api::State {
            handle: cx.handle.clone(),
            me: cx.me,
            machine: config.name.clone(),
            logs: Arc::new(logs),
            containers: Arc::new(ContainersForApi(self.sessions.clone())),
            images: Arc::new(ImagesForApi::new(self.images.clone(), self.fetch.clone(), retention)),
            turns: self.turns.clone(),
            events: Arc::new(self.events.clone()),
            secrets: self.secrets.clone(),
            inviter: Arc::new(Inviter {
                cluster,
                me: cx.me,
                describe: self.describe.clone(),
                task_range: task_range::for_tokens(config, &cx.data),
            }),
            peers: self.peers.clone(),
            here: LocalInfo { data: cx.data.clone(), listen, dns_wanted: config.dns, dns: listeners.dns() },
            warnings: cx.warnings.clone(),
            network: self.network.clone(),
            refused: self.counters.shared(),
            metered: Arc::new(NodeMetrics(mesh.clone())),
            locks: locks.as_ref().map(|locks| locks.group.clone()),
            voters: Arc::new(VoterFinder(locks.clone())),
            token: listeners.token(),
            closing: cx.closing.clone(),
        }
    }

    /// Serves the etcd API, if the peer has both a replica and a listener for it.
    fn open_etcd_api(&self, locks: Option<Locks>, listeners: &mut Listeners) {
        let Some((locks, listener)) = locks.zip(listeners.take_etcd()) else { return };

        // Tasks cannot reach a host-only address, so serve them at the gateway too.
        if let Some(network) = &self.network
            && let Some(etcd) = self.etcd
            && !etcd.ip().is_unspecified()
        {
            background::spawn(locks.clone().serve_tasks(network.gateway(), etcd.port(), self.sources.clone()));
        }
        background::spawn(locks.serve(listener, self.sources.clone()));
    }

    /// Starts the workers that look after the images and the key of the secrets, and that measure the host.
    fn start_upkeep(self, retention: ImageRetention) {
        let Self { cx, config, mesh, describe, secrets, fetch, counters, images, .. } = self;

        if let Some(images) = images.clone() {
            let keep = config.keep_images_ms.map(Duration::from_millis);
            image_stores::start(cx, image_stores::Store { images, fetch, retention, keep });
        }
        cx.start(Name::SecretKeys, move |_| KeyKeeper(secrets.clone()));
        host_monitor::start(cx, Monitor { describe, images, mesh: mesh.clone(), counters });
    }
}

/// Starts the workers that look after the containers and their data. Returns the snapshots of their volumes.
fn start_container_workers(
    cx: &Context,
    sessions: &Sessions,
    copies: Option<Copies>,
    samples: Arc<Samples>,
) -> Snapshots {
    adapters::containers::sweep_volumes(sessions, cx.handle.clone());
    services::disk_monitor::start(cx);
    services::cache_eviction::start(cx);
    services::sibling_hosts::start(cx, sessions.clone());
    services::usage_monitor::start(cx, sessions.clone(), samples);
    if let Some(copies) = &copies {
        services::superseded_copies::start(cx, copies.clone());
    }
    let snapshots = Snapshots::new(sessions.volume_stores().0, copies);
    services::snapshots::start(cx, snapshots.clone());
    snapshots
}
