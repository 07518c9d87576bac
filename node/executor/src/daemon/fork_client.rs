//! Starts shims through the fork server, and starts that server when it is needed.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, Shutdown, SockFlag, SockType, setsockopt, shutdown, socketpair, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use rialto_node_base::background;
use rialto_node_base::sys::process::Pidfd;
use rialto_node_task::fork_request::{self, ForkRequest, PLACEHOLDER};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// How long the server may take to start and respond, in seconds.
const RESPONSE_SECONDS_MAX: i64 = 60;
/// How many servers receive one request. The first may have exited because it was idle.
const ATTEMPTS: usize = 2;

/// The daemon's side of the fork server.
pub(super) struct ForkClient {
    program: PathBuf,
    /// The server's argument, which has the length of a task directory's path.
    placeholder: PathBuf,
    quit: CancellationToken,
    server: Mutex<Option<Server>>,
}

struct Server {
    socket: Arc<OwnedFd>,
    process: Pidfd,
}

impl ForkClient {
    /// `tasks` holds the task directories. The server exits when `quit` is cancelled.
    pub fn new(program: PathBuf, tasks: &Path, quit: CancellationToken) -> Self {
        Self { program, placeholder: tasks.join(OsStr::from_bytes(PLACEHOLDER)), quit, server: Mutex::default() }
    }

    /// Starts a shim. It blocks. Call it within a Tokio runtime, from the host's network namespace.
    ///
    /// After an error, no shim exists. If the outcome is unknown, the call succeeds, and the shim's control socket shows
    /// whether it exists.
    pub fn fork(&self, request: ForkRequest) -> io::Result<()> {
        let mut current = self.server.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..ATTEMPTS {
            let server = current.take().map_or_else(|| self.start_server(), Ok)?;
            match request.send(&server.socket) {
                Err(Errno::EPIPE | Errno::ECONNRESET) => continue,
                sent => sent?,
            }
            match fork_request::response(&server.socket) {
                Ok(forked) => {
                    *current = Some(server);
                    // Reap the shim even if the executor is dropped.
                    background::spawn(reap(forked?));
                }
                Err(Errno::ECONNRESET) => continue,
                Err(errno) => {
                    warn!(%errno, "the fork server did not respond; replacing it");
                    let _ = server.process.signal(libc::SIGKILL);
                }
            }
            return Ok(());
        }
        Err(io::Error::other("the fork server exited at startup; see the peer's log"))
    }

    fn start_server(&self) -> io::Result<Server> {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        setsockopt(&ours, sockopt::ReceiveTimeout, &TimeVal::seconds(RESPONSE_SECONDS_MAX))?;
        let mut child = tokio::process::Command::new(&self.program)
            .arg0("rialto-shim")
            .arg("shim")
            .arg(&self.placeholder)
            .env_clear()
            .current_dir("/")
            .stdin(theirs)
            .stdout(Stdio::null())
            .spawn()?;
        let process = Pidfd::of(child.id().ok_or(Errno::ESRCH)? as i32)?;
        let (socket, quit) = (Arc::new(ours), self.quit.clone());
        let open = Arc::downgrade(&socket);
        background::spawn(async move {
            if quit.run_until_cancelled(child.wait()).await.is_none() {
                let _ = open.upgrade().map(|socket| shutdown(socket.as_raw_fd(), Shutdown::Write));
                let _ = child.wait().await;
            }
        });
        Ok(Server { socket, process })
    }
}

/// Waits for a child of this process to exit, and releases its PID.
async fn reap(shim: Pid) -> io::Result<()> {
    let pidfd = Pidfd::of(shim.as_raw())?.0;
    // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
    let exited = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }?;
    exited.readable().await?.retain_ready();
    waitpid(shim, Some(WaitPidFlag::WNOHANG))?;
    Ok(())
}
