//! The servers that the tests start. Each has a loopback address of its own, so no other test takes its free ports.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rialto_test_support::poll;
use rialto_test_support::require_program;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;
use tempfile::TempDir;

use crate::{Account, Certificate, Directory, Error, Method, challenge_certificate};

pub fn listeners<const N: usize>() -> [TcpListener; N] {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let address = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    std::array::from_fn(|_| TcpListener::bind((address, 0)).unwrap())
}

pub fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    poll(Duration::from_secs(60), || is_done().then_some(()).ok_or(what));
}

/// Writes a shell script. A child process writes it, because a file that this process has open for writing while
/// another test forks cannot be executed.
pub fn script(path: PathBuf, body: &str) -> PathBuf {
    let mut write = Command::new("sh");
    assert!(
        write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$0""#]).arg(&path).arg(body).status().unwrap().success()
    );
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// A program that is killed when the test ends.
pub struct Server(Child);

impl Server {
    fn start(command: &mut Command, log: &Path, addresses: &[SocketAddr]) -> Self {
        let log = File::create(log).unwrap();
        let server = Self(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        until(&format!("{command:?}"), || addresses.iter().all(|address| TcpStream::connect(address).is_ok()));
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

pub fn tls(stream: TcpStream, chain: &str, key: &str, protocol: &str) -> StreamOwned<ServerConnection, TcpStream> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let key = CertifiedKey::new(chain, rustls::crypto::ring::sign::any_supported_type(&key).unwrap());
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = vec![protocol.into()];
    StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), stream)
}

/// Answers one request. `respond` maps its path to the status with the headers, and the body.
fn answer(mut stream: impl Read + Write, respond: impl Fn(&str) -> (String, String)) {
    let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
    let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(path) = request.first().and_then(|line| line.split(' ').nth(1)) else { return };
    let (head, body) = respond(path);
    write!(stream, "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len()).ok();
}

fn serve(listener: TcpListener, handle: impl Fn(TcpStream) + Send + 'static) {
    std::thread::spawn(move || listener.incoming().flatten().for_each(handle));
}

pub fn serve_https(listener: TcpListener, chain: String, key: String, respond: fn(&str) -> (String, String)) {
    serve(listener, move |stream| answer(tls(stream, &chain, &key, "http/1.1"), respond));
}

/// A self-signed certificate for an address, and its key.
pub fn identity(address: SocketAddr) -> (String, String) {
    let made = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// Pebble, a DNS server that resolves every name to the responders, and the responders to its challenges.
pub struct Pebble {
    pub directory: Directory,
    pub api: SocketAddr,
    pub dns: SocketAddr,
    /// The HTTP API of the DNS server.
    pub dns_api: SocketAddr,
    pub folder: TempDir,
    /// The host and the key authorization that the responders know.
    published: Arc<Mutex<(String, String)>>,
    _servers: [Server; 2],
}

impl Pebble {
    /// `resolver` replaces Pebble's own DNS server.
    pub fn start(resolver: Option<SocketAddr>) -> Option<Self> {
        Self::start_with(resolver, None)
    }

    /// With the ID and the key of an external account, Pebble requires it.
    pub fn start_with(resolver: Option<SocketAddr>, external: Option<(&str, &str)>) -> Option<Self> {
        if !require_program("pebble") {
            return None;
        }
        let (folder, [http, alpn, free @ ..]) = (TempDir::new().unwrap(), listeners::<5>());
        let [api, dns, dns_api] = free.map(|listener| listener.local_addr().unwrap());
        let mut command = Command::new("pebble-challtestsrv");
        command.args(["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=", &format!("-defaultIPv4={}", api.ip())]);
        command.args([format!("-dns01={dns}"), format!("-management={dns_api}")]);
        let names = Server::start(&mut command, &folder.path().join("dns.log"), &[dns, dns_api]);

        let (root, key) = identity(api);
        let settings = json!({"pebble": {
            "listenAddress": api, "certificate": "api.pem", "privateKey": "api.key",
            "httpPort": http.local_addr().unwrap().port(), "tlsPort": alpn.local_addr().unwrap().port(),
            "externalAccountBindingRequired": external.is_some(),
            "externalAccountMACKeys": BTreeMap::from_iter(external),
        }});
        for (name, text) in [("api.pem", &root), ("api.key", &key), ("pebble.json", &settings.to_string())] {
            fs::write(folder.path().join(name), text).unwrap();
        }
        let mut command = Command::new("pebble");
        command.args(["-strict", "-config=pebble.json", &format!("-dnsserver={}", resolver.unwrap_or(dns))]);
        command.env_clear().current_dir(&folder).env("PATH", std::env::var_os("PATH").unwrap());
        command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "100")]);
        let pebble = Server::start(&mut command, &folder.path().join("pebble.log"), &[api]);

        let published = Arc::<Mutex<(String, String)>>::default();
        let known = published.clone();
        let respond = move |_: &str| ("200 OK".to_owned(), known.lock().unwrap().1.clone());
        serve(http, move |stream| answer(stream, &respond));
        let known = published.clone();
        serve(alpn, move |stream| {
            let (host, key_authorization) = known.lock().unwrap().clone();
            let certificate = challenge_certificate(&host, &key_authorization).unwrap();
            let mut stream = tls(stream, &certificate.chain, &certificate.key, "acme-tls/1");
            stream.conn.complete_io(&mut stream.sock).ok();
        });
        let directory = Directory::new(format!("https://{api}/dir"), Some(root));
        Some(Self { directory, api, dns, dns_api, folder, published, _servers: [names, pebble] })
    }

    /// Returns the account as another machine would read it.
    pub async fn register(&self) -> Account {
        let account = Account::register(self.directory.clone(), "admin@example.com").await.unwrap();
        Account::decode(&account.encode()).unwrap()
    }

    pub async fn order(&self, account: &Account, host: &str, method: Method<'_>) -> Result<Certificate, Error> {
        account.order(host, method, |key_authorization| self.publish(host, key_authorization)).await
    }

    pub async fn publish(&self, host: &str, key_authorization: String) -> Result<(), String> {
        *self.published.lock().unwrap() = (host.to_owned(), key_authorization);
        Ok(())
    }

    pub fn orders(&self) -> usize {
        self.logged("Added order")
    }

    pub fn issued(&self) -> usize {
        self.logged("Issued certificate")
    }

    fn logged(&self, text: &str) -> usize {
        fs::read_to_string(self.folder.path().join("pebble.log")).unwrap().matches(text).count()
    }
}

