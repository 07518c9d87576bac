//! The daemon's access to the processes of this machine's copies.
//!
//! | Module | Purpose |
//! |---|---|
//! | `supervisor` | Keeps one process running, and carries its orders, reports and register requests |
//! | `launch` | Starts and ends a process, and deletes its files |
//! | `connection` | The control socket |
//! | `listener` | The port for the copies on other machines |

mod connection;
mod launch;
mod listener;
mod supervisor;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rialto_data::base::ids::{PeerId, VolumeId};
use rialto_data::model::copies::{CopyOrder, CopyReport, Fault, Role};
use rialto_data::model::register::{RegisterReply, RegisterRequest};
use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Failure, Name, supervise};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::control::{Request, Response};
use crate::layout::Layout;
use crate::{SupersededCopies, lock};
use connection::Connection;
use listener::Listener;
use supervisor::{LocalCopy, Supervisor};

const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);
const ADOPTION_POLL: Duration = Duration::from_millis(5);
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on a request about a snapshot, which may first have to flush much data.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What [`Copies`] needs to know about its machine.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The data directory. A copy's files are in `volumes/copies/ID`, and the primary mounts the volume at `volumes/ID`.
    pub data: PathBuf,
    pub peer: PeerId,
    /// Where the other copies connect. Port 0 selects a free port. Nothing listens while there is no copy.
    pub listen: SocketAddr,
    /// The program that runs a copy as `PROGRAM volume DIR`. It is `rialtod`.
    pub program: PathBuf,
    /// The parent of the tasks' cgroups (the executor's `prefix`). A copy runs below it, in `volume-ID`.
    pub cgroup: String,
}

/// What the copies need from the daemon.
pub trait Daemon: Send + Sync + 'static {
    /// Passes a copy's changed state to the brain. It must not block. An idle copy causes no calls.
    fn report(&self, volume: VolumeId, report: CopyReport);

    /// Performs a request in the lock group. `None` means that the outcome is unknown. The copy retries by itself, and
    /// the future is dropped after 10 s.
    fn register(&self, request: RegisterRequest) -> Pin<Box<dyn Future<Output = Option<RegisterReply>> + Send>>;
}

/// This machine's copies. Clones share their state. Dropping the last one leaves the processes running.
#[derive(Clone)]
pub struct Copies(Arc<Shared>);

struct Shared {
    settings: Arc<Settings>,
    daemon: Arc<dyn Daemon>,
    runtime: Handle,
    gateway: watch::Sender<Option<Ipv4Addr>>,
    table: Mutex<Table>,
    superseded_changed: Arc<Notify>,
}

#[derive(Default)]
struct Table {
    entries: BTreeMap<VolumeId, Entry>,
    /// It exists while there are entries.
    listener: Option<Listener>,
    is_stopped: bool,
}

struct Entry {
    copy: Arc<LocalCopy>,
    orders: watch::Sender<Option<CopyOrder>>,
    supervisor: JoinHandle<()>,
}

impl Copies {
    /// Adopts the running processes, which then report at once. A copy whose process has ended waits for its order.
    /// Call it within a Tokio runtime. Without copies it reads one directory and starts nothing.
    pub fn start(settings: Settings, daemon: Arc<dyn Daemon>) -> Self {
        let (found, settings) = (Layout::all(&settings.data), Arc::new(settings));
        let (runtime, gateway) = (Handle::current(), watch::Sender::default());
        let (table, superseded_changed) = Default::default();
        let copies = Self(Arc::new(Shared { settings, daemon, runtime, gateway, table, superseded_changed }));
        found.into_iter().for_each(|layout| copies.add(&mut lock(&copies.0.table), layout.volume, None));
        copies
    }

    /// Replaces the order of a copy. It does not block, and failures arrive as [`CopyReport::fault`].
    ///
    /// It creates the copy's files only if this machine has never had the copy. It remembers that on the data
    /// directory's own disk (`DATA/copy-marks/ID`), and reports [`Fault::Missing`] if the files have disappeared.
    pub fn order(&self, volume: VolumeId, order: CopyOrder) {
        let mut table = lock(&self.0.table);
        let order = Some(order);
        match table.entries.get(&volume) {
            Some(entry) if *entry.orders.borrow() == order => {}
            Some(entry) => drop(entry.orders.send_replace(order)),
            None if table.is_stopped => {}
            None => self.add(&mut table, volume, order),
        }
    }

