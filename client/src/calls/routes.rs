//! The calls for routes, their settings and their certificates.

use rialto_protocol::api::{Envelope, RouteList};

use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the namespace's routes with their certificates and traffic (`GET /v1/routes`).
    pub async fn routes(&self) -> Result<Envelope<RouteList>, Error> {
        self.call_json(Call::get("/v1/routes")).await
    }
}
