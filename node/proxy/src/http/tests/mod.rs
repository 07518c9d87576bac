//! Tests with real sockets on loopback. This file has the proxy, the clients and the backends that they share.

mod caddy;
mod failures;
mod limits;
mod options;
mod private;
mod routing;
mod streams;
mod tolerance;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::spawn_local;

use super::{Accepted, Hooks, Limits, Proxy, Tls, Worker};
use crate::counters::ServiceCounters;
use crate::table::{Backend, Route, Table};

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(50), future).await.expect("timed out")
}

async fn until(condition: impl Fn() -> bool) {
    soon(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

#[derive(Default)]
struct Calls {
    needs: Mutex<Vec<String>>,
    lines: Mutex<Vec<String>>,
}

impl Hooks for Calls {
    fn need(&self, service: &str) {
        self.needs.lock().unwrap().push(service.into());
    }

    fn challenge(&self, host: &str, token: &str) -> BoxFuture<'static, Option<String>> {
        Box::pin(std::future::ready((token == "known").then(|| format!("proof for {host}"))))
    }

    fn log(&self, line: String) {
        self.lines.lock().unwrap().push(line);
    }
}

/// A proxy with one worker.
struct Front {
    proxy: Arc<Proxy>,
    worker: std::rc::Rc<Worker>,
    calls: Arc<Calls>,
    address: SocketAddr,
}

impl Front {
    fn new(routes: impl Into<Vec<Route>>) -> Self {
        Self::with_limits(routes, Limits::default())
    }

    fn with_limits(routes: impl Into<Vec<Route>>, limits: Limits) -> Self {
        let calls = Arc::new(Calls::default());
        let proxy = Proxy::new(calls.clone(), limits);
        let worker = Worker::new(proxy.clone());
        let mut front = Self { proxy, worker, calls, address: Backend::default().address };
        front.address = front.listen(None, None);
        front.set(routes);
        front
    }

    /// Another listener. With a server name, its connections count as decrypted.
    fn listen(&self, server_name: Option<&'static str>, https_port: Option<u16>) -> SocketAddr {
        let worker = self.worker.clone();
        listen(move |peer| {
            let stream = peer.0.into_inner();
            let tls = server_name.map(|name| Tls { server_name: Some(name.into()), is_h2: false });
            let accepted = Accepted { client: stream.peer_addr().unwrap(), tls, https_port };
            worker.clone().serve(stream, accepted)
        })
    }

    fn set(&self, routes: impl Into<Vec<Route>>) {
        self.proxy.set_table(&Table { routes: routes.into(), ..Table::default() });
    }

    fn service(&self, key: &str) -> ServiceCounters {
        self.proxy.counters().services[key].clone()
    }

    async fn send(&self, request: impl AsRef<[u8]>) -> Peer {
        let mut client = Peer::connect(self.address).await;
        client.write(request).await;
        client
    }

    async fn ask(&self, request: impl AsRef<[u8]>) -> Message {
        self.send(request).await.read().await
    }

    async fn h2(&self) -> h2::client::SendRequest<Bytes> {
        let (sender, connection) =
            h2::client::handshake(TcpStream::connect(self.address).await.unwrap()).await.unwrap();
        spawn_local(connection);
        sender.ready().await.unwrap()
    }
}

/// A route whose ID and service are its address, such as `a.test/api`.
fn route(address: &str, backends: &[SocketAddr]) -> Route {
    let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    let backends = backends.iter().copied().map(Backend::new).collect();
    Route {
        id: address.into(),
        service: address.into(),
        host: host.into(),
        path: path.into(),
        backends,
        ..Route::default()
    }
}

fn get(address: &str) -> String {
    get_with(address, "")
}

fn get_with(address: &str, headers: &str) -> String {
    let (host, path) = address.split_once('/').unwrap_or((address, ""));
    format!("GET /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n")
}

fn post(body: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: a.test\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// One end of an HTTP/1 connection.
struct Peer(BufReader<TcpStream>);

#[derive(Debug)]
struct Message {
    head: String,
    body: String,
}

impl Message {
    fn status(&self) -> u16 {
        self.head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_else(|| panic!("{self:?}"))
    }

    fn header(&self, name: &str) -> Option<&str> {
        header(&self.head, name)
    }

    /// The name of the `echo` that has answered.
    fn backend(&self) -> &str {
        self.header("backend").unwrap_or_else(|| panic!("{self:?}"))
    }

    /// A header that an `echo` has received.
    fn received(&self, name: &str) -> Option<&str> {
        header(&self.body, name)
    }
}

fn header<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines()
        .filter_map(|line| line.split_once(": "))
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value)
}

impl Peer {
    async fn connect(address: SocketAddr) -> Self {
        Self(BufReader::new(TcpStream::connect(address).await.unwrap()))
    }

    async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        soon(self.0.write_all(bytes.as_ref())).await.unwrap();
    }

    /// Reads up to and including `end`, or to the end of the input.
    async fn read_until(&mut self, end: &str) -> String {
        let mut text = Vec::new();
        let last = *end.as_bytes().last().unwrap();
        while !text.ends_with(end.as_bytes()) && soon(self.0.read_until(last, &mut text)).await.unwrap_or(0) > 0 {}
        String::from_utf8(text).unwrap()
    }

    /// Reads a head, and the body if it has a length.
    async fn read(&mut self) -> Message {
        let head = self.read_until("\r\n\r\n").await;
        let mut body = vec![0; header(&head, "content-length").map_or(0, |length| length.parse().unwrap())];
        soon(self.0.read_exact(&mut body)).await.unwrap();
        Message { head, body: String::from_utf8(body).unwrap() }
    }

    async fn ask(&mut self, request: impl AsRef<[u8]>) -> Message {
        self.write(request).await;
        self.read().await
    }

    /// Reads to the end of the input.
    async fn rest(&mut self) -> String {
        self.read_until("\0").await
    }
}

/// A port that refuses connections until it listens.
fn bind() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// A backend that the test itself plays.
struct Manual(TcpListener, SocketAddr);

impl Manual {
    fn new() -> Self {
        let (socket, address) = bind();
        Self(socket.listen(128).unwrap(), address)
    }

    async fn accept(&self) -> Peer {
        Peer(BufReader::new(soon(self.0.accept()).await.unwrap().0))
    }

    /// Accepts a connection and reads its first request.
    async fn request(&self) -> (Peer, Message) {
        let mut peer = self.accept().await;
        let request = peer.read().await;
        (peer, request)
    }
}

fn listen<F: Future + 'static>(serve: impl Fn(Peer) -> F + 'static) -> SocketAddr {
    let Manual(listener, address) = Manual::new();
    spawn_local(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            spawn_local(serve(Peer(BufReader::new(stream))));
        }
    });
    address
}

/// A backend that answers with the request that it has received. The header `status` chooses the status.
fn echo(name: &'static str) -> SocketAddr {
    let answer = move |request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let headers: String =
            head.headers.iter().map(|(key, value)| format!("{key}: {}\n", value.to_str().unwrap())).collect();
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let text = format!("{} {}\n{headers}\n{}", head.method, head.uri, String::from_utf8_lossy(&body));
        let status = head.headers.get("status").map_or("200", |status| status.to_str().unwrap());
        let response = Response::builder().status(status).header("backend", name);
        Ok::<_, Infallible>(response.body(Full::new(Bytes::from(text))).unwrap())
    };
    listen(move |peer| {
        hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(peer.0), hyper::service::service_fn(answer))
    })
}
