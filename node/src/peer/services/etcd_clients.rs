//! Accepts the connections of etcd clients, and serves each from the key space of its namespace.
//!
//! A task is recognised by its address. Every other client gets the namespace `default`. A non-voting peer proxies a
//! connection to a voter, byte for byte.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rialto_locks::{KeySpace, RequestError};
use rialto_locks_service::{Slot, etcd};
use rialto_node_base::background;
use rialto_node_network::{Gateway, Source, Sources};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::locks::{BACKOFF, CLIENT, Locks, REQUEST_TIMEOUT};

/// Delay before retrying a failed bind.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of concurrent clients per listener, apart from tasks.
const CLIENTS_MAX: usize = 1024;

impl Locks {
    /// Serves etcd clients.
    pub async fn serve(self, listener: TcpListener, sources: Sources) {
        let slots = Arc::new(Semaphore::new(CLIENTS_MAX));
        while let Some(accepted) = self.closing.run_until_cancelled(listener.accept()).await {
            let Ok((stream, from)) = accepted else {
                // File descriptors are exhausted, or the client disconnected immediately.
                sleep(BACKOFF).await;
                continue;
            };
            let _ = stream.set_nodelay(true);
            let (locks, slots, sources) = (self.clone(), slots.clone(), sources.clone());
            background::spawn(async move {
                if let Err(error) = locks.admit(stream, from.ip().to_canonical(), &sources, &slots).await {
                    tracing::debug!(%from, %error, "refused an etcd client");
                }
            });
        }
    }

    /// Serves local tasks at the gateway address, and follows changes of that address.
    pub async fn serve_tasks(self, gateway: Gateway, port: u16, sources: Sources) {
        let serving = gateway.serve(|address| self.clone().serve_at((address, port).into(), sources.clone()));
        self.closing.run_until_cancelled(serving).await;
    }

    /// Serves at an address, retrying until the bind succeeds.
    async fn serve_at(self, address: SocketAddr, sources: Sources) {
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => return self.serve(listener, sources).await,
                Err(error) => tracing::warn!(%error, %address, "cannot bind the etcd API for tasks; retrying"),
            }
            sleep(BIND_RETRY_INTERVAL).await;
        }
    }

    /// Serves a client if its namespace is known and has a free slot. A task is served for as long as it has its address.
    async fn admit(
        &self,
        stream: TcpStream,
        from: IpAddr,
        sources: &Sources,
        slots: &Semaphore,
    ) -> Result<(), Refusal> {
        let source = sources.of(from);
        match &source {
            Source::Machine | Source::Outside => {
                let _permit = slots.try_acquire().map_err(|_| RequestError::Busy)?;
                self.client(stream).await
            }
            Source::Task(task) => {
                if let IpAddr::V4(address) = from
                    && self.handle.view(move |view| view.is_drill_address(address)).await != Some(false)
                {
                    return Err(Refusal::Drill);
                }
                let locks = self.in_key_space(KeySpace::of(&task.namespace, task.incarnation.into())).await?;
                let _permit = locks.group.reserve(Slot::Connection)?;
                tokio::select! {
                    served = locks.client(stream) => served,
                    () = sources.changed(from, &source) => Ok(()),
                }
            }
            Source::Unknown => Err(Refusal::UnknownTask),
        }
    }

    /// Serves one client locally, or proxies it to a voter.
    async fn client(&self, mut stream: TcpStream) -> Result<(), Refusal> {
        if self.group.told().votes() {
            self.serve_here(stream).await;
            return Ok(());
        }
        let _permit = self.group.reserve(Slot::Forwarded)?;
        for voter in self.voters().await {
            let Some(peer) = self.peer_of(voter) else { continue };
            // A voter with a full disk temporarily stops voting and serves no clients.
            if !matches!(timeout(self.handle.exchange_time(REQUEST_TIMEOUT), self.query_voters(peer)).await, Ok(Ok(named)) if named.contains(&voter))
            {
                continue;
            }
            let Ok(Ok(mut there)) = timeout(self.handle.exchange_time(REQUEST_TIMEOUT), self.open(peer)).await else {
                continue;
            };
            if there.write_all(&[CLIENT]).await.is_err() {
                continue;
            }
            self.closing.run_until_cancelled(copy_bidirectional(&mut stream, &mut there)).await;
            return Ok(());
        }
        Err(Refusal::NoVoter)
    }

    /// Serves a client while this peer is a voter. A non-voter's state goes stale, so the client must then reconnect.
    pub(super) async fn serve_here(&self, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let mut status = self.group.changes();
        tokio::select! {
            () = etcd::serve(self.group.clone(), stream, self.closing.clone()) => {}
            _ = status.wait_for(|status| !status.votes()) => {}
        }
    }
}

/// Why a connection is closed without a response. Clients treat that as an unavailable server and retry.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("no task of this machine has the client's address")]
    UnknownTask,
    #[error("the copy of a drill could take the locks of its original")]
    Drill,
    #[error("no voter of the lock group is reachable")]
    NoVoter,
    #[error(transparent)]
    Group(#[from] RequestError),
}
