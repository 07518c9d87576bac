//! A connection that has switched protocols, as for a WebSocket.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::TICK;
use super::backend::Backend;
use super::client::Wire;
use super::download::Endless;
use super::link::Link;
use super::pipe::Pipe;
use super::stats::Open;

/// The buffer of each direction.
const BUFFER: usize = 8 << 10;

pub(super) struct Tunnel {
    pub link: Link,
    pub pipe: Pipe,
    pub backend: Arc<Backend>,
    /// What the task has sent with its response.
    pub unused: Bytes,
    pub idle_timeout: Option<Duration>,
    pub endless: Endless,
    pub _open: Open,
}

impl Tunnel {
    /// Copies both directions until the task closes, either side fails, the silence is too long, or the task must stop.
    /// Every end but the first resets both connections.
    pub async fn run(mut self, wire: Wire) {
        wire.0.reset_at_end(true);
        self.link.reset_at_end(true);

        let stall = wire.0.worker.proxy.limits.stall;
        let moved = Cell::new(Instant::now());
        let idle_timeout = Cell::new(self.idle_timeout);
        // The copy releases hyper's buffer.
        let unused = std::mem::take(&mut self.unused).to_vec();
        let up = async {
            copy(wire.clone(), self.pipe.clone(), &moved, stall).await?;
            self.pipe.clone().shutdown().await?;
            // The task may still answer, but the client may be gone.
            idle_timeout.set(Some(self.idle_timeout.map_or(stall, |limit| limit.min(stall))));
            std::future::pending::<io::Result<()>>().await
        };
        let down = copy(unused.as_slice().chain(self.pipe.clone()), wire.clone(), &moved, stall);
        let silence = async {
            while idle_timeout.get().is_none_or(|limit| moved.get().elapsed() < limit)
                && !self.link.is_dead(&self.backend)
                && !self.endless.must_end(&wire.0.worker, &self.backend)
            {
                sleep(TICK).await;
            }
        };
        let has_task_closed = tokio::select! {
            _ = up => false,
            copied = down => copied.is_ok(),
            () = silence => false,
        };
        if has_task_closed && !self.link.has_failed() {
            wire.0.reset_at_end(false);
            self.link.reset_at_end(false);
        }
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    moved: &Cell<Instant>,
    stall: Duration,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER);
    while from.read_buf(&mut buffer).await? > 0 {
        timeout(stall, async { to.write_all(&buffer).await.and(to.flush().await) }).await??;
        buffer.clear();
        moved.set(Instant::now());
    }
    Ok(())
}
