//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The HTTP API under `/v1/` and `/metrics`. Every peer serves it to users and, over the mesh, to other peers.
//!
//! A peer fills in a [`State`], builds the [`router`] and serves it on a Unix socket ([`serve_socket`]), optionally on
//! TCP ([`serve_tcp`]), and on each stream that another peer opens ([`serve_stream`]).
//!
//! The transport and the token determine the caller, and one middleware checks it against the request's row in the
//! route table. A successful response is a [`rialto_protocol::api::Envelope`], and an error is a
//! [`rialto_protocol::api::ErrorBody`]. A request that only another machine can serve is forwarded to it through
//! [`Peers`], together with its caller.
//!
//! Building the router also starts the background work of [`rialto_node_workers`].
//!
//! When `closing` is cancelled, the listeners close, streaming clients are notified, and open requests get five seconds
//! to finish.
//!
//! | Module | Contents |
//! |---|---|
//! | `routes` | The route table, with the access that each route needs |
//! | `openapi` | The description of the routes, derived from their handlers |
//! | `http` | Listeners, authentication, authorization, extractors, errors and forwarding |
//! | `namespaces` | Namespaces, their quotas and their policies |
//! | `tokens` | Users' tokens |
//! | `audit` | The audit log: its middleware, its listing, and the receipt of copies |
//! | `sign_on` | Identity providers, their rules, and signing in |
//! | `shared` | The handlers' access to the brain, confined to the caller's namespace |
//! | `pools` | The capacity that namespaces share |
//! | `apps` | Deploys, rollouts, one-off runs, app events and explanations |
//! | `app_backups` | Backups, restores and drills of whole apps |
//! | `confined_runs` | Lookups of the single runs that only other peers hold |
//! | `compose` | Plans and deploys of uploaded Compose files |
//! | `sources` | Apps that follow a Git repository |
//! | `builds` | Builds of images in the cluster |
//! | `routing` | The routes of apps, their settings and their certificates |
//! | `frameworks` | Frameworks, their groups, named tasks and events |
//! | `tasks` | Task listings, logs, sessions and resource usage |
//! | `outputs` | The output directories of jobs |
//! | `forwarding` | The receivers of logs |
//! | `images` | Image import, pull and transfer; registry credentials |
//! | `files` | Copies of shipped content, and the placement of volumes before a deploy |
//! | `locks` | The lock group, its sessions, its queues and its values |
//! | `cluster` | Machines, invitations, status, backups, rebalancing, local events and doctor |
//! | `machine_pools` | Machine pools |
//! | `upgrade` | Upgrades and their packages |
//! | `notify` | The targets of notifications |
//! | `backup` | The format and encryption of backup files |
//! | `certificates` | The cluster's TLS roots and the listener's certificates |
//! | `metrics` | Metrics and service discovery for Prometheus |
//! | `usage` | Each namespace's allocation and measured use, and the last day of services |
//! | `history` | The runs and the reserved hours of the last 30 days |
//! | `dashboard` | The dashboard's files, its overview and its forecasts |
//! | `foresee` | The request and the result of a forecast, and the child process that computes it |
//! | `host` | What the API does for the workers |
//! | `findings` | The list of what is wrong or unsafe |
//! | `forecast` | The standing forecast |
//! | `dependents` | The users of an object that is about to be removed |
//! | `volume_restores` | Restores of volumes, also of those whose machine is down |
//! | `volume_backups` | Backups of volumes to restic repositories |
//! | `volume_snapshots` | Snapshots of volumes |
//! | `docker` | The read-only part of the Docker Engine API |
//! | `volumes`, `volume_moves`, `volume_removal`, `secrets` | Volumes, their moves and removal, and secrets |

