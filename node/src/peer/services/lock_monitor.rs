//! Follows the lock group in the background: learns where its members serve the etcd API, and turns the results of its
//! hash checks into warnings.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use rialto_locks::node_id;
use rialto_locks::replica::Integrity;
use rialto_node_mesh::PeerStream;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::base::ids::PeerId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::locks::{ETCD_ADDRESS, Locks, REQUEST_TIMEOUT};
use crate::peer::context::Context;
use crate::peer::warnings;

/// The interval between queries for the members' etcd addresses, which change only when a peer restarts.
const QUERY_INTERVAL: Duration = Duration::from_secs(15);
/// The interval while some member has not responded.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum length of an address in text form.
const ADDRESS_BYTES_MAX: u64 = 128;
/// The replica does not restart in place, because its memory may no longer agree with its log.
const REPLICA_PANICKED: &str = "this peer's lock group replica has stopped after a panic, so it serves no locks or \
                                leases; restart rialtod, and report this bug with the peer's log";

/// Where the members serve the etcd API.
#[derive(Default)]
pub(super) struct ClientUrls {
    /// The address of this peer's listener, if it has one.
    own: OnceLock<SocketAddr>,
    of_members: Mutex<HashMap<u64, String>>,
}

impl ClientUrls {
    pub(super) fn of(&self, node: u64) -> Vec<String> {
        self.of_members.lock().unwrap_or_else(PoisonError::into_inner).get(&node).cloned().into_iter().collect()
    }

    /// Responds to a peer's query. The response is empty if the etcd API is off, as it is from release 0a461c7.
    pub(super) async fn send_own(&self, mut stream: PeerStream) -> io::Result<()> {
        stream.write_all(self.own.get().map(SocketAddr::to_string).unwrap_or_default().as_bytes()).await?;
        stream.shutdown().await
    }
}

impl Locks {
    /// Starts the background tasks. `etcd` is the address of this peer's etcd listener.
    pub fn monitor(&self, cx: &Context, etcd: Option<SocketAddr>) {
        if let Some(etcd) = etcd {
            // This is the only place that sets it.
            let _ = self.client_urls().own.set(etcd);
        }
        cx.supervise(Name::LockUrls, self.clone(), |_, locks| Box::pin(locks.track_client_urls()));
        cx.supervise(Name::LockIntegrity, (self.clone(), None), |cx, (locks, shown)| {
            Box::pin(locks.warn_of_faults(cx, shown))
        });
    }

    async fn track_client_urls(&self) -> Result<(), Failure> {
        let mut status = self.group.changes();
        loop {
            succeeded();
            let known = status.borrow_and_update().clone();
            let members = [known.voters.as_slice(), known.learners.as_slice()].concat();
            let is_complete = members.is_empty() || self.learn_client_urls(&members).await;
            let changed = status.wait_for(|now| (&now.voters, &now.learners) != (&known.voters, &known.learners));
            tokio::select! {
                () = sleep(if is_complete { QUERY_INTERVAL } else { RETRY_INTERVAL }), if !members.is_empty() => {}
                is_running = async { changed.await.is_ok() } => is_running.or_closed()?,
            }
        }
    }

    /// Queries the members. One that does not respond keeps its last URL. Returns whether all responded.
    async fn learn_client_urls(&self, members: &[u64]) -> bool {
        let read = self.handle.watch_view(|view| (view.machines(), view.gateways().remote));
        let Some((rows, remote)) = read.await else { return false };
        let remote = &remote;
        let ip_of = |address: &Option<String>| Some(address.as_ref()?.parse::<SocketAddr>().ok()?.ip());
        let here = rows.iter().find(|row| row.this).and_then(|row| ip_of(&row.address));
        let machines = rows.iter().filter_map(|row| Some((PeerId::from_hex(&row.id)?, ip_of(&row.address)?, row.this)));
        let queries =
            machines.filter(|(peer, ..)| members.contains(&node_id(&peer.0))).map(async |(peer, ip, this)| {
                let listener = match this {
                    true => self.client_urls().own.get().copied(),
                    // A client that followed this URL would send its keys between sites in plain text.
                    false if remote.iter().any(|(other, _)| *other == peer) => None,
                    false => timeout(self.handle.exchange_time(REQUEST_TIMEOUT), self.query_etcd_address(peer))
                        .await
                        .ok()?
                        .ok()?,
                };
                Some((node_id(&peer.0), listener.and_then(|listener| client_url(listener, ip, here))))
            });
        let responses: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
        let is_complete = responses.len() == members.len();
        let mut urls = self.client_urls().of_members.lock().unwrap_or_else(PoisonError::into_inner);
        urls.retain(|node, _| members.contains(node));
        for (node, url) in responses {
            match url {
                Some(url) => urls.insert(node, url),
                None => urls.remove(&node),
            };
        }
        is_complete
    }

