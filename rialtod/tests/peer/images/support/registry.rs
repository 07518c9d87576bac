//! Runs Debian's docker-registry on a loopback port, pushes to it with skopeo, and provides a proxy that can break
//! connections.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

pub const USER: &str = "ada";
pub const PASSWORD: &str = "secret";
/// The bcrypt hash of the password. The registry accepts no other kind.
const HASH: &str = "$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";

/// Returns whether the required programs are installed, and records a skip if not.
pub fn registry_runs() -> bool {
    ["docker-registry", "skopeo"].into_iter().all(rialto_test_support::require_program)
}

/// The registry's authentication and transport.
pub enum Access {
    Open,
    /// [`USER`] with [`PASSWORD`].
    Password,
    /// Tokens from the server at `realm`, signed with `certificate`.
    Token {
        realm: String,
        certificate: PathBuf,
    },
    /// Anonymous access over TLS.
    Tls {
        certificate: PathBuf,
        key: PathBuf,
    },
}

/// Creates a key and a self-signed certificate for the loopback address: `key.pem` and `cert.pem`.
pub fn certificate(dir: &Path) -> PathBuf {
    certificate_with(dir, "127.0.0.1", false)
}

/// Like [`certificate`], for any address. By default, `openssl req -x509` marks a certificate as a CA.
pub fn certificate_with(dir: &Path, address: &str, is_ca: bool) -> PathBuf {
    let certificate = dir.join("cert.pem");
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", "-subj", "/CN=tests"])
        .args(["-addext", &format!("subjectAltName=IP:{address}")])
        .args([
            "-addext",
            if is_ca { "basicConstraints=critical,CA:TRUE" } else { "basicConstraints=critical,CA:FALSE" },
        ])
        .arg("-keyout")
        .arg(dir.join("key.pem"))
        .arg("-out")
        .arg(&certificate)
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    certificate
}

/// A registry process with its own directory.
pub struct Registry {
    pub dir: tempfile::TempDir,
    pub address: SocketAddr,
    process: Child,
}

impl Registry {
    pub fn start(access: Access) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display();
        let mut tls = String::new();
        let auth = match access {
            Access::Open => String::new(),
            Access::Tls { certificate, key } => {
                tls = format!("  tls:\n    certificate: {}\n    key: {}\n", certificate.display(), key.display());
                String::new()
            }
            Access::Password => {
                fs::write(dir.path().join("htpasswd"), format!("{USER}:{HASH}\n")).unwrap();
                format!("auth:\n  htpasswd:\n    realm: test\n    path: {path}/htpasswd\n")
            }
            Access::Token { realm, certificate } => format!(
                "auth:\n  token:\n    realm: {realm}\n    service: registry\n    issuer: tests\n    rootcertbundle: {}\n",
                certificate.display()
            ),
        };
        let config = format!(
            "version: 0.1\nlog:\n  level: info\nstorage:\n  filesystem:\n    rootdirectory: {path}/data\n{auth}http:\n  addr: 127.0.0.1:0\n{tls}"
        );
        fs::write(dir.path().join("config.yml"), config).unwrap();
        let mut process = Command::new("docker-registry")
            .arg("serve")
            .arg(dir.path().join("config.yml"))
            .env("OTEL_TRACES_EXPORTER", "none")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
        // The registry logs the port that the kernel assigned.
        let address = lines.find_map(|line| {
            let (_, rest) = line.split_once("listening on ")?;
            rest.split(['"', ',', ' ']).next()?.parse().ok()
        });
        // Drain its further output, or it would block.
        std::thread::spawn(move || lines.for_each(drop));
        Self { dir, address: address.expect("it listens"), process }
    }

    /// Pushes a layout as `repository:tag`, with every platform of its index.
    pub fn push(&self, layout: &Path, repository: &str, credentials: bool) {
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["copy", "--quiet", "--all", "--insecure-policy", "--dest-tls-verify=false"]);
        if credentials {
            skopeo.arg(format!("--dest-creds={USER}:{PASSWORD}"));
        }
        let to = format!("docker://{}/{repository}", self.address);
        let done = skopeo.arg(format!("oci:{}", layout.display())).arg(to).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }

    /// The file of a blob.
    pub fn blob(&self, digest: &str) -> PathBuf {
        let hex = digest.strip_prefix("sha256:").unwrap();
        self.dir.path().join("data/docker/registry/v2/blobs/sha256").join(&hex[..2]).join(hex).join("data")
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A TCP proxy to a registry. It counts response bytes and can break connections.
pub struct Proxy {
    pub address: SocketAddr,
    /// The response bytes so far.
    pub answered: Arc<AtomicU64>,
    /// The number of response bytes after which a new connection breaks.
    left: Arc<AtomicU64>,
    accepting: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy whose connections break after `breaks_after` response bytes.
    pub async fn to(registry: SocketAddr, breaks_after: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (answered, left) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(breaks_after)));
        let (counted, limit) = (answered.clone(), left.clone());
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (counted, limit) = (counted.clone(), limit.load(Ordering::SeqCst));
                tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(registry).await else { return };
                    let (mut from_client, mut to_client) = client.into_split();
                    let (mut from_server, mut to_server) = server.into_split();
                    let asking = tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
                    let (mut buffer, mut left) = (vec![0; 16 << 10], limit);
                    while left > 0 {
                        let count = from_server.read(&mut buffer).await.unwrap_or(0).min(left as usize);
                        if count == 0 || to_client.write_all(&buffer[..count]).await.is_err() {
                            break;
                        }
                        counted.fetch_add(count as u64, Ordering::SeqCst);
                        left -= count as u64;
                    }
                    asking.abort();
                });
            }
        });
        Self { address, answered, left, accepting }
    }

    /// Sets the number of response bytes after which new connections break.
    pub fn breaks_after(&self, bytes: u64) {
        self.left.store(bytes, Ordering::SeqCst);
    }

    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::SeqCst)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}
