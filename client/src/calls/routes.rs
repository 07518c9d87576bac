//! The calls for routes, their settings and their certificates.

use hyper::Method;
use rialto_protocol::api::{Envelope, RouteList};
use rialto_protocol::model::route::{RouteSettings, RouteSettingsChange};

use crate::transport::Call;
use crate::{Client, Error};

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
}
