//! The handlers' access to the brain, confined to the caller's namespace.
//!
//! # Invariants
//!
//! - Handlers reach the brain through this module, which confines them to the caller's namespace. Stored names are
//!   qualified, and never shown to users. Those of `default` are plain.

use std::sync::Arc;

use axum::Json;
use rialto_node_base::pool::Permit;
use rialto_protocol::api::Envelope;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::view::View;

use super::http::caller::Caller;
use super::http::error::Problem;
use super::http::minority;
use super::pools::exhausted;
use super::tasks::watch::{Signal, Watcher};
use super::{Api, Shared};

impl Api {
    /// Reads the brain's current view outside any caller's namespace and share of reads.
    pub(super) async fn read_unconfined<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.handle.view(read).await.ok_or_else(Problem::going_down)
    }
}

impl Shared {
    /// The API as the daemon itself uses it in a namespace. `user` appears in events.
    pub(super) fn of_daemon(api: Arc<Api>, namespace: &str, user: &str) -> Self {
        Self::new(api, Arc::new(Caller::of_daemon(user, namespace)))
    }

    /// The namespace in which the request acts.
    pub(super) fn namespace(&self) -> &str {
        &self.caller.scope.namespace
    }

    /// The user that history and events record.
    pub(super) fn user(&self) -> String {
        self.caller.scope.user.clone()
    }

    /// Reads the brain's current view of the caller's namespace.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let caller = self.caller.clone();
        let permit = self.pools.reads.take(self.namespace()).await;
        let result = self.handle.view(move |view| {
            let _permit = permit;
            read(view.in_namespace(&caller.scope.namespace))
        });
        result.await.ok_or_else(Problem::going_down)
    }

    /// Like [`Self::read`], for a read that follows every [`Signal`]. Its cost delays the next one.
    pub(super) async fn reread<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let caller = self.caller.clone();
        let permit = self.pools.reads.take(self.namespace()).await;
        let result = self.handle.watch_view(move |view| {
            let _permit = permit;
            read(view.in_namespace(&caller.scope.namespace))
        });
        result.await.ok_or_else(Problem::going_down)
    }

    /// Builds a response from the brain's current view of the caller's namespace.
    pub(super) async fn answer<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>) -> Result<T, Problem> + Send + 'static,
    ) -> Result<Json<Envelope<T>>, Problem> {
        let caller = self.caller.clone();
        let permit = self.pools.reads.take(self.namespace()).await;
        let answer = self.handle.read(move |brain, now| {
            let _permit = permit;
            let view = brain.view(now).in_namespace(&caller.scope.namespace);
            read(view).map(|data| {
                (Envelope { as_of: now.wall, members_seen: view.members_seen(), data }, view.members_known())
            })
        });
        let (envelope, members_known) = answer.await.ok_or_else(Problem::going_down)??;
        minority::note(envelope.members_seen, members_known);
        Ok(Json(envelope))
    }

    /// Sends a request to the brain in the caller's name and waits for the reply.
    pub(super) async fn request(&self, request: Request) -> Result<Reply, Problem> {
        let scoped = Request::Scoped { scope: self.caller.scope.clone(), request: Box::new(request) };
        Ok(self.handle.request(scoped).await?)
    }

    /// Subscribes to an app of the caller's namespace.
    pub(super) async fn watch(&self, app: &str) -> Result<Watcher, Problem> {
        // Another peer asks only about this machine's tasks. A lookup would make every such machine follow the whole app.
        self.watches.watch(self.namespace(), app, !self.is_for_peer).await.ok_or_else(Problem::going_down)
    }

    /// Like [`Self::watch`], without snapshots.
    pub(super) fn signal(&self, app: &str) -> Signal {
        self.watches.signal(self.namespace(), app, !self.is_for_peer)
    }

    /// Reserves a slot for a streaming or waiting request.
    pub(super) fn follower(&self) -> Result<Permit, Problem> {
        let namespace = self.namespace();
        self.pools.followers.try_take(namespace).ok_or_else(|| exhausted(namespace, "streaming or waiting requests"))
    }
}
