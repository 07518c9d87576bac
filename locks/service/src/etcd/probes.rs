//! etcd's plain-text endpoints for monitoring: `/livez`, `/readyz` and `/metrics`.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Response, StatusCode, header};
use rialto_locks::RequestError;

use super::{Body, status};
use crate::Group;

/// Serves a request, or returns `None` if the path is none of these endpoints.
pub async fn route(group: &Group, path: &str) -> Option<Response<Body>> {
    let ok = |()| "ok\n".to_owned();
    let result = match path {
        // The replica fails a local read if it has stopped or its store has diverged.
        "/livez" | "/livez/serializable_read" | "/readyz/serializable_read" | "/readyz/data_corruption" => {
            group.look(|_| ()).await.map(ok)
        }
        "/readyz" | "/readyz/linearizable_read" => group.fresh().await.map(ok),
        "/metrics" => metrics(group).await,
        _ => return None,
    };
    let (status, text) = match result {
        Ok(text) => (StatusCode::OK, text),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{} failed: {error}\n", &path[1..])),
    };
    let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("text/plain; charset=utf-8"));
    Some(response)
}

/// Returns the gauges that have an equivalent in etcd, under etcd's names and in Prometheus's text format.
async fn metrics(group: &Group) -> Result<String, RequestError> {
    let space = group.key_space().clone();
    let look = group.look(move |replica| {
        let (raft, store) = (replica.group(), replica.store().space(&space));
        let (applied, bytes_max) = (status::applied_index(replica, &space), replica.store().bytes_max(&space));
        let (keys, bytes) = store.size();
        [
            ("server_has_leader", "Whether a leader is known.", i64::from(raft.leader != 0)),
            ("server_is_leader", "Whether this member leads.", i64::from(raft.is_leader)),
            ("server_proposals_applied_total", "The index of the last applied log entry.", applied as i64),
            ("server_quota_backend_bytes", "The maximum size of all keys and values.", bytes_max as i64),
            (
                "mvcc_db_total_size_in_bytes",
                "The size of the store and its history.",
                (bytes + store.history_bytes()) as i64,
            ),
            ("mvcc_db_total_size_in_use_in_bytes", "The size of all keys and values.", bytes as i64),
            ("debugging_mvcc_keys_total", "The number of keys.", keys as i64),
            ("debugging_mvcc_current_revision", "The revision of the last change.", store.revision()),
            ("debugging_mvcc_compact_revision", "The oldest retained revision.", store.compacted()),
        ]
    });
    let gauge = |name: &str, labels: &str, help: &str, value: i64| {
        format!("# HELP etcd_{name} {help}\n# TYPE etcd_{name} gauge\netcd_{name}{labels} {value}\n")
    };
    let version = format!("{{server_version=\"{}\"}}", status::VERSION);
    let version = gauge("server_version", &version, "The etcd version that is reported to clients.", 1);
    Ok(look.await?.into_iter().map(|(name, help, value)| gauge(name, "", help, value)).chain([version]).collect())
}
