//! The HTTP API under `/v1/`, and `/metrics`: what every peer serves to people and, over the mesh, to other peers.
//!
//! A peer fills one [`State`], makes the [`router`] of it, and serves that at its doors: a Unix socket ([`serve_socket`]), TCP
//! where it is wanted ([`serve_tcp`]), and each stream that another peer opens ([`serve_stream`]).
//!
//! Every door names who asks ([`Identity`]), every handler asks what that one [may](Identity::may), every answer is an
//! [`rialto_protocol::api::Answer`], and every refusal an [`rialto_protocol::api::ErrorBody`]. What only another
//! machine can do or read is asked of it by the same request over the mesh ([`Peers`]).
//!
//! When `closing` is cancelled, doors close, followers are told so, and open answers get five seconds.

mod apps;
mod cluster;
mod http;
mod images;
mod locks;
mod secrets;
mod tasks;
mod volumes;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use axum::extract::{FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use rialto_protocol::api::{Answer, ErrorCode};
use rialto_protocol::ids::PeerId;
use rialto_protocol::view::View;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::executor::images::Turns;
use crate::executor::network::Network;
use crate::handle::Handle;

pub use apps::validate::check_spec;
pub use cluster::doctor::Here;
pub use cluster::events::Events;
pub use cluster::machines::{Invitation, Inviter};
pub use cluster::metrics::{Figure, Metered, Shape};
pub use http::auth::Door;
pub use http::error::Problem;
pub use http::forward::{CallError, Duplex, Forward, Open, Peers};
pub use http::listeners::{bind_socket, serve_socket, serve_stream, serve_tcp};
pub use http::principal::{Identity, Verb};
pub use http::token::{TOKEN_FILE, Token};
pub use images::peer_fetch::{fetch_blob, fetch_blob_of, fetch_manifest, fetch_turn};
pub use images::{Blob, Given, ImageError, Images, Imported, Manifest, Streamed};
pub use locks::proxy::Voters;
pub use rialto_protocol::rfc3339::rfc3339;
pub use secrets::SecretKeeper;
pub use tasks::logs::store::{Chunk, LogStream, Logs, Part};
pub use tasks::sessions::Containers;

use http::auth::Guard;
use tasks::watch::Watches;

/// The most answers that stay open to follow something, at one peer.
const FOLLOWERS_MAX: usize = 256;

/// Everything that the API needs of its peer.
pub struct State {
    pub handle: Handle,
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    pub logs: Arc<dyn Logs>,
    pub containers: Arc<dyn Containers>,
    pub images: Arc<dyn Images>,
    /// Whose turn it is to ask registries for the blobs of which this machine keeps account.
    pub turns: Arc<Turns>,
    pub events: Arc<dyn Events>,
    pub secrets: Arc<dyn SecretKeeper>,
    pub inviter: Arc<dyn Inviter>,
    pub peers: Arc<dyn Peers>,
    /// Where this peer keeps and serves things: what `doctor` looks at.
    pub here: Here,
    /// What does not work, sentence by sentence.
    pub warnings: Arc<Mutex<Vec<String>>>,
    /// Of tasks with addresses of their own: what does not work of it, and the ways to other machines.
    pub network: Option<Network>,
    /// Bad input by kind, counted.
    pub refused: Arc<Mutex<BTreeMap<String, u64>>>,
    /// What the mesh and the process count.
    pub metered: Arc<dyn Metered>,
    /// This peer's part in the lock group, unless it has failed.
    pub locks: Option<rialto_locks_service::Group>,
    /// Who keeps the locks that this peer is asked for.
    pub voters: Arc<dyn Voters>,
    /// What opens the TCP door; without one it stays shut.
    pub token: Option<Token>,
    /// Cancelled when the peer goes down.
    pub closing: CancellationToken,
}

/// The state with what the API itself keeps.
struct Api {
    state: State,
    watches: Watches,
    followers: Arc<Semaphore>,
}

impl std::ops::Deref for Api {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl Api {
    /// An answer from the brain as it stands.
    async fn answer<T: Send + 'static>(
        &self,
        look: impl FnOnce(View<'_>) -> Result<T, Problem> + Send + 'static,
    ) -> Result<Json<Answer<T>>, Problem> {
        let answer = self.handle.read(move |brain, now| {
            let view = brain.view(now);
            look(view).map(|data| Answer { as_of: now.wall, members_seen: view.members_seen(), data })
        });
        answer.await.unwrap_or_else(|| Err(Problem::going_down())).map(Json)
    }

    /// A place among those who follow.
    fn follower(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let full = |_| Problem::new(ErrorCode::Busy, format!("{FOLLOWERS_MAX} requests wait or follow here already"));
        self.followers.clone().try_acquire_owned().map_err(full)
    }

    /// An answer whose content is known already.
    async fn answer_with<T: Send + Serialize + 'static>(&self, data: T) -> Result<Json<Answer<T>>, Problem> {
        self.answer(move |_| Ok(data)).await
    }
}

/// The handlers' state.
#[derive(Clone)]
struct Shared(Arc<Api>);

impl std::ops::Deref for Shared {
    type Target = Arc<Api>;

    fn deref(&self) -> &Arc<Api> {
        &self.0
    }
}

impl FromRequestParts<Shared> for Shared {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, shared: &Shared) -> Result<Self, Infallible> {
        Ok(shared.clone())
    }
}

