//! The calls for routes, their settings and their certificates.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::{AcmeBody, AcmeStatus, CertificateRenewal, Envelope, RouteList, RouteRoot};
use rialto_protocol::model::route::{RouteSettings, RouteSettingsChange};

use crate::transport::Call;
use crate::{Client, Error};

/// The time that a peer may take to create an ACME account, beyond the usual timeout.
const REGISTERING_MAX: Duration = Duration::from_secs(60);

impl Client {
    /// Gets the cluster's settings for routes (`GET /v1/routes/settings`).
    pub async fn route_settings(&self) -> Result<Envelope<RouteSettings>, Error> {
        self.call_json(Call::get("/v1/routes/settings")).await
    }

    /// Changes the cluster's settings for routes (`PATCH /v1/routes/settings`).
    pub async fn change_route_settings(&self, change: &RouteSettingsChange) -> Result<Envelope<RouteSettings>, Error> {
        self.call_json(Call::with(Method::PATCH, "/v1/routes/settings", change)).await
    }

    /// Lists the namespace's routes with their certificates and traffic (`GET /v1/routes`).
    pub async fn routes(&self) -> Result<Envelope<RouteList>, Error> {
        self.call_json(Call::get("/v1/routes")).await
    }

    /// Like [`Client::routes`], with only the traffic of the peer's own machine. It waits for no other machine.
    pub async fn routes_here(&self) -> Result<Envelope<RouteList>, Error> {
        self.call_json(Call::get("/v1/routes?here=true")).await
    }

    /// Gets the cluster's ACME setting (`GET /v1/routes/acme`).
    pub async fn acme(&self) -> Result<Envelope<AcmeStatus>, Error> {
        self.call_json(Call::get("/v1/routes/acme")).await
    }

    /// Enables ACME, or retries the failed orders if the policy is unchanged (`PUT /v1/routes/acme`).
    pub async fn enable_acme(&self, body: &AcmeBody) -> Result<Envelope<AcmeStatus>, Error> {
        self.call_json(Call::with(Method::PUT, "/v1/routes/acme", body).waiting(REGISTERING_MAX)).await
    }

    /// Disables ACME (`DELETE /v1/routes/acme`).
    pub async fn disable_acme(&self) -> Result<Envelope<AcmeStatus>, Error> {
        self.call_json(Call::bare(Method::DELETE, "/v1/routes/acme")).await
    }

    /// Has certificates from ACME replaced, each with a new key (`POST /v1/routes/renew`).
    pub async fn renew_certificates(&self, body: &CertificateRenewal) -> Result<Envelope<CertificateRenewal>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/routes/renew", body)).await
    }

    /// Gets the certificate of the cluster's authority for private names (`GET /v1/routes/root`).
    pub async fn route_root(&self) -> Result<Envelope<RouteRoot>, Error> {
        self.call_json(Call::get("/v1/routes/root")).await
    }
}
