//! The daemon's access to the tunnel.
//!
//! The daemon creates the device and the socket and passes them to the process, which has no privileges.
//!
//! | Module | Purpose |
//! |---|---|
//! | `supervisor` | Keeps one up-to-date process running while a table exists |
//! | `link` | Carries the session with one process |
//! | `descriptors` | Creates the device and the UDP socket |

mod descriptors;
mod link;
mod supervisor;

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rialto_node_runner::{Name, supervise};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::table::{Announcement, Mac, MachineId, Report, Table};
pub use descriptors::create_device;
use supervisor::Supervisor;

/// The MTU of the device.
pub const MTU: u32 = 1_280;
/// The first bytes of a TCP connection that carries the tunnel. Those of the mesh begin with 0x13.
pub const PREAMBLE: [u8; 8] = *b"\xf7rialto1";
/// The most connections, and the most requests for probes, that wait for the process. Further ones are dropped.
const REQUESTS_MAX: usize = 64;

/// What [`Tunnel`] needs to know about its machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The directory of the control sockets.
    pub dir: PathBuf,
    /// The program that runs as `PROGRAM tunnel DIR ID`. It is `rialtod`.
    pub program: PathBuf,
    /// The name of the TAP device.
    pub device: String,
    pub mac: Mac,
    /// The address of the UDP socket. An unspecified address of either family serves IPv4 and IPv6.
    pub listen: SocketAddr,
    /// The size of the largest packet on the wire, at least 576. Probes may find a smaller one.
    pub mtu: Option<u32>,
    /// Whether the kernel and the process hand each other only single packets.
    pub no_offload: bool,
}

impl Settings {
    /// The settings for a data directory, with this program.
    pub fn new(data: &Path, device: &str, mac: Mac, listen: SocketAddr) -> Self {
        Self {
            dir: directory(data),
            program: "/proc/self/exe".into(),
            device: device.into(),
            mac,
            listen,
            mtu: None,
            no_offload: false,
        }
    }
}

/// The state of this machine's tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Whether the search for the process of an earlier daemon is over. The other fields are empty before.
    pub is_known: bool,
    /// Whether the daemon has set a table.
    pub is_wanted: bool,
    /// Present while a process runs. The device exists then. A process that follows a crash has a new key.
    pub announcement: Option<Announcement>,
    /// The device's interface index while a process runs. A device that is deleted returns with another one.
    pub device: Option<u32>,
    /// Why the tunnel does not work, as a sentence without its subject "the tunnel".
    pub trouble: Option<String>,
}

/// This machine's tunnel. Clones share their state.
#[derive(Clone)]
pub struct Tunnel(Arc<Shared>);

struct Shared {
    settings: Settings,
    /// Absent until the first call of [`Tunnel::set_table`].
    table: watch::Sender<Option<Option<Arc<Table>>>>,
    status: watch::Sender<Status>,
    report: watch::Sender<Option<Arc<Report>>>,
    connections: mpsc::Sender<TcpStream>,
    probes: mpsc::Sender<Vec<MachineId>>,
    /// Ends the supervisor, but not the process.
    stop: CancellationToken,
    /// Cancelled when the supervisor has ended.
    stopped: CancellationToken,
}

impl Tunnel {
    /// Adopts the running process. Without one, it reads one directory and starts nothing. Call it within a Tokio runtime.
    /// After `closing`, the process runs on its own.
    pub fn start(settings: Settings, closing: CancellationToken) -> Self {
        let ((connections, accepted), (probes, asked)) = (mpsc::channel(REQUESTS_MAX), mpsc::channel(REQUESTS_MAX));
        let (table, status, report, stopped) = Default::default();
        let shared = Arc::new(Shared {
            settings,
            table,
            status,
            report,
            connections,
            probes,
            stop: closing.child_token(),
            stopped,
        });
        let supervisor = Supervisor::new(shared.clone(), accepted, asked);
        // It watches `stop` by itself, because an interrupted hand-over would leave no process.
        supervise(Name::Tunnel, &CancellationToken::new(), supervisor, |supervisor| Box::pin(supervisor.run()));
        Self(shared)
    }

    /// Replaces the table. A table starts the process, even one without peers, and `None` ends it. The device stays. An
    /// adopted process keeps its own table until the first call, so make that call only with a complete view.
    pub fn set_table(&self, table: Option<Table>) {
        let table = Some(table.map(Arc::new));
        self.0.table.send_if_modified(|known| std::mem::replace(known, table) != *known);
    }

    pub fn status(&self) -> watch::Receiver<Status> {
        self.0.status.subscribe()
    }

    /// The latest report, or `None` while no process runs. A new one comes soon after a path has changed, and every second
    /// while only counters and round trips change.
    pub fn reports(&self) -> watch::Receiver<Option<Arc<Report>>> {
        self.0.report.subscribe()
    }

    /// Tests the paths to these members now, and opens sessions if necessary. The results appear in [`Tunnel::reports`].
    pub fn probe(&self, peers: Vec<MachineId>) {
        let _ = self.0.probes.try_send(peers);
    }

    /// Passes an accepted connection to the process, or closes it. Its first byte is that of [`PREAMBLE`], and the caller
    /// has only peeked at it. The call never blocks.
    pub fn accept(&self, connection: TcpStream) {
        let _ = self.0.connections.try_send(connection);
    }

    /// Ends the process for good, also after `closing`. Call it after the mesh has shut down. The device stays.
    pub async fn stop(&self) {
        self.0.stop.cancel();
        self.0.stopped.cancelled().await;
        link::end_all(&self.0.settings.dir).await;
        self.0.status.send_replace(Status { is_known: true, ..Status::default() });
        self.0.report.send_replace(None);
    }
}

/// Ends the process in a data directory that has no running daemon.
pub async fn end_orphans(data: &Path) {
    link::end_all(&directory(data)).await;
}

fn directory(data: &Path) -> PathBuf {
    std::path::absolute(data).unwrap_or_else(|_| data.into()).join("tunnel")
}
