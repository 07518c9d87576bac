//! Manages the cluster's floating addresses.

use std::net::Ipv4Addr;

use hyper::Method;
use rialto_protocol::api::{Envelope, FloatingAddresses};

use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the floating addresses (`GET /v1/addresses`).
    pub async fn addresses(&self) -> Result<Envelope<FloatingAddresses>, Error> {
        self.call_json(Call::get("/v1/addresses")).await
    }

    /// Adds a floating address, without waiting for a holder (`PUT /v1/addresses/{address}`).
    pub async fn add_address(&self, address: Ipv4Addr) -> Result<Envelope<FloatingAddresses>, Error> {
        self.call_json(Call::bare(Method::PUT, format!("/v1/addresses/{address}"))).await
    }

    /// Removes a floating address (`DELETE /v1/addresses/{address}`).
    pub async fn remove_address(&self, address: Ipv4Addr) -> Result<Envelope<FloatingAddresses>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/addresses/{address}"))).await
    }
}