    /// Sets a further address to listen at, through which the copies in other sites connect.
    pub fn set_gateway(&self, gateway: Option<Ipv4Addr>) {
        self.0.gateway.send_if_modified(|known| std::mem::replace(known, gateway) != gateway);
    }

    fn add(&self, table: &mut Table, volume: VolumeId, order: Option<CopyOrder>) {
        let Shared { settings, daemon, runtime, gateway, .. } = &*self.0;
        let _runtime = runtime.enter();
        let listen = || Listener::start(settings.listen, gateway.subscribe(), settings.data.clone());
        let port = table.listener.get_or_insert_with(listen).port.clone();
        let copy = Arc::new(LocalCopy {
            layout: Layout::new(&settings.data, volume),
            settings: settings.clone(),
            daemon: daemon.clone(),
            report: Mutex::default(),
            session: watch::Sender::default(),
            superseded_changed: self.0.superseded_changed.clone(),
        });
        let (orders, receiver) = watch::channel(order);
        let supervisor = Supervisor { copy: copy.clone(), orders: receiver, port, farewell: None };
        let state = (supervisor, Arc::downgrade(&self.0));
        let supervisor = supervise(Name::VolumeCopy, &CancellationToken::new(), state, |state| Box::pin(keep(state)));
        table.entries.insert(volume, Entry { copy, orders, supervisor });
    }

    /// Waits until the adopted processes have reported, but for at most two seconds.
    pub async fn adopted(&self) {
        let copies: Vec<Arc<LocalCopy>> =
            lock(&self.0.table).entries.values().map(|entry| entry.copy.clone()).collect();
        let all_report = async {
            for copy in copies {
                let is_running = connection::connect(&copy.layout).await.is_ok();
                while is_running && lock(&copy.report).is_none() {
                    sleep(ADOPTION_POLL).await;
                }
            }
        };
        let _ = timeout(ADOPTION_TIMEOUT, all_report).await;
    }

    /// Tries whether this machine can store and mount a volume.
    pub async fn try_volume(&self) -> crate::Trial {
        crate::trial::run(&self.0.settings).await
    }

    /// Returns whether this machine has a copy of the volume, or an order for one.
    pub fn has(&self, volume: VolumeId) -> bool {
        lock(&self.0.table).entries.contains_key(&volume)
    }

    /// Returns the volumes of which this machine has a copy, or an order for one.
    pub fn volumes(&self) -> Vec<VolumeId> {
        lock(&self.0.table).entries.keys().copied().collect()
    }

    /// The copies that a forced promotion has set aside.
    pub fn superseded(&self) -> SupersededCopies {
        SupersededCopies::new(&self.0.settings.data, &self.0.settings.program)
    }

    /// Completes after a copy was set aside or such a copy was deleted. Only one caller may wait.
    pub async fn superseded_changed(&self) {
        self.0.superseded_changed.notified().await;
    }

    /// Deletes a copy that was set aside.
    pub async fn delete_superseded(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let store = self.superseded();
        let id = id.to_owned();
        let deleted = spawn_blocking(move || store.delete(volume, &id)).await?;
        self.0.superseded_changed.notify_one();
        deleted
    }

    /// Returns the last report of a copy.
    pub fn report(&self, volume: VolumeId) -> Option<CopyReport> {
        lock(&self.copy(volume).ok()?.report).clone()
    }

