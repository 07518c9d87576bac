//! A TLS connection that goes to a task unopened. It counts as one open request of its service.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use socket2::SockRef;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::backend::{Fault, Rank};
use super::routes::Route;
use super::stats::{Held, Open};
use super::{TICK, Worker, link};

/// The route that takes a connection.
pub struct Passage(Arc<Route>);

impl Worker {
    /// The pass-through for a server name. There is none while the host has further routes, whose guards it would skip.
    pub fn passage(&self, name: &str) -> Option<Passage> {
        match self.routes().of_host(name.trim_end_matches('.')) {
            [route] if route.rules.passthrough_port.is_some() => Some(Passage(route.clone())),
            _ => None,
        }
    }
}

impl Passage {
    /// Whether the tasks expect a header of the PROXY protocol.
    pub fn names_client(&self) -> bool {
        self.0.rules.passthrough_proxy_protocol
    }

    /// Sends `start` to a task, and then copies both directions until they end.
    pub async fn run(mut self, worker: &Worker, mut stream: TcpStream, client: IpAddr, start: Vec<u8>) -> Option<()> {
        if !self.0.allows(client) {
            return None;
        }
        let _open = Open::new(&worker.proxy, &self.0.service, client)?;
        let mut task = self.connect(worker).await?;
        task.write_all(&start).await.ok()?;
        drop((self, start));

        // Until both directions are complete, closing resets them, even if this process is killed.
        let _ = (stream.set_zero_linger(), task.set_zero_linger());
        copy_bidirectional(&mut stream, &mut task).await.ok()?;
        for end in [&stream, &task] {
            let _ = SockRef::from(end).set_linger(None);
        }
        Some(())
    }

    /// Tries each task once. It waits while the service has none but expects one.
    async fn connect(&mut self, worker: &Worker) -> Option<TcpStream> {
        let deadline = Instant::now() + worker.proxy.limits.hold;
        let mut tried = Vec::new();
        let mut held = None;
        while Instant::now() < deadline {
            let changed = worker.changed.notified();
            self.0 = worker.routes().successor(&self.0)?;
            let route = &self.0;
            let port = route.rules.passthrough_port?;
            if let Some(backend) = route.backends.choose(&route.stats.turn, &[], &tried, Rank::Refusing) {
                tried.push(backend.task.id);
                let is_last = tried.len() >= route.backends.all.len();
                let patience = if is_last { backend.patience() } else { backend.timeout };
                let address = SocketAddr::new(backend.task.address.ip(), backend.passthrough_port.unwrap_or(port));
                match timeout(patience, link::dial(address, backend.source)).await {
                    Ok(Ok(task)) => {
                        backend.task.answered();
                        return Some(task);
                    }
                    Ok(Err(_)) => {}
                    Err(_) => backend.task.failed(Fault::Slow),
                }
            } else if route.backends.all.is_empty() && route.rules.hold {
                if held.is_none() {
                    held = Some(Held::new(&worker.proxy, &route.service)?);
                }
                route.service.need(&*worker.proxy.hooks);
                let _ = timeout(TICK, changed).await;
            } else {
                break;
            }
        }
        None
    }
}
