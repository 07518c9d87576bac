//! The `rialtod enter TASK_DIR` process, which serves one exec or copy session.
//!
//! The daemon starts one such single-threaded process per session, so the daemon's own process stays out of the
//! container. Descriptor 0 is the client's connection and carries [`rialto_data::api::session`] frames. The proxies in
//! between only forward bytes.
//!
//! | Module | Purpose |
//! |---|---|
//! | `frames` | The session connection |
//! | `exec` | Runs a command and relays its streams |
//! | `join` | Joins the container's cgroups and namespaces and drops privileges |
//! | `reaper` | Kills all processes of a health check that has timed out |
//! | `session_processes` | Ends the processes of a session whose client is gone |
//! | `terminal` | Allocates a pseudo-terminal in the container |
//! | `copy` | Copies files as tar archives |
//! | `volume` | Backs up and restores a whole volume |

mod copy;
mod exec;
mod frames;
mod join;
mod reaper;
mod session_processes;
pub(super) mod terminal;
mod volume;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::process::exit;

use libcontainer::oci_spec::runtime as oci;
use nix::libc;
use nix::unistd::setsid;
use rialto_data::api::ErrorCode;
use rialto_data::api::session::{Failed, Frame, Open};
use rialto_node_base::sys::process::{Pidfd, Process, boot_id};
use rialto_node_task::control::CHECK_FLAG;
use rialto_node_task::dir::{Plan, ShimInfo, TaskDir};
use rialto_node_task::passwd::User;
use rialto_node_task::secret_variables::{self, SecretVariables};
use rialto_node_task::userns;
use rialto_node_task::volumes::{SNAPSHOT_FLAG, VOLUME_FLAG};

use copy::Owners;
use frames::Connection;

/// A running container. The pidfd identifies its first process even if the PID is reused.
struct Entered {
    dir: TaskDir,
    plan: Plan,
    init: i32,
    pidfd: Pidfd,
    shim: Process,
}

/// Serves one session and exits. `args` are the arguments after `enter`, normally the task's directory.
///
/// Call it before the process starts a second thread.
pub fn enter_main(mut args: impl Iterator<Item = OsString>) -> ! {
    let Some(dir) = args.next() else {
        eprintln!("rialtod enter is an internal command that the daemon starts with a task directory");
        exit(2);
    };
    let _ = setsid();
    let _ = nix::sys::prctl::set_name(c"rialto-enter");
    // SAFETY: nothing in this process has opened a descriptor above 2 yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    let Ok(mut connection) = take_connection() else { exit(1) };
    let served = match (dir == VOLUME_FLAG, args.next()) {
        (true, Some(dir)) => {
            let user = args.next().unwrap_or_default();
            let room = args.next().and_then(|room| room.to_str()?.parse().ok());
            let fallback = args.next().and_then(|snapshot| snapshot.to_str()?.parse().ok());
            volume::serve(dir.as_ref(), &user.to_string_lossy(), volume::Space { room, fallback }, &mut connection)
        }
        (_, Some(snapshot)) if dir == SNAPSHOT_FLAG => volume::serve_snapshot(snapshot.as_ref(), &mut connection),
        (_, flag) => serve(&TaskDir::at(dir), flag.is_some_and(|flag| flag == CHECK_FLAG), &mut connection),
    };
    let last = match served {
        Ok(code) => Frame::Ended(code),
        Err(failed) => Frame::Failed(failed),
    };
    // A failure only means that the client has disconnected.
    let _ = connection.send_last(&last);
    exit(0)
}

/// Takes the connection from descriptor 0 and puts `/dev/null` in its place.
fn take_connection() -> io::Result<Connection> {
    // SAFETY: the daemon passed descriptor 0, and nothing else in this process uses it.
    let given = unsafe { std::os::fd::BorrowedFd::borrow_raw(0) };
    let connection = UnixStream::from(given.try_clone_to_owned()?);
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    Ok(Connection::new(connection))
}

