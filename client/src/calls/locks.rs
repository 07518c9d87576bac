//! The calls for locks, elections and the lock group.

use hyper::Method;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{
    Envelope, LockEntry, LockEntryBody, LockLine, LockQueue, LockQueues, LockSession, LockSessionBody, Locks,
};

use super::escaped;
use crate::transport::Call;
use crate::{Client, Error, Lines};

impl Client {
    /// Returns the state of the lock group (`GET /v1/locks`).
    pub async fn locks(&self) -> Result<Envelope<Locks>, Error> {
        self.call_json(Call::get("/v1/locks")).await
    }

    /// Like [`Client::locks`]. If no voter has answered, it names them, and the rest is what the peer last knew.
    pub async fn locks_gathered(&self) -> Result<Envelope<Gathered<Locks>>, Error> {
        self.call_json(Call::get("/v1/locks")).await
    }

    /// Recreates the lock group from this peer's state, which may lose leases (`POST /v1/locks/force-new-group`).
    pub async fn force_new_lock_group(&self) -> Result<(), Error> {
        let path = "/v1/locks/force-new-group?lose_leases=true";
        let _: serde_json::Value = self.call_json(Call::bare(Method::POST, path)).await?;
        Ok(())
    }

    /// Creates a lease for acquiring locks (`POST /v1/locks/sessions`).
    pub async fn lock_session(&self, ttl_seconds: u32) -> Result<Envelope<LockSession>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/locks/sessions", &LockSessionBody { ttl_seconds })).await
    }

    /// Resets a lease to its full TTL (`POST /v1/locks/sessions/{session}/renew`).
    pub async fn renew_lock_session(&self, session: &str) -> Result<Envelope<LockSession>, Error> {
        let path = format!("/v1/locks/sessions/{}/renew", escaped(session));
        self.call_json(Call::bare(Method::POST, path)).await
    }

    /// Revokes a lease and releases everything attached to it (`DELETE /v1/locks/sessions/{session}`).
    pub async fn end_lock_session(&self, session: &str) -> Result<(), Error> {
        let path = format!("/v1/locks/sessions/{}", escaped(session));
        let _: serde_json::Value = self.call_json(Call::bare(Method::DELETE, path)).await?;
        Ok(())
    }

    /// Queues for a lock or a leadership (`POST /v1/locks/queues/{name}`).
    ///
    /// Dropping the stream before its last line leaves the queue.
    pub async fn wait_for_lock(&self, name: &str, body: &LockEntryBody) -> Result<Lines<LockLine>, Error> {
        self.follow(Call::with(Method::POST, format!("/v1/locks/queues/{}", escaped(name)), body)).await
    }

    /// Lists the locks and elections that have a holder or a queue (`GET /v1/locks/queues`).
    pub async fn lock_queues(&self) -> Result<Envelope<LockQueues>, Error> {
        self.call_json(Call::get("/v1/locks/queues")).await
    }

    /// Returns the holder and the queue of a lock (`GET /v1/locks/queues/{name}`).
    pub async fn lock_queue(&self, name: &str) -> Result<Envelope<LockQueue>, Error> {
        self.call_json(Call::get(format!("/v1/locks/queues/{}", escaped(name)))).await
    }

    /// Streams a lock's current state and every change to it (`GET /v1/locks/queues/{name}?follow=true`).
    pub async fn follow_lock_queue(&self, name: &str) -> Result<Lines<LockQueue>, Error> {
        self.follow(Call::get(format!("/v1/locks/queues/{}?follow=true", escaped(name)))).await
    }

    /// Revokes the lease of the holder that has this fencing token (`DELETE /v1/locks/queues/{name}`).
    pub async fn break_lock(&self, name: &str, token: i64) -> Result<Envelope<LockEntry>, Error> {
        let path = format!("/v1/locks/queues/{}?token={token}", escaped(name));
        self.call_json(Call::bare(Method::DELETE, path)).await
    }
}
