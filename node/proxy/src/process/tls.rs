//! Chooses the certificate for a server name, and performs the handshake.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{Accepted, Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::challenges::Challenges;
use super::server_name::{self, Progress};
use crate::certificates::{Certificate, Certificates};
use crate::http::{Passage, Worker};
use crate::lock;
use crate::table::Table;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that one read of a client's first message takes, and the most of all reads.
const READ_MAX: usize = 4 << 10;
const HELLO_MAX: usize = 64 << 10;
/// The protocol of a TLS-ALPN-01 validation (RFC 8737).
const ACME: &[u8] = b"acme-tls/1";
const NOT_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: 23\r\n\
                         connection: close\r\n\r\nThis port needs HTTPS.\n";

/// The routed hosts and their certificates.
#[derive(Debug, Default)]
pub(super) struct Names(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    routed: HashSet<String>,
    certificates: Arc<Certificates>,
    keys: HashMap<String, Arc<CertifiedKey>>,
    /// The key of the first host that has one.
    fallback: Option<Arc<CertifiedKey>>,
}

impl Names {
    pub fn set_routes(&self, table: &Table) {
        let routed = table.routes.iter().map(|route| route.host.clone()).collect();
        lock(&self.0).routed = routed;
    }

    pub fn is_routed(&self, host: &str) -> bool {
        lock(&self.0).routed.contains(host)
    }

    pub fn certificates(&self) -> Arc<Certificates> {
        lock(&self.0).certificates.clone()
    }

    /// Parses only the certificates that have changed, and each of them once. That can take seconds.
    pub fn set_certificates(&self, certificates: Arc<Certificates>) {
        let (before, mut keys) = (self.certificates(), HashMap::new());
        let mut parsed = HashMap::new();
        for (host, certificate) in &certificates.hosts {
            // The parser's error could quote the key.
            let parse = || load(certificate).inspect_err(|_| tracing::warn!(host, "cannot load a certificate")).ok();
            let key = match before.hosts.get(host) == Some(certificate) {
                true => lock(&self.0).keys.get(host).cloned(),
                false => parsed.entry((&certificate.chain, &certificate.key)).or_insert_with(parse).clone(),
            };
            keys.extend(key.map(|key| (host.clone(), key)));
        }
        let fallback = certificates.hosts.keys().find_map(|host| keys.get(host)).cloned();
        drop(parsed);
        let mut known = lock(&self.0);
        (known.certificates, known.keys, known.fallback) = (certificates, keys, fallback);
    }
}

impl ResolvesServerCert for Names {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (name, known) = (hello.server_name()?.trim_end_matches('.'), lock(&self.0));
        // A name with a route of its own may belong to another namespace than the wildcard.
        match known.routed.contains(name) {
            true => known.keys.get(name).cloned(),
            false => known.keys.get(&format!("*.{}", name.split_once('.')?.1)).cloned(),
        }
    }
}

/// The certificates for a trusted load balancer. Many send no name or one of their own, and accept any certificate.
#[derive(Debug)]
struct AnyName(Arc<Names>);

impl ResolvesServerCert for AnyName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.resolve(hello).or_else(|| lock(&self.0.0).fallback.clone())
    }
}

/// `CertifiedKey::from_der` would reject the critical extension of a challenge's certificate.
fn load(certificate: &Certificate) -> Result<Arc<CertifiedKey>, Box<dyn Error>> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    chain.first().ok_or("the chain is empty")?;
    let key = ring::sign::any_supported_type(&PrivateKeyDer::from_pem_slice(certificate.key.as_bytes())?)?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

pub(super) struct Tls {
    config: Arc<ServerConfig>,
    for_balancers: Arc<ServerConfig>,
    challenges: Arc<Challenges>,
}

pub(super) enum Handshake {
    Done(Box<TlsStream<TcpStream>>),
    /// A task performs the handshake. `hello` has the bytes that the proxy has read.
    Unopened {
        passage: Passage,
        stream: TcpStream,
        hello: Vec<u8>,
    },
}

impl Tls {
    pub fn new(names: Arc<Names>, challenges: Arc<Challenges>) -> Result<Self, rustls::Error> {
        let mut config = config(names.clone(), &[b"h2", b"http/1.1", b"http/1.0"])?;
        config.ticketer = ring::Ticketer::new()?;
        let mut for_balancers = config.clone();
        for_balancers.cert_resolver = Arc::new(AnyName(names));
        Ok(Self { config: Arc::new(config), for_balancers: Arc::new(for_balancers), challenges })
    }

