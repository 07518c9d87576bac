//! Tests the client against servers on loopback addresses that each test starts.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::{Client, Error, Guard, Request, Unrestricted, connect, host_of};

const OPEN: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
const CLOSED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Forbids [`CLOSED`], which has the name `closed.test`. Any other name leads to [`OPEN`].
struct OneClosed;

impl Guard for OneClosed {
    fn check(&self, address: IpAddr) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { if address.to_canonical() == CLOSED { Err("it is closed".into()) } else { Ok(()) } })
    }

    fn cluster_name(&self, host: String) -> BoxFuture<'_, Option<Vec<IpAddr>>> {
        Box::pin(async move { Some(vec![if host == "closed.test" { CLOSED } else { OPEN }.into()]) })
    }
}

struct Server {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Gives every request the same response. `head` is the status, followed by any headers.
    async fn start(at: Ipv4Addr, head: &str, body: &str) -> Self {
        let listener = TcpListener::bind((at, 0)).await.unwrap();
        let server = Self { address: listener.local_addr().unwrap(), requests: Arc::default() };
        let response = format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let requests = server.requests.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap();
                requests.lock().unwrap().push(String::from_utf8_lossy(&request[..length]).into_owned());
                let _ = stream.write_all(response.as_bytes()).await;
                let _ = stream.read_to_end(&mut request).await;
            }
        });
        server
    }

    async fn redirecting(status: u16, to: &str) -> Self {
        Self::start(OPEN, &format!("{status} Moved\r\nlocation: {to}"), "").await
    }

    fn url(&self, host: &str) -> String {
        format!("http://{host}:{}/hidden", self.address.port())
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn a_forbidden_address_is_refused_in_every_spelling_and_after_a_redirect() {
    let (client, closed) = (Client::new(Arc::new(OneClosed)), Server::start(CLOSED, "200 OK", "").await);
    for host in ["127.0.0.2", "closed.test", "2130706434", "0x7f.2", "[::ffff:127.0.0.2]"] {
        let redirecting = Server::redirecting(307, &closed.url(host)).await;
        for url in [closed.url(host), redirecting.url("open.test")] {
            let error = client.send(Request::post(&url, "text")).await.unwrap_err();
            assert!(matches!(&error, Error::Refused(text) if text.ends_with("it is closed")), "{url}: {error}");
        }
        assert_eq!(redirecting.requests().len(), 1);
    }
    assert!(matches!(connect(&OneClosed, "closed.test", closed.address.port()).await, Err(Error::Refused(_))));
    assert_eq!(closed.requests().len(), 0);

    let response = Client::new(Arc::new(Unrestricted)).send(Request::get(closed.url("127.0.0.2"))).await;
    assert!(response.unwrap().is_success());
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_to_another_origin() {
    let (client, last) = (Client::new(Arc::new(OneClosed)), Server::start(OPEN, "200 OK", "done").await);
    let first = Server::redirecting(308, &last.url("other.test")).await;
    let request = Request::post(first.url("user:word@open.test"), "text");
    let response = client.send(request.header("X-Key", "k1").header("Content-Type", "text/plain")).await.unwrap();
    assert_eq!(response.body, b"done");
    let (first, last) = (&first.requests()[0], &last.requests()[0]);
    assert!(first.contains("x-key: k1") && first.contains("authorization: Basic"), "{first}");
    assert!(last.starts_with("POST") && last.contains("text/plain"), "{last}");
    assert!(!last.contains("x-key") && !last.contains("authorization"), "{last}");
}

#[tokio::test]
async fn a_post_never_becomes_a_get_and_redirects_are_bounded() {
    let (client, endless) = (Client::new(Arc::new(OneClosed)), Server::redirecting(302, "/again").await);
    let url = endless.url("open.test");
    assert_eq!(client.send(Request::post(&url, "text")).await.unwrap().status, 302);
    assert_eq!(client.send(Request::get(&url).without_redirects()).await.unwrap().status, 302);
    assert!(client.send(Request::get(&url)).await.unwrap_err().to_string().contains("more than 5 times"));
}

#[tokio::test]
async fn time_and_size_are_bounded_and_errors_omit_the_path() {
    let client = Client::new(Arc::new(OneClosed));
    let large = Server::start(OPEN, "429 Slow\r\nRetry-After: 7", &"x".repeat(3 << 20)).await;
    let response = client.send(Request::get(large.url("open.test"))).await.unwrap();
    assert_eq!((response.body.len(), response.retry_after()), (1 << 20, Some(Duration::from_secs(7))));

    let silent = TcpListener::bind((OPEN, 0)).await.unwrap();
    let url = format!("http://{}/hidden", silent.local_addr().unwrap());
    let error = client.send(Request::get(url).timeout(Duration::from_millis(50))).await.unwrap_err();
    assert!(matches!(&error, Error::Unreachable(text) if !text.contains("hidden")), "{error}");
}

#[test]
fn malformed_requests_are_invalid() {
    assert_eq!(host_of("https://user:word@example.com:8443/hidden").unwrap(), "example.com:8443");
    for url in ["", "example.com/x", "file:///x", "http://"] {
        assert!(matches!(host_of(url), Err(Error::Invalid(_))), "{url}");
    }
    assert!(Request::get("http://example.com").header("a", "b\r\nc: d").validate().is_err());
    assert!(Client::new(Arc::new(Unrestricted)).trusting("text").is_err());
}
