//! Tests against hyper on a Unix socket, where a write to a closed connection fails at once.

use http_body_util::{BodyExt, Empty};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

use super::*;

/// More than a socket buffers, so that a write ends only if the server reads.
const LARGE: usize = 8 << 20;
const PATIENT: Limits = Limits { time: Duration::from_secs(3600), ..LIMITS };

/// Serves one connection. `/read` reads the body, `/upgrade` switches protocols, and any other path is refused.
fn connect(limits: Limits) -> (UnixStream, JoinHandle<()>) {
    let (client, server) = UnixStream::pair().unwrap();
    let service = service_fn(|request: Request<RequestBody>| async {
        let status = match request.uri().path() {
            "/read" => request.into_body().collect().await.map(|_| 200).unwrap(),
            "/upgrade" => {
                tokio::spawn(half_close_and_read(hyper::upgrade::on(request)));
                101
            }
            _ => 403,
        };
        Response::builder().status(status).body(Empty::<Bytes>::new())
    });
    let (mut stream, service) = wrap(server, service);
    stream.left = limits;
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades();
    (client, tokio::spawn(async { connection.await.unwrap() }))
}

/// Closes the sending side, reads one byte and disconnects.
async fn half_close_and_read(upgrade: hyper::upgrade::OnUpgrade) {
    let mut stream = TokioIo::new(upgrade.await.unwrap());
    stream.shutdown().await.unwrap();
    stream.read_u8().await.unwrap();
}

/// Sends the start of a request, and returns the head of the response.
async fn ask(client: &mut UnixStream, request: &str) -> String {
    client.write_all(request.as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await.unwrap().into());
    }
    head
}

async fn refused(limits: Limits, headers: &str) -> (UnixStream, JoinHandle<()>) {
    let (mut client, server) = connect(limits);
    let head = ask(&mut client, &format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n")).await;
    assert!(head.starts_with("HTTP/1.1 403") && head.contains("connection: close"), "{head}");
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    (client, server)
}

#[tokio::test]
async fn a_refused_client_can_send_the_rest_of_its_body() {
    let length = format!("content-length: {LARGE}");
    for headers in [&length, "transfer-encoding: chunked", &format!("{length}\r\nexpect: 100-continue")] {
        let (mut client, server) = refused(PATIENT, headers).await;
        client.write_all(&vec![0; LARGE]).await.unwrap();
        drop(client);
        server.await.unwrap();
    }
}

#[tokio::test]
async fn a_silent_client_is_disconnected() {
    let (_client, server) = refused(Limits { time: Duration::from_millis(10), ..LIMITS }, "content-length: 1").await;
    server.await.unwrap();
}

#[tokio::test]
async fn a_client_that_sends_too_much_is_disconnected() {
    let (mut client, server) = refused(Limits { bytes: 1 << 16, ..PATIENT }, "transfer-encoding: chunked").await;
    client.write_all(&vec![0; LARGE]).await.unwrap_err();
    server.await.unwrap();
}

#[tokio::test]
async fn a_connection_without_an_unread_body_is_reused_and_closes_at_once() {
    let (mut client, server) = connect(PATIENT);
    for request in [
        "GET / HTTP/1.1\r\n\r\n",
        "POST /read HTTP/1.1\r\ncontent-length: 2\r\n\r\n{}",
        "POST /read HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
    ] {
        let head = ask(&mut client, request).await;
        assert!(!head.contains("connection: close"), "{head}");
    }
    ask(&mut client, "GET / HTTP/1.1\r\nconnection: close\r\n\r\n").await;
    server.await.unwrap();
}

#[tokio::test]
async fn an_upgraded_connection_keeps_its_input_after_a_half_close() {
    let (mut client, _server) = connect(PATIENT);
    let request = "POST /upgrade HTTP/1.1\r\nupgrade: test\r\nconnection: upgrade\r\ncontent-length: 2\r\n\r\n{}";
    let head = ask(&mut client, request).await;
    assert!(head.starts_with("HTTP/1.1 101") && !head.contains("connection: close"), "{head}");
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    // The handler disconnects only if it gets the first byte.
    client.write_all(&vec![0; LARGE]).await.unwrap_err();
}
