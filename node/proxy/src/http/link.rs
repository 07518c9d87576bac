//! A TCP connection to a task, and what the kernel knows about the other end.

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

use super::backend::Backend;

/// The kernel's own limit on silence. It also applies to a task that reads nothing, so it cannot be short.
const USER_TIMEOUT: Duration = Duration::from_secs(60);
/// The silence before a keepalive probe, normally and while a link is watched. The kernel allows no less than a second.
const PROBE_AFTER: Duration = Duration::from_secs(15);
const WATCHED_PROBE_AFTER: Duration = Duration::from_secs(1);

/// A handle to the connection.
#[derive(Clone)]
pub(super) struct Link(Rc<Shared>);

struct Shared {
    stream: RefCell<TcpStream>,
    /// The bytes of the current request.
    written: Cell<usize>,
    /// Whether the task has closed the connection in order, or it has failed. The first event counts.
    is_closed_in_order: Cell<Option<bool>>,
    is_watched: Cell<bool>,
    is_h2: bool,
}

/// Opens a connection to a task, from the address `source` if the machine has it.
pub(super) async fn dial(address: SocketAddr, source: Option<Ipv4Addr>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(source) = source {
        // Otherwise all connections would share one range of ports, whatever their destination.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        let _ = socket.bind((source, 0).into());
    }
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(WATCHED_PROBE_AFTER))?;
    Ok(stream)
}

impl Link {
    pub async fn connect(address: SocketAddr, source: Option<Ipv4Addr>, is_h2: bool) -> io::Result<Self> {
        let stream = dial(address, source).await?;
        let (written, is_closed_in_order, is_watched) = Default::default();
        Ok(Self(Rc::new(Shared { stream: RefCell::new(stream), written, is_closed_in_order, is_watched, is_h2 })))
    }

    pub fn begin_request(&self) {
        self.0.written.set(0);
    }

    /// Whether the task cannot have read any of the current request.
    ///
    /// A FIN acknowledges everything that has arrived. One that leaves the request unacknowledged was sent before it.
    /// A reset proves nothing, because the task may have read the request's head.
    pub fn missed_request(&self) -> bool {
        self.0.written.get() == 0 || (self.0.is_closed_in_order.get() == Some(true) && self.is_unacknowledged())
    }

    /// Whether no byte of the current request has been acknowledged.
    pub fn is_unacknowledged(&self) -> bool {
        self.queued() >= self.0.written.get()
    }

    /// The written bytes that the task's machine has not acknowledged.
    fn queued(&self) -> usize {
        let mut queued: libc::c_int = 0;
        // SAFETY: The descriptor is open, and this request writes one `int`. After a failure, zero proves nothing.
        unsafe { libc::ioctl(self.0.stream.borrow().as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };
        queued.try_into().unwrap_or(0)
    }

    /// Makes the kernel probe a quiet connection every second, or ends that.
    pub fn watch(&self, is_watched: bool) {
        if self.0.is_watched.replace(is_watched) != is_watched {
            let keepalive = TcpKeepalive::new().with_time(if is_watched { WATCHED_PROBE_AFTER } else { PROBE_AFTER });
            let _ = SockRef::from(&*self.0.stream.borrow()).set_tcp_keepalive(&keepalive);
        }
    }

    /// The time since the last acknowledgement, if data or a probe has gone unanswered for `timeout`. It starts to watch the link.
    ///
    /// The task's kernel acknowledges, so a slow task is never silent.
    pub fn silence(&self, timeout: Duration) -> Option<Duration> {
        // SAFETY: The structure consists of integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut size = size_of_val(&info) as libc::socklen_t;
        let socket = self.0.stream.borrow().as_raw_fd();
        // SAFETY: The descriptor is open, and the kernel writes at most `size` bytes. After a failure, the zeros mean no silence.
        unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut size) };
        let quiet = Duration::from_millis(info.tcpi_last_ack_recv.into());
        let lost_data = info.tcpi_retransmits > 0 && quiet >= timeout;
        // Linux limits its answers to the probes of a closed window, so it may ignore one of those.
        let is_overdue = self.0.is_watched.get() && quiet >= WATCHED_PROBE_AFTER + timeout;
        let lost_probe = is_overdue && info.tcpi_probes > u8::from(self.queued() > 0);
        self.watch(true);
        (lost_data || lost_probe).then_some(quiet)
    }

    /// Whether a stream's machine has died. Only a task that something else has made suspect costs a system call.
    pub fn is_dead(&self, backend: &Backend) -> bool {
        let task = &backend.task;
        let is_suspect = task.fault().is_some() || task.is_removed.load(std::sync::atomic::Ordering::Relaxed);
        is_suspect && self.silence(backend.timeout * 4).is_some()
    }

    /// Whether the connection has failed. A read after a failed write shows an orderly end.
    pub fn has_failed(&self) -> bool {
        self.0.is_closed_in_order.get() == Some(false)
    }

    /// Sets whether the connection ends with a reset, even if this process is killed.
    pub fn reset_at_end(&self, resets: bool) {
        let _ = SockRef::from(&*self.0.stream.borrow()).set_linger(resets.then_some(Duration::ZERO));
    }

    pub fn closed(&self, is_in_order: bool) {
        self.0.is_closed_in_order.set(self.0.is_closed_in_order.get().or(Some(is_in_order)));
    }

    fn write(&self, write: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match ready!(write(Pin::new(&mut self.0.stream.borrow_mut()))) {
            Ok(length) => {
                self.0.written.set(self.0.written.get().saturating_add(length));
                Poll::Ready(Ok(length))
            }
            Err(error) if self.0.is_h2 => Poll::Ready(Err(error)),
            // A task may respond and close before it has read the body. The reader gets that response, and then the end.
            Err(error) => {
                self.closed(error.kind() == ErrorKind::BrokenPipe);
                Poll::Pending
            }
        }
    }
}

impl AsyncRead for Link {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let result = ready!(Pin::new(&mut *self.0.stream.borrow_mut()).poll_read(cx, buffer));
        if room > 0 && buffer.remaining() == room {
            self.closed(result.is_ok());
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Link {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.stream.borrow_mut()).poll_shutdown(cx)
    }
}
