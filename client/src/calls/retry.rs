//! The call that runs the failed tasks of a run again.

use hyper::Method;
use rialto_protocol::api::{Envelope, Retried, RetryBody};

use super::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Runs the failed and cancelled tasks of one of an app's runs again (`POST /v1/apps/{app}/retry`).
    ///
    /// It returns once the retry is stored. [`Client::runs`] has the result.
    pub async fn retry_run(&self, app: &str, body: &RetryBody) -> Result<Envelope<Retried>, Error> {
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/retry", escaped(app)), body)).await
    }
}