    fn copy(&self, volume: VolumeId) -> io::Result<Arc<LocalCopy>> {
        let copy = lock(&self.0.table).entries.get(&volume).map(|entry| entry.copy.clone());
        copy.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "this machine has no copy of the volume"))
    }

    fn ordered_size(&self, volume: VolumeId) -> Option<u64> {
        let table = lock(&self.0.table);
        let order = table.entries.get(&volume)?.orders.borrow();
        order.as_ref().map(|order| order.size)
    }

    /// Prepares the start of a task, and returns once the volume is mounted. Call it before the shim starts, and before
    /// anything reads `volumes/ID`. It fails after 60 s. It replaces outdated secondaries, and an outdated primary that no
    /// task uses. It waits up to 15 s for a growth of the volume.
    ///
    /// The copy kills the processes in `cgroup` (as in `Plan::cgroup`) when it is fenced or must remount. It forgets the
    /// cgroup by itself once that is gone.
    pub async fn attach(&self, volume: VolumeId, cgroup: &str) -> io::Result<()> {
        self.wait_for_mount(volume, Some(cgroup), true).await
    }

    /// Returns once the volume is mounted, for a user that is no task, such as a restore. It fails after 60 s.
    pub async fn mounted(&self, volume: VolumeId) -> io::Result<()> {
        self.wait_for_mount(volume, None, false).await
    }

    /// Like [`Self::mounted`]. It replaces an outdated process that nothing uses.
    pub async fn renewed(&self, volume: VolumeId) -> io::Result<()> {
        self.wait_for_mount(volume, None, true).await
    }

    async fn wait_for_mount(&self, volume: VolumeId, cgroup: Option<&str>, renews: bool) -> io::Result<()> {
        let attempt = || async {
            let copy = self.copy(volume)?;
            let mut sessions = copy.session.subscribe();
            let number = sessions.wait_for(|session| session.is_open).await.map_err(io::Error::other)?.number;
            if renews && copy.replace().await {
                sessions.wait_for(|session| session.number > number).await.map_err(io::Error::other)?;
            }
            let request = Request::Attach { cgroup: cgroup.map(str::to_owned), size: self.ordered_size(volume) };
            Connection::open(&copy.layout, &request).await?.response().await?;
            copy.show(copy.layout.mount_point()).await
        };
        // The order may be on its way, and the process may be replaced meanwhile.
        let mut last = None;
        let attempts = async {
            while let Err(error) = attempt().await {
                last = Some(error.to_string());
                sleep(RETRY_PAUSE).await;
            }
        };
        if timeout(MOUNT_TIMEOUT, attempts).await.is_ok() {
            return Ok(());
        }
        let report = self.report(volume).unwrap_or_default();
        let reason = report.fault.as_ref().and_then(explain).or(report.blocked).or(last);
        let reason = reason.unwrap_or_else(|| "this machine's copy is not the primary".into());
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("the volume is not mounted: {reason}")))
    }

    /// On the primary, takes a snapshot of all completed writes. It returns the ID once every in-sync copy has it.
    /// The next report lists it.
    pub async fn snapshot(&self, volume: VolumeId, label: &str) -> io::Result<u64> {
        match self.ask(volume, Request::Snapshot { label: label.into() }).await?.0 {
            Response::Snapshot { id } => Ok(id),
            other => Err(unexpected(&other)),
        }
    }

    /// On the primary, deletes a snapshot from all copies. An unknown ID is no error. A mounted snapshot fails with
    /// [`io::ErrorKind::ResourceBusy`].
    pub async fn delete_snapshot(&self, volume: VolumeId, id: u64) -> io::Result<()> {
        self.ask(volume, Request::DeleteSnapshot { id }).await.map(drop)
    }

    /// On the primary, gives the volume the content of one of its snapshots, however full it is. All snapshots stay. It
    /// fails with [`io::ErrorKind::ResourceBusy`] while anything uses the volume, and an outdated process may refuse it.
    ///
    /// Once it has changed a block, it continues without its caller, and also after a crash or a failover.
    pub async fn revert(&self, volume: VolumeId, id: u64) -> io::Result<()> {
        let copy = self.copy(volume)?;
        // Its duration depends on the amount of data. The copy itself gives up on a request that hangs.
        Connection::open(&copy.layout, &Request::Revert { id }).await?.response().await?;
        copy.show(copy.layout.mount_point()).await
    }

    /// On the primary, mounts a snapshot read-only. Each call makes its own mount.
    pub async fn mount_snapshot(&self, volume: VolumeId, id: u64) -> io::Result<MountedSnapshot> {
        match self.ask(volume, Request::MountSnapshot { id }).await? {
            (Response::Mounted { name }, connection) => {
                let copy = self.copy(volume)?;
                let path = copy.layout.mounts().join(name);
                copy.show(path.clone()).await?;
                Ok(MountedSnapshot { path, _connection: connection })
            }
            (other, _) => Err(unexpected(&other)),
        }
    }

    async fn ask(&self, volume: VolumeId, request: Request) -> io::Result<(Response, Connection)> {
        let opened = Connection::open(&self.copy(volume)?.layout, &request).await;
        let mut connection =
            opened.map_err(|error| io::Error::other(format!("the volume's copy has no process: {error}")))?;
        Ok((timeout(SNAPSHOT_TIMEOUT, connection.response()).await??, connection))
    }

    /// Ends all processes and unmounts their volumes, for `--stop-tasks` or the removal of the machine. Call it after
    /// the tasks have stopped. The data stays, and later orders are ignored.
    pub async fn stop_all(&self) {
        let Table { entries, .. } =
            std::mem::replace(&mut *lock(&self.0.table), Table { is_stopped: true, ..Table::default() });
        self.stop(entries).await;
    }

    /// Like [`Self::stop_all`], but the copies that are no primaries keep running.
    pub async fn stop_primaries(&self) {
        let is_primary = |(_, entry): &(VolumeId, Entry)| {
            lock(&entry.copy.report).as_ref().is_some_and(|one| one.role == Role::Primary)
        };
        let primaries = {
            let mut table = lock(&self.0.table);
            let (primaries, others) = std::mem::take(&mut table.entries).into_iter().partition(is_primary);
            (table.entries, table.is_stopped) = (others, true);
            primaries
        };
        self.stop(primaries).await;
    }

    async fn stop(&self, entries: BTreeMap<VolumeId, Entry>) {
        let stop = |Entry { copy, orders, supervisor }| {
            drop(orders);
            self.0.runtime.spawn(async move {
                // It must not start another process.
                let _ = supervisor.await;
                if let Err(error) = copy.end_process().await {
                    warn!(volume = %copy.layout.volume.hex(), %error, "cannot stop a copy");
                }
            })
        };
        for stopped in entries.into_values().map(stop).collect::<Vec<_>>() {
            let _ = stopped.await;
        }
    }
}

