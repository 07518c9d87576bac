//! Manages the targets of notifications. With `cluster`, a call means a target of the whole cluster.

use hyper::Method;
use rialto_operations::notify::{NotifyBody, NotifyRow, NotifyTargets};
use rialto_protocol::api::Envelope;

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the namespace's targets, and for a cluster administrator also the cluster's (`GET /v1/notifications`).
    pub async fn notify_targets(&self) -> Result<Envelope<NotifyTargets>, Error> {
        self.call_json(Call::get("/v1/notifications")).await
    }

    /// Adds a target (`POST /v1/notifications`).
    pub async fn add_notify_target(&self, body: &NotifyBody, cluster: bool) -> Result<Envelope<NotifyRow>, Error> {
        self.call_json(Call::with(Method::POST, format!("/v1/notifications?cluster={cluster}"), body)).await
    }

    /// Removes a target (`DELETE /v1/notifications/{name}`).
    pub async fn remove_notify_target(&self, name: &str, cluster: bool) -> Result<Envelope<NotifyRow>, Error> {
        let path = format!("/v1/notifications/{}?cluster={cluster}", escaped(name));
        self.call_json(Call::bare(Method::DELETE, path)).await
    }

    /// Sends a test message, and waits for its delivery (`POST /v1/notifications/{name}/test`).
    pub async fn test_notify_target(&self, name: &str, cluster: bool) -> Result<Envelope<NotifyRow>, Error> {
        let path = format!("/v1/notifications/{}/test?cluster={cluster}", escaped(name));
        self.call_json(Call::bare(Method::POST, path)).await
    }
}
