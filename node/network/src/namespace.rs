//! The network namespace of one task. It has no name and exists as long as a process in it does.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};

use nix::fcntl::{OFlag, openat};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;
use nix::unistd::write;
use rialto_node_base::sys::process::Process;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::netlink::Netlink;

/// The sysctls that differ from the kernel's defaults. IPv6 is disabled because autoconfigured addresses would belong
/// to no app's network. VPN images expect forwarding, as under Docker. Setting it resets `accept_redirects`.
const SETTINGS: [(&str, &str); 6] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/default/disable_ipv6", "1"),
    ("ipv4/conf/all/accept_redirects", "0"),
    ("ipv4/conf/default/accept_redirects", "0"),
    ("ipv4/ip_unprivileged_port_start", "0"),
    ("ipv4/ping_group_range", "0 2147483647"),
];

/// An open handle to a network namespace.
pub struct Namespace(OwnedFd);

impl Namespace {
    /// Opens the current thread's namespace.
    pub fn own() -> io::Result<Self> {
        Ok(Self(File::open("/proc/thread-self/ns/net")?.into()))
    }

    /// Creates a namespace with a veth interface whose other end, `outer`, is in `machine`.
    pub async fn with_link(machine: &Namespace, outer: &str, address: Ipv4Addr, gateway: Ipv4Addr) -> io::Result<Self> {
        let (machine, outer) = (machine.0.try_clone()?, outer.to_owned());
        Self::create(async move |inside| {
            inside.loopback_up().await?;
            inside.task_link(&outer, machine.as_fd(), address, gateway).await
        })
        .await
    }

    /// Creates a namespace that has only the loopback interface.
    #[doc(hidden)]
    pub async fn with_loopback() -> io::Result<Self> {
        Self::create(async |inside| inside.loopback_up().await).await
    }

    /// Opens the namespace of a process. Returns `None` if the process has exited.
    #[doc(hidden)]
    pub fn of(process: Process) -> Option<Self> {
        let file = File::open(format!("/proc/{}/ns/net", process.pid)).ok()?;
        // Verify the process last, because its PID may have been reused.
        (Process::of(process.pid) == Some(process)).then(|| Self(file.into()))
    }

    #[doc(hidden)]
    pub fn into_descriptor(self) -> OwnedFd {
        self.0
    }

    /// Creates a namespace and configures it.
    async fn create(configure: impl AsyncFnOnce(Netlink) -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        thread(move || {
            enter_new()?;
            with_netlink(configure)?;
            Self::own()
        })
        .await
    }

    /// Runs `work` with a connection to this namespace, on a thread of its own.
    pub(super) async fn configure<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(Netlink) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.within(move || with_netlink(work)).await
    }

    /// Runs `work` in this namespace. Processes that it starts inherit the namespace.
    pub async fn within<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let namespace = self.0.try_clone()?;
        let runtime = Handle::current();
        thread(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            let _entered = runtime.enter();
            work()
        })
        .await
    }
}

/// The interface of a task, and the bridge port at its other end.
pub(super) struct TaskLink {
    pub outer: String,
    pub address: Ipv4Addr,
    pub gateway: Ipv4Addr,
    pub bridge: u32,
    pub group: u32,
    pub isolated: bool,
}

type Done = oneshot::Sender<io::Result<Namespace>>;

/// A namespace that a thread prepares in the background. The thread then waits for the task's link.
pub(super) struct NewNamespace {
    created: oneshot::Receiver<io::Result<Namespace>>,
    unlinked: Unlinked,
}

/// The thread of a namespace that has no link yet.
pub(super) struct Unlinked(oneshot::Sender<(TaskLink, Done)>);

impl NewNamespace {
    /// `machine` is the namespace of the bridge.
    pub fn begin(machine: &Namespace) -> io::Result<Self> {
        let machine = machine.0.try_clone()?;
        let (sender, request) = oneshot::channel::<(TaskLink, Done)>();
        let (report, created) = oneshot::channel();
        let work = async move |host: Netlink| {
            let prepared = async {
                let machine = Namespace::own()?;
                enter_new()?;
                let inside = Netlink::open()?;
                inside.loopback_up().await?;
                io::Result::Ok((machine, inside))
            };
            let (machine, inside) = match prepared.await {
                Ok(prepared) => prepared,
                Err(error) => return report.send(Err(error)).or(Ok(())),
            };
            drop(report.send(Namespace::own()));
            let Ok((link, done)) = request.await else { return Ok(()) };
            let create = async || inside.task_link(&link.outer, machine.0.as_fd(), link.address, link.gateway).await;
            let connected = async {
                match create().await {
                    // An earlier attempt to start the task has left its link.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                        host.delete(&link.outer).await?;
                        create().await?;
                    }
                    made => made?,
                }
                host.port(&link.outer, link.bridge, link.group, link.isolated).await?;
                Namespace::own()
            };
            drop(done.send(connected.await));
            Ok(())
        };
        let work = move || {
            let done =
                setns(machine, CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(|()| with_netlink(work));
            done.inspect_err(|error| tracing::warn!(%error, "cannot prepare a network namespace"))
        };
        std::thread::Builder::new().name("namespace".into()).spawn(work)?;
        Ok(Self { created, unlinked: Unlinked(sender) })
    }

    /// Whether the thread still waits.
    pub fn is_usable(&self) -> bool {
        !self.unlinked.0.is_closed()
    }

    /// Waits until the namespace exists.
    pub async fn open(self) -> io::Result<(Namespace, Unlinked)> {
        Ok((self.created.await.map_err(thread_failed)??, self.unlinked))
    }
}

impl Unlinked {
    /// Adds the task's link.
    pub async fn connect(self, link: TaskLink) -> io::Result<Namespace> {
        let (done, result) = oneshot::channel();
        drop(self.0.send((link, done)));
        result.await.map_err(thread_failed)?
    }
}

fn thread_failed(_: oneshot::error::RecvError) -> io::Error {
    io::Error::other("the network namespace thread failed; see the peer's log")
}

/// Moves the current thread into a new namespace.
fn enter_new() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    // A lookup of this directory searches the entries of all namespaces, so it happens only once.
    let Ok(settings) = File::open("/proc/sys/net") else { return Ok(()) };
    for (name, value) in SETTINGS {
        // Ignore settings that this kernel lacks.
        if let Ok(file) = openat(&settings, name, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty()) {
            let _ = write(file, value.as_bytes());
        }
    }
    Ok(())
}

/// Runs `work` with a connection that the current thread drives.
///
/// The kernel executes a request within the call that sends it. Adding or removing a link can take tens of milliseconds,
/// which would stall one of the peer's few worker threads.
fn with_netlink<T>(work: impl AsyncFnOnce(Netlink) -> io::Result<T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { work(Netlink::open()?).await })
}

/// Runs `work` on a new thread. A thread that has entered a namespace must not be reused.
async fn thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name("namespace".into()).spawn(move || done.send(work()).map_err(drop))?;
    result.await.map_err(|_| io::Error::other("the network namespace thread panicked"))?
}