/// Runs a supervisor, and forgets its copy once that is deleted.
async fn keep((supervisor, shared): &mut (Supervisor, Weak<Shared>)) -> Result<(), Failure> {
    while supervisor.run().await {
        let Some(shared) = shared.upgrade() else { break };
        let mut table = lock(&shared.table);
        if !supervisor.orders.has_changed().unwrap_or(false) {
            table.entries.remove(&supervisor.copy.layout.volume);
            if table.entries.is_empty() {
                table.listener = None;
            }
            break;
        }
    }
    Ok(())
}

fn explain(fault: &Fault) -> Option<String> {
    match fault {
        Fault::DiskFull => Some("the machine's disk is full".into()),
        Fault::Missing => Some("the files of its copy are missing".into()),
        Fault::Failed(reason) => Some(reason.clone()),
        _ => None,
    }
}

fn unexpected(response: &Response) -> io::Error {
    io::Error::other(format!("unexpected response from the volume's copy: {response:?}"))
}

/// Ends the processes in a data directory that has no running daemon. It blocks.
pub fn end_orphans(data: &Path) {
    for layout in Layout::all(data) {
        let cgroup = launch::current_cgroup(&layout);
        match launch::end(&layout) {
            Ok(()) => cgroup.iter().for_each(|cgroup| launch::remove_cgroup(cgroup)),
            Err(error) => warn!(volume = %layout.volume.hex(), %error, "cannot stop a copy"),
        }
    }
}

/// Removes the mounts of a copy whose process has ended and whose directory `dir` was deleted. It blocks.
pub fn unmount_lost_copy(dir: &Path) -> io::Result<()> {
    let layout = Layout::of_dir(dir).ok_or(io::ErrorKind::InvalidInput)?;
    launch::clear_mounts(&layout)
}

/// A mounted snapshot. The mount is detached when this value is dropped or the daemon ends. A task that has bound the
/// directory by then keeps reading it until it exits.
pub struct MountedSnapshot {
    path: PathBuf,
    _connection: Connection,
}

impl MountedSnapshot {
    /// The root of the snapshot's file system. The volume's files are in its subdirectory `data`.
    pub fn path(&self) -> &Path {
        &self.path
    }
}