fn serve(dir: &TaskDir, is_check: bool, connection: &mut Connection) -> Result<i32, Failed> {
    let open = match connection.receive_first() {
        Ok(Frame::Open(open)) => open,
        Ok(_) => return Err(failed(ErrorCode::Invalid, "the first frame of a session must be an open frame")),
        Err(error) => return Err(failed(ErrorCode::Invalid, error.to_string())),
    };
    let entered = Entered::find(dir)?;
    match open {
        Open::Exec(exec) => exec::run(&entered, &exec, is_check, connection),
        Open::Read { path } => copy::read(&entered.files()?, &path, connection).map(|()| 0),
        Open::Write { path, kept } => {
            let owners = if kept { Owners::Kept } else { Owners::Root };
            copy::write(&entered.files()?, &path, owners, None, &mut || Ok(()), connection).map(|()| 0)
        }
        Open::Attach { .. } => {
            Err(failed(ErrorCode::Invalid, "attach sessions are served by the task's shim, not by rialtod enter"))
        }
    }
}

impl Entered {
    fn find(dir: &TaskDir) -> Result<Self, Failed> {
        let gone = |_| failed(ErrorCode::Conflict, "the task is not running");
        let ShimInfo { boot_id: boot, init, shim, .. } = dir.read_shim_info().map_err(gone)?;
        let same_boot = boot_id().is_ok_and(|now| now == boot);
        let init = init.filter(|_| same_boot && dir.read_exit().is_err());
        let pidfd = init.and_then(|init| init.open()).ok_or_else(|| gone(io::ErrorKind::NotFound.into()))?;
        let plan = dir.read_plan().map_err(gone)?;
        Ok(Self { dir: dir.clone(), plan, init: init.map_or(0, |init| init.pid), pidfd, shim })
    }

    /// Opens the container's root directory as its first process sees it.
    fn root(&self) -> io::Result<File> {
        self.root_of(self.init)
    }

    /// Reads the variables that the container's first process has got from secrets.
    fn secret_variables(&self, spec: &oci::Spec) -> io::Result<SecretVariables> {
        if self.plan.container.options().secret_env.is_empty() {
            return Ok(SecretVariables::default());
        }

        // A shim may choose another staging directory than that of the plan. The container's root is directly in it.
        let bench = spec.root().as_ref().and_then(|root| root.path().parent()).ok_or(io::ErrorKind::InvalidData)?;
        secret_variables::read(&self.plan, &self.root_of(self.shim.pid)?, bench)
    }

    /// Opens the root directory of the container's first process, or of the shim, with which that process dies.
    fn root_of(&self, pid: i32) -> io::Result<File> {
        let root = File::open(format!("/proc/{pid}/root"))?;
        // If the container is still running now, the PID cannot have been reused before the open.
        match self.pidfd.wait(0) {
            true => Err(io::Error::new(io::ErrorKind::NotFound, "the task has ended")),
            false => Ok(root),
        }
    }
}

impl Entered {
    /// Opens the container's root directory and becomes the container's root user for file access.
    fn files(&self) -> Result<File, Failed> {
        let root = self.root().map_err(broken("cannot open the container's root directory"))?;
        if self.plan.remap.is_some() {
            userns::become_root(&self.pidfd).map_err(broken("cannot join the container's user namespace"))?;
        }
        Ok(root)
    }

    /// Returns the host UID of a container user.
    fn owner(&self, user: &User) -> Result<u32, Failed> {
        userns::owner(self.plan.remap, user).map_err(|error| failed(ErrorCode::Invalid, error.to_string()))
    }
}

fn failed(code: ErrorCode, message: impl Into<String>) -> Failed {
    Failed { code, message: message.into() }
}

fn broken(what: &str) -> impl Fn(io::Error) -> Failed + '_ {
    move |error| failed(ErrorCode::Internal, format!("{what}: {error}"))
}
