//! Debian's docker-registry behind a TCP proxy that a test can stall or break.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use rialto_chaos::netns::{Lab, NetworkHandle, run_within, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::TIMEOUT;

/// The addresses of the registry and of the proxy, on the machine's loopback interface.
const REGISTRY: &str = "127.0.0.1:5000";
const PROXY: &str = "127.0.0.1:5001";
/// The image of `examples/web`, through the proxy.
pub const WEB: &str = "127.0.0.1:5001/web:1";

pub struct Registry {
    folder: PathBuf,
    process: Child,
    proxy: watch::Sender<Proxy>,
    /// The runtime of the proxy.
    _carrier: Runtime,
}

/// The state of the proxy.
#[derive(Clone, Copy, Debug)]
struct Proxy {
    /// The number of response bytes that may still pass.
    left: u64,
    /// Whether connections are then closed. Otherwise they stall.
    breaks: bool,
}

impl Registry {
    /// Starts the registry on the first machine and pushes [`WEB`] to it.
    pub fn start(lab: &Lab) -> Self {
        let (machine, folder) = (lab.machine(0), lab.folder().join("registry"));
        fs::create_dir(&folder).unwrap();
        let settings = format!(
            "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: {REGISTRY}\n",
            folder.display()
        );
        fs::write(folder.join("config.yml"), settings).unwrap();
        let mut serve = machine.inside("docker-registry");
        serve.arg("serve").arg(folder.join("config.yml")).env("OTEL_TRACES_EXPORTER", "none");
        let process = serve.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let way = machine.entrance();
        until("the registry", TIMEOUT, || connect(&way).map_err(|error| error.to_string())).unwrap();

        let carrier = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = machine.within(|| std::net::TcpListener::bind(PROXY)).unwrap().unwrap();
        listener.set_nonblocking(true).unwrap();
        let proxy = watch::Sender::new(Proxy { left: u64::MAX, breaks: false });
        carrier.spawn(listen(listener, way, proxy.clone()));

        let mut push = machine.inside("skopeo");
        push.args(["copy", "--quiet", "--insecure-policy", "--dest-tls-verify=false"]);
        push.arg(format!("oci:{}", lab.build_web().unwrap().display())).arg(format!("docker://{WEB}"));
        run_within(&mut push, TIMEOUT).and_then(|pushed| pushed.ok()).unwrap();
        Self { folder, process, proxy, _carrier: carrier }
    }

    /// Stalls all connections after this many more bytes.
    pub fn stalls_after(&self, bytes: u64) {
        self.proxy.send_replace(Proxy { left: bytes, breaks: false });
    }

    /// Closes all connections after this many more bytes.
    pub fn breaks_after(&self, bytes: u64) {
        self.proxy.send_replace(Proxy { left: bytes, breaks: true });
    }

    pub fn heal(&self) {
        self.proxy.send_replace(Proxy { left: u64::MAX, breaks: false });
    }

    /// Waits until the byte allowance is used up.
    pub fn until_spent(&self) {
        let spent = || match self.proxy.borrow().left {
            0 => Ok(()),
            left => Err(format!("{left} bytes may come yet")),
        };
        until("the end of the wire", TIMEOUT, spent).unwrap();
    }

    /// The file of the image's only layer: its largest blob.
    pub fn layer(&self) -> PathBuf {
        let blobs = self.folder.join("docker/registry/v2/blobs/sha256");
        let list = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        let files = list(blobs).flat_map(list).map(|blob| blob.join("data"));
        files.max_by_key(|file| fs::metadata(file).unwrap().len()).unwrap()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn connect(way: &NetworkHandle) -> io::Result<std::net::TcpStream> {
    way.within(|| std::net::TcpStream::connect(REGISTRY)).map_err(io::Error::other)?
}

async fn listen(listener: std::net::TcpListener, way: NetworkHandle, proxy: watch::Sender<Proxy>) {
    let listener = TcpListener::from_std(listener).unwrap();
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = connect(&way) else { continue };
        server.set_nonblocking(true).unwrap();
        tokio::spawn(carry(client, TcpStream::from_std(server).unwrap(), proxy.clone()));
    }
}

/// Proxies one connection. Requests always pass; responses pass within the allowance.
async fn carry(client: TcpStream, server: TcpStream, proxy: watch::Sender<Proxy>) -> io::Result<()> {
    let (mut asked, to_client) = client.into_split();
    let (answered, mut to_server) = server.into_split();
    // The connection closes when either direction ends.
    tokio::select! {
        asking = tokio::io::copy(&mut asked, &mut to_server) => asking.map(drop),
        answering = answer(answered, to_client, proxy) => answering,
    }
}

async fn answer(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, proxy: watch::Sender<Proxy>) -> io::Result<()> {
    let (mut buffer, mut state) = (vec![0; 16 << 10], proxy.subscribe());
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        let mut at = 0;
        while at < count {
            let left = state.wait_for(|now| now.left > 0 || now.breaks).await.map_err(io::Error::other)?.left;
            if left == 0 {
                return Ok(());
            }
            let through = left.min((count - at) as u64);
            proxy.send_modify(|now| now.left = now.left.saturating_sub(through));
            to.write_all(&buffer[at..at + through as usize]).await?;
            at += through as usize;
        }
    }
}
