//! Reads and switches the standing forecast.

use hyper::Method;
use rialto_operations::forecast::{ForecastSetting, Mode, StandingForecast};
use rialto_protocol::api::Envelope;

use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Returns what the loss of one machine or rack would leave down (`GET /v1/forecast`).
    pub async fn forecast(&self) -> Result<Envelope<StandingForecast>, Error> {
        self.call_json(Call::get("/v1/forecast")).await
    }

    /// Sets when the standing forecast runs (`PUT /v1/forecast`).
    pub async fn set_forecast(&self, mode: Mode) -> Result<Envelope<StandingForecast>, Error> {
        self.call_json(Call::with(Method::PUT, "/v1/forecast", &ForecastSetting::new(mode))).await
    }
}