mod app_backups;
mod apps;
mod audit;
pub mod backup;
mod backup_secrets;
mod builds;
pub mod certificates;
mod cluster;
mod compose;
mod confined_runs;
mod dashboard;
mod dependents;
mod docker;
mod files;
mod findings;
mod forecast;
pub mod foresee;
mod forwarding;
mod frameworks;
mod hard_limits;
mod history;
mod host;
mod http;
mod images;
mod locks;
mod machine_pools;
mod metrics;
mod mirrors;
mod namespaces;
mod notify;
mod openapi;
mod outputs;
mod pools;
mod restore_holds;
mod routes;
mod routing;
mod secrets;
mod shared;
mod sign_on;
mod sources;
mod tasks;
mod tokens;
mod upgrade;
mod usage;
mod volume_backups;
mod volume_moves;
mod volume_removal;
mod volume_restores;
mod volume_snapshots;
mod volumes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use axum::extract::{FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::{Json, Router};
use rialto_node_backups::snapshots::Snapshots;
use rialto_node_base::identity::Identity as PeerKey;
use rialto_node_driver::handle::Handle;
use rialto_node_images::PullElection;
use rialto_node_network::Network;
use rialto_node_proxy::client::Proxy;
use rialto_node_samples::Samples;
use rialto_node_workers::{Context, Enabled, outbound, samples};
use rialto_protocol::api::Envelope;
use rialto_protocol::base::ids::PeerId;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

pub use apps::validate::check_spec;
pub use cluster::doctor::LocalInfo;
pub use http::auth::Transport;
pub use http::caller::Credential;
pub use http::error::Problem;
pub use http::forward::{CallError, Duplex, Forward, Open, Peers};
pub use http::listeners::serve_tls;
pub use http::listeners::{bind_socket, serve_socket, serve_stream, serve_tcp};
pub use http::principal::{Identity, Permission};
pub use http::token::{TOKEN_FILE, Token};
pub use http::workloads::serve_workloads;
pub use images::gate::query_gate;
pub use images::peer_fetch::InNamespace;
pub use images::peer_fetch::{fetch_blob, fetch_blob_of, fetch_manifest, fetch_puller};
pub use images::{Admits, Blob, ByteStream, ImageError, Images, Imported, Manifest, Reclaimed};
pub use locks::key_space::key_space_of;
pub use metrics::catalog as metric_catalog;
pub use metrics::{Metric, MetricKind, MetricSource, metrics_reference};
pub use openapi::openapi;
pub use rialto_node_workers::ports::{Events, Invitation, Inviter, SecretStore, Voters};
pub use rialto_protocol::base::time::rfc3339;
pub use routes::routes;
pub use routing::certificates::{challenge_answers_at, create_authority};
pub use tasks::logs::store::{Chunk, LogRange, LogStream, Logs};
pub use tasks::sessions::Containers;
pub use tokens::with_token_signer;
pub use volume_moves::open_transfer;

use http::auth::Authenticator;
use http::authorize::Authorizer;
use http::caller::{Caller, OnBehalf};
use http::validity::Validity;
use tasks::watch::Watches;

/// The API's dependencies, provided by the peer.
pub struct State {
    pub handle: Handle,
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    pub logs: Arc<dyn Logs>,
    pub containers: Arc<dyn Containers>,
    pub images: Arc<dyn Images>,
    /// Elects the peer that pulls a blob, for the blobs that this machine coordinates.
    pub turns: Arc<PullElection>,
    pub events: Arc<dyn Events>,
    pub secrets: Arc<dyn SecretStore>,
    pub inviter: Arc<dyn Inviter>,
    pub peers: Arc<dyn Peers>,
    /// The paths and addresses that `doctor` checks.
    pub here: LocalInfo,
    /// Warnings for `status` and `doctor`, one sentence each.
    pub warnings: Arc<Mutex<Vec<String>>>,
    /// The task network, if tasks have their own addresses. It supplies warnings and routes for `status`.
    pub network: Option<Network>,
    /// Counts of rejected input, by kind.
    pub refused: Arc<Mutex<BTreeMap<String, u64>>>,
    /// The source of mesh and process metrics.
    pub metered: Arc<dyn MetricSource>,
    /// This peer's lock group replica, or `None` if it failed to start.
    pub locks: Option<rialto_locks_service::Group>,
    /// Finds the voters that lock requests are forwarded to.
    pub voters: Arc<dyn Voters>,
    /// The token that TCP clients must present. Without one, TCP requests cannot authenticate.
    pub token: Option<Token>,
    /// Cancelled when the peer shuts down.
    pub closing: CancellationToken,
}

/// All dependencies of the API. [`State`] is released and cannot gain fields, so new ones go here.
#[non_exhaustive]
pub struct Setup {
    state: State,
    token_key: Option<PeerKey>,
    snapshots: Option<Snapshots>,
    enabled: Enabled,
    certificates: Option<certificates::CurrentCertificates>,
    proxy: Option<Proxy>,
    samples: Arc<Samples>,
    has_tried: Option<tokio::sync::watch::Receiver<bool>>,
}

impl From<State> for Setup {
    fn from(state: State) -> Self {
        Self {
            state,
            token_key: None,
            snapshots: None,
            enabled: Enabled::default(),
            certificates: None,
            proxy: None,
            samples: Arc::default(),
            has_tried: None,
        }
    }
}

impl Setup {
    /// Lets the API create tokens. `key` must be the peer's identity.
    pub fn signing_tokens(self, key: PeerKey) -> Self {
        Self { token_key: Some(key), ..self }
    }

    /// Lets the API take, read and delete the snapshots of this machine's volumes.
    #[doc(hidden)]
    pub fn with_snapshots(self, snapshots: Option<Snapshots>) -> Self {
        Self { snapshots, ..self }
    }

