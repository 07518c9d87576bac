//! Manages the receivers of logs.

use hyper::Method;
use rialto_operations::forwarding::{LogReceiverRow, LogReceiverSpec, LogReceivers};
use rialto_protocol::api::Envelope;

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the log receivers and their counts (`GET /v1/log-receivers`).
    pub async fn log_receivers(&self) -> Result<Envelope<LogReceivers>, Error> {
        self.call_json(Call::get("/v1/log-receivers")).await
    }

    /// Adds a receiver for the logs of the namespace, or with `cluster` of all (`PUT /v1/log-receivers/{name}`). Without
    /// `replace`, the name must be new.
    pub async fn add_log_receiver(
        &self,
        name: &str,
        cluster: bool,
        spec: &LogReceiverSpec,
        replace: bool,
    ) -> Result<Envelope<LogReceiverRow>, Error> {
        let query = if replace { "?replace=true" } else { "" };
        self.call_json(Call::with(Method::PUT, path(name, cluster) + query, spec)).await
    }

    /// Removes a receiver and its buffered lines (`DELETE /v1/log-receivers/{name}`).
    pub async fn remove_log_receiver(&self, name: &str, cluster: bool) -> Result<Envelope<LogReceiverRow>, Error> {
        self.call_json(Call::bare(Method::DELETE, path(name, cluster))).await
    }
}

fn path(name: &str, cluster: bool) -> String {
    format!("/v1{}/log-receivers/{}", if cluster { "/cluster" } else { "" }, escaped(name))
}
