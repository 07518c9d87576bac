//! A registry on a machine's loopback interface that serves one image and withholds its layer until it is released.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use rialto_chaos::netns::Machine;

use crate::image::{Image, digest, media_type};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The running registry. It stops when it is dropped.
pub(super) struct Registry {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    image: Image,
    is_released: AtomicBool,
    is_stopped: AtomicBool,
}

impl Registry {
    pub fn start(machine: &Machine, image: Image) -> Result<Self> {
        let listener = machine.within(|| TcpListener::bind("127.0.0.1:0"))??;
        listener.set_nonblocking(true)?;
        let shared = Arc::new(Shared { image, is_released: false.into(), is_stopped: false.into() });
        let registry = Self { address: listener.local_addr()?, shared: shared.clone() };
        thread::spawn(move || {
            while !shared.is_stopped.load(Ordering::Relaxed) {
                let shared = shared.clone();
                match listener.accept() {
                    Ok((stream, _)) => drop(thread::spawn(move || serve(&shared, stream))),
                    Err(_) => thread::sleep(POLL_INTERVAL),
                }
            }
        });
        Ok(registry)
    }

    /// Lets the download of the layer finish.
    pub fn release(&self) {
        self.shared.is_released.store(true, Ordering::Relaxed);
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.release();
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn serve(shared: &Shared, mut stream: TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    // A peer may try TLS first. Closing the connection makes it fall back to plain HTTP.
    if !reader.fill_buf()?.first().is_some_and(u8::is_ascii_uppercase) {
        return Ok(());
    }
    let head: Vec<String> = reader.lines().map_while(io::Result::ok).take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    let Image { manifest, config, layer } = &shared.image;
    let (status, body): (u16, &[u8]) = match path {
        "/v2/" => (200, b"{}"),
        _ if !path.starts_with("/v2/slow/") => (404, b"{}"),
        _ if path.contains("/manifests/") => (200, manifest),
        _ if path.ends_with(&digest(config)) => (200, config),
        _ => (200, layer),
    };
    let (kind, length) = (media_type("manifest.v1+json"), body.len());
    write!(
        stream,
        "HTTP/1.1 {status} \r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    )?;
    let (first_half, second_half) = body.split_at(length / 2);
    stream.write_all(first_half)?;
    while body == layer && !shared.is_released.load(Ordering::Relaxed) {
        thread::sleep(POLL_INTERVAL);
    }
    stream.write_all(second_half)
}