/// The API of one peer. To be called within a tokio runtime.
pub fn router(state: State) -> Router {
    let guard = Arc::new(Guard { machine: state.machine.clone(), token: state.token.clone() });
    let watches = Watches::new(state.handle.clone());
    let api = Shared(Arc::new(Api { state, watches, followers: Arc::new(Semaphore::new(FOLLOWERS_MAX)) }));
    let locks = Router::new()
        .route("/v1/locks/sessions", post(locks::sessions::grant))
        .route("/v1/locks/sessions/{session}", delete(locks::sessions::end))
        .route("/v1/locks/sessions/{session}/renew", post(locks::sessions::renew))
        .route("/v1/locks/queues", get(locks::queues::list))
        .route("/v1/locks/queues/{name}", get(locks::queues::one).post(locks::queues::wait).delete(locks::queues::end))
        .layer(axum::middleware::from_fn_with_state(api.clone(), locks::proxy::carry));
    Router::new()
        .merge(locks)
        .route("/metrics", get(cluster::metrics::metrics))
        .route("/v1/healthz", get(cluster::machines::healthz))
        .route("/v1/version", get(cluster::machines::version))
        .route("/v1/status", get(cluster::machines::status))
        .route("/v1/machines", get(cluster::machines::list))
        .route("/v1/machines/unfreeze", post(cluster::machines::unfreeze))
        .route("/v1/machines/{machine}", delete(cluster::machines::remove))
        .route("/v1/machines/{machine}/drain", post(cluster::machines::drain))
        .route("/v1/machines/{machine}/undrain", post(cluster::machines::undrain))
        .route("/v1/invitations", post(cluster::machines::invite))
        .route("/v1/tasks", get(tasks::list))
        .route("/v1/tasks/{task}", get(tasks::one))
        .route("/v1/apps", get(apps::list))
        .route("/v1/apps/{app}", get(apps::one).put(apps::deploy).delete(apps::remove))
        .route("/v1/apps/{app}/images", post(apps::resolve::resolve))
        .route("/v1/apps/{app}/scale", post(apps::scale))
        .route("/v1/apps/{app}/restart", post(apps::restart))
        .route("/v1/apps/{app}/wait", get(apps::wait))
        .route("/v1/apps/{app}/history", get(apps::history))
        .route("/v1/apps/{app}/rollback", post(apps::rollback))
        .route("/v1/apps/{app}/rollout", get(apps::rollouts::list).post(apps::rollouts::order))
        .route("/v1/apps/{app}/events", get(apps::events::list))
        .route("/v1/apps/{app}/run", post(apps::rollouts::run))
        .route("/v1/runs", post(apps::runs::run))
        .route("/v1/logs/{name}", get(tasks::logs::read))
        .route("/v1/tasks/{task}/restart", post(tasks::restart::restart))
        .route("/v1/tasks/{task}/exec", get(tasks::sessions::exec))
        .route("/v1/tasks/{task}/copy", get(tasks::sessions::copy))
        .route("/v1/tasks/{task}/attach", get(tasks::sessions::attach))
        .route("/v1/stats", get(tasks::stats::read))
        .route("/v1/images", get(images::list).post(images::import))
        .route("/v1/images/{name}", get(images::inspect::inspect).delete(images::pulls::remove))
        .route("/v1/images/{name}/pull", post(images::pulls::pull))
        .route("/v1/pulls", get(images::pull_progress::list))
        .route("/v1/images/{name}/manifest", get(images::manifest))
        .route("/v1/blobs/gc", post(images::pulls::collect))
        .route("/v1/blobs/{digest}", get(images::blob))
        .route("/v1/blobs/{digest}/turn", post(images::turn))
        .route("/v1/volumes", get(volumes::list).post(volumes::make))
        .route("/v1/volumes/{name}", get(volumes::one).delete(volumes::remove))
        .route("/v1/volumes/{name}/release", post(volumes::release))
        .route("/v1/volumes/{name}/copy", get(volumes::copy))
        .route("/v1/logins", get(images::logins::list))
        .route("/v1/logins/{registry}", put(images::logins::set).delete(images::logins::remove))
        .route("/v1/secrets", get(secrets::list))
        .route("/v1/secrets/{name}", put(secrets::set).delete(secrets::remove))
        .route("/v1/events", get(cluster::events::list))
        .route("/v1/explain/{name}", get(apps::explain::explain))
        .route("/v1/rebalance", get(cluster::rebalance::plan).post(cluster::rebalance::begin))
        .route("/v1/locks", get(locks::status))
        .route("/v1/locks/force-new-group", post(locks::force))
        .route("/v1/ledger", get(apps::explain::ledger))
        .route("/v1/doctor", get(cluster::doctor::examine))
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_path)
        .layer(axum::middleware::from_fn_with_state(api.clone(), http::stamp::stamp))
        .with_state(api)
        .layer(axum::middleware::from_fn_with_state(guard, http::auth::pass))
}

async fn unknown_path(request: Request) -> Problem {
    Problem::not_found(request.uri().path()).at("path")
}

async fn wrong_method(request: Request) -> Problem {
    let message = format!("{} takes no {}", request.uri().path(), request.method());
    Problem::invalid(message).at("method").with_status(StatusCode::METHOD_NOT_ALLOWED)
}
