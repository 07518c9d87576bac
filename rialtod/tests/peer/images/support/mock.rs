//! A scripted HTTP server on loopback, which records its requests.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use super::Layout;

/// The header that marks a response as never sent.
const SILENT: &str = "x-silent";

/// A request that a mock has received.
#[derive(Clone, Debug)]
pub struct Seen {
    pub method: String,
    /// The path and the query.
    pub target: String,
    /// The `Authorization` header, or an empty string.
    pub authorization: String,
    pub body: String,
}

pub struct Mock {
    pub address: SocketAddr,
    seen: Arc<Mutex<Vec<Seen>>>,
    server: tokio::task::JoinHandle<()>,
}

impl Mock {
    pub async fn start(respond: impl Fn(&Seen) -> Response + Send + Sync + 'static) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, seen) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let (record, respond) = (seen.clone(), Arc::new(respond));
        let handle = move |request: Request| async move {
            let (head, body) = request.into_parts();
            let request = Seen {
                method: head.method.to_string(),
                target: head.uri.to_string(),
                authorization: head.headers.get("authorization").map_or("", |value| value.to_str().unwrap()).into(),
                body: String::from_utf8(axum::body::to_bytes(body, 1 << 20).await.unwrap().into()).unwrap(),
            };
            record.lock().unwrap().push(request.clone());
            let response = respond(&request);
            if response.headers().contains_key(SILENT) {
                std::future::pending::<()>().await;
            }
            response
        };
        let router = axum::Router::new().fallback(handle);
        Self { address, seen, server: tokio::spawn(async move { axum::serve(listener, router).await.unwrap() }) }
    }

    pub fn seen(&self) -> Vec<Seen> {
        self.seen.lock().unwrap().clone()
    }

    /// Counts the requests with this method whose target contains `part`.
    pub fn count(&self, method: &str, part: &str) -> usize {
        self.seen().iter().filter(|seen| seen.method == method && seen.target.contains(part)).count()
    }

    /// The name of the image that [`serving`] serves.
    pub fn image(&self) -> String {
        format!("{}/web:1", self.address)
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// Returns a registry's responses for a layout. The image has the tag `1` in every repository.
pub fn serving(layout: &Layout) -> impl Fn(&Seen) -> Response + Send + Sync + use<> {
    let files = fs::read_dir(layout.path().join("blobs/sha256")).unwrap().flatten();
    let blobs: BTreeMap<String, Vec<u8>> =
        files.map(|file| (format!("sha256:{}", file.file_name().display()), fs::read(file.path()).unwrap())).collect();
    let index: serde_json::Value =
        serde_json::from_slice(&fs::read(layout.path().join("index.json")).unwrap()).unwrap();
    let tagged = index["manifests"][0]["digest"].as_str().unwrap().to_owned();
    move |seen| {
        let version = seen.target.split('?').next().unwrap().rsplit('/').next().unwrap();
        let digest = if version == "1" { tagged.as_str() } else { version };
        match blobs.get(digest) {
            Some(blob) => ([("docker-content-digest", digest)], blob.clone()).into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        }
    }
}

/// Leaves a request without a response, and its connection open.
pub fn silence() -> Response {
    reply(200, SILENT, "1", "")
}

/// Returns a response with one header and a text body.
pub fn reply(status: u16, header: &'static str, value: &str, body: &'static str) -> Response {
    (StatusCode::from_u16(status).unwrap(), [(header, value)], body).into_response()
}
