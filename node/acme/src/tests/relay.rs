//! A relay in front of Pebble, through which a test changes single responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::servers::{Pebble, identity, listeners, tls};
use crate::{Account, Directory};

/// A request that the relay has received.
pub struct Request {
    pub path: String,
    pub body: String,
    head: String,
    upstream: (SocketAddr, Arc<ClientConfig>),
}

pub struct Response {
    /// The status, and the headers on further lines.
    pub head: String,
    pub body: String,
}

impl Response {
    pub fn problem(head: &str, kind: &str) -> Self {
        Self {
            head: head.into(),
            body: format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}", "detail": "test"}}"#),
        }
    }
}

impl Request {
    pub fn forward(&self) -> Response {
        let (address, config) = self.upstream.clone();
        let connection = ClientConnection::new(config, address.ip().into()).unwrap();
        let mut stream = StreamOwned::new(connection, TcpStream::connect(address).unwrap());
        // A response in HTTP/1.0 has no chunks.
        write!(stream, "{}\r\n{}", self.head.replacen("HTTP/1.1", "HTTP/1.0", 1), self.body).unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).ok();
        let text = String::from_utf8(bytes).unwrap();
        let (head, body) = text.strip_prefix("HTTP/1.0 ").unwrap().split_once("\r\n\r\n").unwrap();
        let lines: Vec<&str> = head.lines().filter(|line| !line.starts_with("Content-Length")).collect();
        Response { head: lines.join("\r\n"), body: body.into() }
    }
}

/// Returns `None` to close the connection without a response.
type Handler = Box<dyn FnMut(&Request) -> Option<Response> + Send>;

pub struct Relay {
    pub directory: Directory,
    handler: Arc<Mutex<Handler>>,
}

impl Relay {
    pub fn start(pebble: &Pebble) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(pebble.directory.root.as_ref().unwrap().as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let upstream = (pebble.api, Arc::new(config.with_no_client_auth()));

        let [listener] = listeners();
        let address = listener.local_addr().unwrap();
        let (root, key) = identity(address);
        let directory = Directory::new(format!("https://{address}/dir"), Some(root.clone()));
        let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(Box::new(|request| Some(request.forward()))));
        let relay = Self { directory, handler: handler.clone() };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut stream = tls(stream, &root, &key, "http/1.1");
                let Some(request) = receive(&mut stream, upstream.clone()) else { continue };
                let Some(Response { head, body }) = handler.lock().unwrap()(&request) else { continue };
                let length = body.len();
                write!(stream, "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}").ok();
            }
        });
        relay
    }

    pub fn handle(&self, handler: impl FnMut(&Request) -> Option<Response> + Send + 'static) {
        *self.handler.lock().unwrap() = Box::new(handler);
    }

    pub async fn register(&self) -> Account {
        Account::register(self.directory.clone(), "admin@example.com").await.unwrap()
    }
}

fn receive(stream: impl Read, upstream: (SocketAddr, Arc<ClientConfig>)) -> Option<Request> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = String::new();
    reader.take(length.unwrap_or(0)).read_to_string(&mut body).ok()?;
    let path = lines.first()?.split(' ').nth(1)?.to_owned();
    Some(Request { path, body, head: lines.join("\r\n") + "\r\n", upstream })
}
