//! A client for the JSON gateway of etcd or Rialto, and builders for its requests.

use std::net::SocketAddr;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

pub fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

pub fn put(key: &str, value: &str) -> Value {
    json!({"key": base64(key), "value": base64(value)})
}

pub fn span(key: &str, end: &str) -> Value {
    json!({"key": base64(key), "range_end": base64(end)})
}

/// Adds the fields of `more` to `request`.
pub fn with(mut request: Value, more: Value) -> Value {
    request.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    request
}

/// Wraps an operation in `depth` transactions.
pub fn nested(op: Value, depth: usize) -> Value {
    (1..depth).fold(json!({"success": [op]}), |txn, _| json!({"success": [{"request_txn": txn}]}))
}

async fn send(server: SocketAddr, method: &str, path: &str, body: String) -> Response<Incoming> {
    let stream = TcpStream::connect(server).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let request = Request::builder().method(method).uri(path).header("host", server.to_string()).body(body).unwrap();
    timeout(TIMEOUT, sender.send_request(request)).await.expect(path).unwrap()
}

async fn text_of(response: Response<Incoming>) -> (u16, String) {
    let status = response.status().as_u16();
    let body = timeout(TIMEOUT, response.into_body().collect()).await.unwrap().unwrap().to_bytes();
    (status, String::from_utf8(body.into()).unwrap())
}

pub async fn get(server: SocketAddr, path: &str) -> (u16, String) {
    text_of(send(server, "GET", path, String::new()).await).await
}

/// Calls a method such as `kv/put` and returns the response, which may be an error.
pub async fn call(server: SocketAddr, method: &str, request: &Value) -> Value {
    let (_, text) = text_of(send(server, "POST", &format!("/v3/{method}"), request.to_string()).await).await;
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{method}: {error}: {text}"))
}

/// An open watch stream.
pub struct Watch {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Watch {
    pub async fn open(server: SocketAddr, requests: &[Value]) -> Self {
        let body = requests.iter().map(Value::to_string).collect();
        Self { body: send(server, "POST", "/v3/watch", body).await.into_body(), buffer: Vec::new() }
    }

    pub async fn next(&mut self) -> Value {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return serde_json::from_slice::<Value>(&line).unwrap()["result"].take();
            }
            let frame = timeout(TIMEOUT, self.body.frame()).await.expect("a watch response").unwrap().unwrap();
            self.buffer.extend(frame.into_data().unwrap());
        }
    }
}