    /// Returns `None` if the connection has ended. A name without a certificate gets an alert, unless the client is trusted.
    pub async fn accept(&self, stream: TcpStream, is_trusted: bool, worker: &Worker) -> Option<Handshake> {
        // An open connection does not keep the memory of a boxed future.
        Box::pin(timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, is_trusted, worker))).await.ok()?
    }

    async fn handshake(&self, mut stream: TcpStream, is_trusted: bool, worker: &Worker) -> Option<Handshake> {
        let mut hello = Vec::new();
        if let Some(passage) = read_name(&mut stream, &mut hello).await?.and_then(|name| worker.passage(&name)) {
            return Some(Handshake::Unopened { passage, stream, hello });
        }

        let accepted = accept_hello(&mut stream, hello).await?;
        let start = StartHandshake::from_parts(accepted, stream);
        if !start.client_hello().alpn().is_some_and(|mut protocols| protocols.any(|protocol| protocol == ACME)) {
            let config = if is_trusted { &self.for_balancers } else { &self.config };
            return start.into_stream(config.clone()).await.ok().map(|stream| Handshake::Done(Box::new(stream)));
        }
        let host = start.client_hello().server_name()?.to_owned();
        let key = self.challenges.certificate(&host).await.and_then(|certificate| load(&certificate).ok());
        let resolver: Arc<dyn ResolvesServerCert> = match key {
            Some(key) => Arc::new(SingleCertAndKey::from(key)),
            None => Arc::new(Names::default()),
        };
        let mut validated = start.into_stream(Arc::new(config(resolver, &[ACME]).ok()?)).await.ok()?;
        let _ = validated.shutdown().await;
        None
    }
}

/// Appends to `received`. Returns `None` if the connection has ended or has sent too much.
async fn read_more(stream: &mut TcpStream, received: &mut Vec<u8>) -> Option<()> {
    if received.len() > HELLO_MAX {
        return None;
    }
    received.reserve(READ_MAX);
    let count = stream.take(READ_MAX as u64).read_buf(received).await.ok()?;
    (count > 0).then_some(())
}

/// Reads a client's first message, and returns its server name if it has one. `None` if the connection has ended.
async fn read_name(stream: &mut TcpStream, received: &mut Vec<u8>) -> Option<Option<String>> {
    let mut reader = server_name::Reader::default();
    loop {
        read_more(stream, received).await?;
        match reader.advance(received) {
            Progress::Incomplete => {}
            Progress::Named(name) => return Some(Some(name)),
            Progress::Nameless => return Some(None),
        }
    }
}

/// Parses the first message for the proxy's own handshake, or refuses the client. `received` has at least its beginning.
async fn accept_hello(stream: &mut TcpStream, mut received: Vec<u8>) -> Option<Accepted> {
    let mut acceptor = Acceptor::default();
    let mut known = 0;
    let refusal = loop {
        if received[0].is_ascii_uppercase() {
            break NOT_TLS.to_vec();
        }
        if known == received.len() {
            read_more(stream, &mut received).await?;
        }

        // The acceptor's buffer holds one record until it has seen a part of a larger message.
        let mut fresh = &received[known..received.len().min(known + READ_MAX)];
        known += fresh.len();
        while !fresh.is_empty() {
            acceptor.read_tls(&mut fresh).ok().filter(|count| *count > 0)?;
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Some(accepted),
            Ok(None) => {}
            Err((_, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes).ok()?;
                break bytes;
            }
        }
    };
    stream.write_all(&refusal).await.ok()?;
    stream.shutdown().await.ok()?;
    // Closing with unread data would reset the connection, and the client could lose the response.
    let _ = tokio::io::copy(&mut stream.take(1 << 16), &mut tokio::io::sink()).await;
    None
}

fn config(resolver: Arc<dyn ResolvesServerCert>, protocols: &[&[u8]]) -> Result<ServerConfig, rustls::Error> {
    let mut provider = ring::default_provider();
    // Every client supports one of these. One that prefers P-384 would make its handshake cost milliseconds.
    provider.kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let mut config = builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_cert_resolver(resolver);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(config)
}
