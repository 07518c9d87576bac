//! The socket of the read-only Docker API, for tasks that mount the Docker socket.
//!
//! Programs mount the socket itself and not its directory, so a restarted daemon cannot replace it with a new one. The
//! shim therefore binds the socket and keeps it open, and each daemon asks the shim for a copy. Connections wait in the
//! backlog while no daemon runs.

use std::borrow::Cow;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use rialto_data::model::TaskSpec;
use rialto_data::model::access::Role;
use rialto_node_base::background::spawn_blocking;
use rialto_node_task::control::{Request, line};
use rialto_node_task::dir::{Plan, TaskDir, Workload};
use rialto_node_task::mounts::{Mounted, Source};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// Drops the mount of the real Docker socket if this machine has none. A broad permission such as `privileged` allows
/// that mount on machines without Docker too.
pub(super) fn without_missing_socket(spec: &TaskSpec) -> Cow<'_, TaskSpec> {
    if spec.container.mounts.docker_api.is_empty() {
        return Cow::Borrowed(spec);
    }
    let mut spec = spec.clone();
    spec.container.mounts.retain_docker_sockets(|bind| Path::new(&bind.host).exists());
    Cow::Owned(spec)
}

/// Adds the socket to the plan of a task that needs it.
pub(super) fn add_to_plan(dir: &TaskDir, spec: &TaskSpec, plan: &mut Plan) {
    for path in spec.container.mounts.docker_api_paths() {
        let (from, at) = (dir.docker_socket(), path.clone());
        plan.mounts.push(Mounted { from, at, read_only: true, fill: false, source: Source::Own });
        plan.docker_api = Some(Workload::of(spec, Role::Viewer));
    }
}

/// Asks a task's shim for the socket. The shim responds once its container has started.
pub(super) async fn fetch(dir: TaskDir) -> io::Result<UnixListener> {
    let shim = spawn_blocking(move || dir.connect()).await.map_err(io::Error::other)??;
    shim.set_nonblocking(true)?;
    let mut shim = UnixStream::from_std(shim)?;
    shim.write_all(&line(&Request::DockerSocket)).await?;
    shim.async_io(Interest::READABLE, || receive(shim.as_raw_fd())).await.map(UnixListener::from)
}

fn receive(shim: RawFd) -> io::Result<OwnedFd> {
    let (mut response, mut control) = ([0; 256], nix::cmsg_space!(RawFd));
    let mut slices = [IoSliceMut::new(&mut response)];
    let received = recvmsg::<()>(shim, &mut slices, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    for message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = message
            && let [descriptor] = descriptors[..]
        {
            // SAFETY: the kernel has just created this descriptor, and nothing else refers to it.
            return Ok(unsafe { OwnedFd::from_raw_fd(descriptor) });
        }
    }
    Err(io::Error::other("the task's shim did not pass the socket"))
}
