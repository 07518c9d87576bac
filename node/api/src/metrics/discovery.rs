//! Lists peers and tasks as targets for Prometheus's HTTP service discovery.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::{Extension, Json};
use rialto_protocol::view::monitoring::{PeerTarget, TaskTarget};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use crate::Shared;
use crate::http::auth::OverTls;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, switch};

/// One target with its labels, in the format of Prometheus's `http_sd_configs`.
#[derive(Serialize, JsonSchema)]
pub struct TargetGroup {
    /// One address, as `IP:PORT`.
    targets: Vec<String>,
    labels: BTreeMap<String, String>,
}

impl TargetGroup {
    fn new(address: SocketAddr, is_https: bool, labels: &[(&str, &str)]) -> Self {
        let scheme = [("__scheme__", if is_https { "https" } else { "http" })];
        let labels = labels.iter().chain(&scheme).map(|(name, value)| (name.to_string(), value.to_string()));
        Self { targets: vec![address.to_string()], labels: labels.collect() }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PeerOptions {
    /// `true` lists the listeners of `--api-tls`, and `false` those of `--api`. The default is `true` if this request
    /// came over TLS.
    #[serde(default, deserialize_with = "optional_switch", skip_serializing_if = "Option::is_none")]
    tls: Option<bool>,
}

fn optional_switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    switch(deserializer).map(Some)
}

/// `GET /v1/prometheus/peers`.
pub(crate) async fn peers(
    api: Shared,
    over_tls: Option<Extension<OverTls>>,
    Options(options): Options<PeerOptions>,
) -> Result<Json<Vec<TargetGroup>>, Problem> {
    // Prometheus sends the same token to each target, so a client that uses TLS must not get unencrypted ones.
    let is_tls = options.tls.unwrap_or(over_tls.is_some());
    let targets = api.read(move |view| view.peer_targets(is_tls)).await?;
    Ok(Json(targets.iter().map(|target| peer_group(target, is_tls)).collect()))
}

fn peer_group(target: &PeerTarget, is_tls: bool) -> TargetGroup {
    let id = target.peer.hex();
    let labels = [("__meta_rialto_machine", target.name.as_str()), ("__meta_rialto_machine_id", id.as_str())];
    let mut group = TargetGroup::new(target.address, is_tls, &labels);
    for (key, value) in &target.labels {
        // One invalid label name would make Prometheus reject the whole list.
        let key: String = key.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        group.labels.insert(format!("__meta_rialto_machine_label_{key}"), value.clone());
    }
    group
}

/// `GET /v1/prometheus/tasks`.
pub(crate) async fn tasks(api: Shared, _: Options<NoOptions>) -> Result<Json<Vec<TargetGroup>>, Problem> {
    let targets = api.read(|view| view.task_targets()).await?;
    Ok(Json(targets.iter().map(task_group).collect()))
}

fn task_group(target: &TaskTarget) -> TargetGroup {
    let (task, name) = (&target.task, target.task.to_string());
    let labels = [
        ("__metrics_path__", target.path.as_str()),
        ("namespace", task.app.namespace.as_str()),
        ("app", task.app.name.as_str()),
        ("service", task.service.as_str()),
        ("task", name.as_str()),
        ("machine", target.machine.as_str()),
    ];
    TargetGroup::new(target.address, target.is_https, &labels)
}