/// Knot with the zone `example.com`, which [`Knot::KEY`] may update.
pub struct Knot {
    pub address: SocketAddr,
    _server: Server,
    _folder: TempDir,
}

impl Knot {
    pub const KEY: &str = "hmac-sha512:rialto:c2VjcmV0IG9mIHRoZSB6b25l";

    pub fn start() -> Option<Self> {
        if !require_program("knotd") {
            return None;
        }
        let (folder, [address]) = (TempDir::new().unwrap(), listeners().map(|free| free.local_addr().unwrap()));
        let (path, ip, port) = (folder.path().display(), address.ip(), address.port());
        let settings = format!(
            "server:\n rundir: {path}\n listen: {ip}@{port}\n udp-workers: 1\n tcp-workers: 1\n\
             log:\n - target: stdout\n   any: info\n\
             database:\n storage: {path}\n\
             key:\n - id: rialto\n   algorithm: hmac-sha512\n   secret: c2VjcmV0IG9mIHRoZSB6b25l\n\
             acl:\n - id: update\n   key: rialto\n   action: update\n\
             zone:\n - domain: example.com\n   file: {path}/zone\n   acl: update\n"
        );
        let zone = format!(
            "$TTL 60\n@ SOA ns admin 1 60 60 60 60\n@ NS ns\nns A {ip}\n\
             _acme-challenge.alias CNAME _acme-challenge.delegated\n_acme-challenge.apex CNAME @\n\
             _acme-challenge.odd CNAME _acme-challenge.\\-rf\n*.hosted CNAME balancer.example.net.\n"
        );
        fs::write(folder.path().join("knot.conf"), settings).unwrap();
        fs::write(folder.path().join("zone"), zone).unwrap();
        let log = folder.path().join("knot.log");
        let server =
            Server::start(Command::new("knotd").arg("-c").arg(folder.path().join("knot.conf")), &log, &[address]);
        until("the zone", || fs::read_to_string(&log).unwrap().contains("[example.com.] loaded"));
        Some(Self { address, _server: server, _folder: folder })
    }
}