    async fn query_etcd_address(&self, peer: PeerId) -> io::Result<Option<SocketAddr>> {
        let mut stream = self.open(peer).await?;
        stream.write_all(&[ETCD_ADDRESS]).await?;
        stream.flush().await?;
        let mut address = String::new();
        match stream.take(ADDRESS_BYTES_MAX).read_to_string(&mut address).await {
            // A peer of protocol 2 drops the stream.
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
            _ => Ok(address.parse().ok()),
        }
    }

    /// Keeps the warning about this replica up to date.
    async fn warn_of_faults(&self, cx: &Context, shown: &mut Option<String>) -> Result<(), Failure> {
        let mut integrity = self.group.integrity();
        integrity.mark_changed();
        while integrity.changed().await.is_ok() {
            warnings::replace(&cx.warnings, shown, warning(*integrity.borrow_and_update()).map(String::from));
            succeeded();
        }
        if !self.closing.is_cancelled() {
            warnings::replace(&cx.warnings, shown, Some(REPLICA_PANICKED.into()));
        }
        Ok(())
    }
}

/// Returns the URL of a member's listener, or `None` if only clients on another host can reach it. `machine` is the
/// member's advertised address, and `here` is this peer's.
fn client_url(mut listener: SocketAddr, machine: IpAddr, here: Option<IpAddr>) -> Option<String> {
    if listener.ip().is_unspecified() {
        listener.set_ip(machine);
    }
    let is_same_host = machine.is_loopback() || Some(machine) == here;
    (is_same_host || !listener.ip().is_loopback()).then(|| format!("http://{listener}"))
}

fn warning(integrity: Integrity) -> Option<&'static str> {
    match integrity {
        Integrity { diverged: true, .. } => Some(
            "this peer's lock store differs from that of the other voters, so it serves no locks until the leader has \
             sent it a copy; if this persists, upgrade the leader that `rialto locks status` shows on another peer",
        ),
        Integrity { disputed: true, .. } => Some(
            "this peer's lock store differs from another voter's, and no majority shows which is right; make sure that \
             all voters are running and upgraded",
        ),
        Integrity { repairs: 1.., .. } => Some(
            "this peer's lock store differed from that of the other voters and was replaced by the leader's copy; \
             check this machine's memory and disk",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_a_url_only_if_clients_of_this_peer_can_reach_it() {
        for (listener, machine, url) in [
            ("0.0.0.0:2379", "10.0.0.2", Some("http://10.0.0.2:2379")),
            ("[::]:2379", "fd00::2", Some("http://[fd00::2]:2379")),
            ("192.168.1.2:12379", "10.0.0.2", Some("http://192.168.1.2:12379")),
            ("127.0.0.1:2379", "10.0.0.2", None),
            ("127.0.0.1:22379", "10.0.0.1", Some("http://127.0.0.1:22379")),
            ("127.0.0.1:22379", "127.0.0.2", Some("http://127.0.0.1:22379")),
        ] {
            let found = client_url(listener.parse().unwrap(), machine.parse().unwrap(), "10.0.0.1".parse().ok());
            assert_eq!(found.as_deref(), url, "{listener} on {machine}");
        }
    }
}