    /// Lets `doctor` tell whether this machine has tried a container. `None` if it runs none.
    #[doc(hidden)]
    pub fn with_trials(self, has_tried: Option<tokio::sync::watch::Receiver<bool>>) -> Self {
        Self { has_tried, ..self }
    }

    /// Lets the API report the traffic of this machine's proxy.
    #[doc(hidden)]
    pub fn with_proxy(self, proxy: Proxy) -> Self {
        Self { proxy: Some(proxy), ..self }
    }

    /// Lets the API report the last day of services, and add their requests and kills to `samples`.
    #[doc(hidden)]
    pub fn with_samples(self, samples: Arc<Samples>) -> Self {
        Self { samples, ..self }
    }

    /// Lets the peer take the cluster's scheduled backups and recover volumes, until [`State::closing`] is cancelled.
    pub fn backing_up_cluster(mut self) -> Self {
        self.enabled.cluster_backups = true;
        self
    }

    /// Lets the peer control the machine pools, until [`State::closing`] is cancelled.
    #[doc(hidden)]
    pub fn controlling_pools(mut self) -> Self {
        self.enabled.machine_pools = true;
        self
    }

    /// Lets the peer do the background work of unattended operation, until [`State::closing`] is cancelled.
    /// `certificates` are those of the TLS listener, if there is one.
    #[doc(hidden)]
    pub fn running_operations(mut self, certificates: Option<certificates::CurrentCertificates>) -> Self {
        self.enabled.operations = true;
        Self { certificates, ..self }
    }
}

/// The peer's [`State`] plus the API's own state.
struct Api {
    state: State,
    /// What the API shares with the workers.
    context: Arc<Context>,
    /// The certificates of the TLS listener, if there is one.
    certificates: Option<certificates::CurrentCertificates>,
    /// `None` if this machine runs no containers.
    snapshots: Option<Snapshots>,
    proxy: Option<Proxy>,
    /// Whether this machine has tried a container. `None` if it runs none.
    has_tried: Option<tokio::sync::watch::Receiver<bool>>,
    watches: Watches,
    result_watches: apps::results::ResultWatches,
    listings: confined_runs::Listings,
    terminals: tasks::terminal::Terminals,
    meter: usage::Meter,
    disk_meter: usage::DiskMeter,
    overview_pace: dashboard::overview::Pace,
    /// Held while a forecast runs.
    forecasting: tokio::sync::Mutex<()>,
    last_measurement: metrics::LastMeasurement,
    requests: Arc<metrics::Requests>,
    validity: Arc<Validity>,
    audit: Arc<audit::Audit>,
    sign_on: sign_on::SignOn,
    pools: pools::Pools,
    docker: docker::Cache,
    resolved_images: frameworks::ResolvedImages,
    /// Held from reading a namespace until writing it, so that concurrent changes at this peer lose nothing.
    namespace_edits: tokio::sync::Mutex<()>,
}

impl std::ops::Deref for Api {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl Api {
    /// Wraps data that is already known in a response.
    async fn answer_with<T: Send + Serialize + 'static>(&self, data: T) -> Result<Json<Envelope<T>>, Problem> {
        let seen = self.handle.read(|brain, now| {
            let view = brain.view(now);
            (now.wall, view.members_seen(), view.members_known())
        });
        let (as_of, members_seen, members_known) = seen.await.ok_or_else(Problem::going_down)?;
        http::minority::note(members_seen, members_known);
        Ok(Json(Envelope { as_of, members_seen, data }))
    }
}

/// The handlers' state, with the caller of the request.
#[derive(Clone)]
struct Shared {
    /// The image store of the caller's namespace. It hides [`State::images`], which is that of the default namespace.
    images: Arc<dyn Images>,
    api: Arc<Api>,
    caller: Arc<Caller>,
    /// Sends requests to other peers on the caller's behalf. It hides [`State::peers`], which acts for this peer.
    peers: Arc<dyn Peers>,
    /// The request's entry in the audit log.
    trail: audit::Trail,
    /// Whether another peer has sent the request.
    is_for_peer: bool,
}

impl Shared {
    fn new(api: Arc<Api>, caller: Arc<Caller>) -> Self {
        let peers = Arc::new(OnBehalf { peers: api.peers.clone(), caller: caller.clone() });
        Self { images: api.images.clone(), api, caller, peers, trail: audit::Trail::default(), is_for_peer: false }
    }

    /// Selects the image store of the caller's namespace.
    fn with_own_images(mut self) -> Result<Self, Problem> {
        if self.namespace() != rialto_protocol::model::app::NAMESPACE {
            let unsupported = || Problem::invalid("this peer's image store does not support namespaces");
            self.images = self.images.in_namespace(self.namespace()).ok_or_else(unsupported)?;
        }
        Ok(self)
    }

