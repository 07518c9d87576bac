//! Manages machine pools.

use hyper::Method;
use rialto_protocol::api::{Envelope, PoolRow, Pools};
use rialto_protocol::model::machine_pool::PoolSpec;

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the pools (`GET /v1/pools`).
    pub async fn pools(&self) -> Result<Envelope<Pools>, Error> {
        self.call_json(Call::get("/v1/pools")).await
    }

    /// Returns a pool and its machines (`GET /v1/pools/{name}`).
    pub async fn pool(&self, name: &str) -> Result<Envelope<PoolRow>, Error> {
        self.call_json(Call::get(path(name))).await
    }

    /// Creates a pool (`POST /v1/pools`).
    pub async fn create_pool(&self, spec: &PoolSpec) -> Result<Envelope<PoolRow>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/pools", spec)).await
    }

    /// Replaces a pool's definition (`PUT /v1/pools/{name}`).
    pub async fn replace_pool(&self, spec: &PoolSpec) -> Result<Envelope<PoolRow>, Error> {
        self.call_json(Call::with(Method::PUT, path(&spec.name), spec)).await
    }

    /// Has a pool delete its machines and end, without waiting for that (`DELETE /v1/pools/{name}`). With `force` it ends
    /// at once and its machines stay.
    pub async fn remove_pool(&self, name: &str, force: bool) -> Result<Envelope<Pools>, Error> {
        let query = if force { "?force=true" } else { "" };
        self.call_json(Call::bare(Method::DELETE, format!("{}{query}", path(name)))).await
    }
}

fn path(name: &str) -> String {
    format!("/v1/pools/{}", escaped(name))
}
