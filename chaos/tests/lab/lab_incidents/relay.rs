//! A Unix socket that leads to a peer's API over a round trip of 200 ms.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(100);
/// The number of reads that can be under way in one direction.
const UNDER_WAY_MAX: usize = 256;

/// It accepts connections until it is dropped.
pub struct Relay {
    pub socket: PathBuf,
    is_closed: Arc<AtomicBool>,
}

impl Relay {
    pub fn start(peer: PathBuf) -> io::Result<Self> {
        let socket = peer.with_file_name("far.sock");
        let listener = UnixListener::bind(&socket)?;
        let is_closed = Arc::new(AtomicBool::new(false));
        let relay = Self { socket, is_closed: is_closed.clone() };

        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if is_closed.load(Ordering::SeqCst) {
                    return;
                }
                // If the peer is gone, the client sees its connection close.
                if let Ok(server) = UnixStream::connect(&peer) {
                    forward(&client, &server).and_then(|()| forward(&server, &client)).ok();
                }
            }
        });
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // This wakes the listener's thread.
        UnixStream::connect(&self.socket).ok();
    }
}

/// Copies one direction in the background. Reading goes on while earlier bytes wait, so the delays do not add up.
fn forward(from: &UnixStream, to: &UnixStream) -> io::Result<()> {
    let mut from = from.try_clone()?;
    let mut to = to.try_clone()?;
    let (sender, under_way) = sync_channel::<(Instant, Vec<u8>)>(UNDER_WAY_MAX);

    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + DELAY, buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in under_way {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Write).ok();
    });
    Ok(())
}