    /// Completes with the reason when the caller's token or task ends.
    async fn caller_ended(&self) -> Problem {
        http::lifetime::ended(&self.caller, &self.validity).await
    }
}

impl std::ops::Deref for Shared {
    type Target = Arc<Api>;

    fn deref(&self) -> &Arc<Api> {
        &self.api
    }
}

impl FromRequestParts<Shared> for Shared {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, shared: &Shared) -> Result<Self, Problem> {
        let caller = parts.extensions.get::<Arc<Caller>>().unwrap_or(&shared.caller);
        let trail = audit::Trail::of(&parts.extensions);
        let is_for_peer = matches!(parts.extensions.get(), Some(http::principal::Identity::Peer(_)));
        Shared { trail, is_for_peer, ..Shared::new(shared.api.clone(), caller.clone()) }.with_own_images()
    }
}

/// Builds the router of one peer. Must be called within a tokio runtime.
pub fn router(state: State) -> Router {
    router_with(state.into())
}

/// Like [`router`], with the dependencies that [`State`] lacks.
pub fn router_with(setup: Setup) -> Router {
    let Setup { state, token_key, snapshots, enabled, certificates, proxy, samples, has_tried } = setup;
    let validity = Arc::new(Validity::new(state.handle.clone()));
    let watches = Watches::new(state.handle.clone());
    let audit = audit::Audit::new(state.me, state.machine.clone(), enabled.operations.then_some(&state.here.data));

    let api = Arc::new_cyclic(|api: &Weak<Api>| Api {
        context: Arc::new(Context {
            handle: state.handle.clone(),
            me: state.me,
            machine: state.machine.clone(),
            data: state.here.data.clone(),
            closing: state.closing.clone(),
            events: state.events.clone(),
            secrets: state.secrets.clone(),
            inviter: state.inviter.clone(),
            peers: state.peers.clone(),
            locks: state.locks.clone(),
            voters: state.voters.clone(),
            has_network: state.network.is_some(),
            audit: audit.clone(),
            records: history::Records::new(state.me, enabled.operations.then_some(&state.here.data)),
            forwarding: Default::default(),
            history: Default::default(),
            samples: samples::Recorder::new(samples),
            recent_traffic: Default::default(),
            proxy: proxy.clone(),
            snapshots: snapshots.clone(),
            host: api.clone(),
            system_tasks: Default::default(),
            backups: Default::default(),
            followers: Default::default(),
            drills: Default::default(),
        }),
        state,
        certificates,
        snapshots,
        proxy,
        has_tried,
        watches,
        result_watches: Default::default(),
        listings: Default::default(),
        terminals: Default::default(),
        meter: usage::Meter::default(),
        disk_meter: Default::default(),
        overview_pace: Default::default(),
        forecasting: Default::default(),
        last_measurement: Default::default(),
        requests: Default::default(),
        validity,
        audit,
        sign_on: Default::default(),
        pools: Default::default(),
        docker: docker::Cache::default(),
        resolved_images: Default::default(),
        namespace_edits: Default::default(),
    });
    rialto_node_workers::start(&api.context, enabled);

    let router = routes_with_middleware(api);
    match token_key {
        Some(key) => with_token_signer(router, key),
        None => router,
    }
}

/// Builds all routes, and wraps them in the middleware that every request passes.
fn routes_with_middleware(api: Arc<Api>) -> Router {
    let authenticator = Arc::new(Authenticator { machine: api.machine.clone(), token: api.token.clone() });
    let validity = api.validity.clone();
    let audit = api.audit.clone();
    let requests = api.requests.clone();

    let api = Shared::new(api, Arc::new(Caller::anonymous()));
    let (routes, mut rules) = routes::build(&api);
    let routes = docker::add_routes(dashboard::assets::add_routes(routes), &mut rules);
    let authorizer =
        Arc::new(Authorizer { rules, validity: validity.clone(), connections: api.pools.connections.clone() });

    // A request passes these layers from the last to the first.
    routes
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_path)
        .layer(from_fn_with_state(authorizer, http::authorize::authorize))
        .layer(from_fn_with_state(api.clone(), http::stamp::stamp))
        .with_state(api)
        .layer(from_fn(http::minority::mark))
        .layer(from_fn_with_state((authenticator, validity), http::auth::authenticate))
        .layer(from_fn_with_state(audit, audit::requests::record))
        .layer(from_fn_with_state(requests, metrics::measure))
        .layer(from_fn(http::precedence::favour_changes))
        .layer(from_fn(http::span::trace))
}

async fn unknown_path(request: Request) -> Problem {
    Problem::not_found(request.uri().path()).at("path")
}

async fn wrong_method(request: Request) -> Problem {
    let message = format!("{} does not support the method {}", request.uri().path(), request.method());
    Problem::invalid(message).at("method").with_status(StatusCode::METHOD_NOT_ALLOWED)
}
