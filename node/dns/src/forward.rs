//! Relays tasks' queries for external names to the host's name servers, or to those of their service.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use rialto_node_base::pool::Pool;
use rialto_node_network::namespace::Namespace;
use rialto_protocol::base::ids::ClaimId;

use super::cache::ResponseCache;
use super::limits::{Limits, LocalClients};
use super::namespaces::Sender;
use super::resolvers::{PORT, Resolvers};
use super::task_names::OwnServers;
use super::upstream::{self, Query, Route};

/// Maximum number of concurrent upstream queries of one namespace.
const UPSTREAM_QUERIES_MAX: usize = 256;
/// The rate limit for forwarded queries per client: burst size and queries per second.
const BURST: u32 = 1_000;
const PER_SECOND: u32 = 500;
/// Interval between reloads of `/etc/resolv.conf`.
const SERVERS_FOR: Duration = Duration::from_secs(5);

/// Opens the network namespace of a task.
pub type TaskNetworks = Arc<dyn Fn(ClaimId) -> io::Result<Namespace> + Send + Sync>;

/// Forwards queries for the host and its tasks only. An open resolver could be abused for amplification attacks.
pub struct Forwarder {
    local: LocalClients,
    networks: Option<TaskNetworks>,
    known: Mutex<Known>,
    /// Lower than the handler's limit, so that unresponsive upstream servers cannot block queries for the zone.
    slots: Pool,
}

struct Known {
    cache: ResponseCache,
    limits: Limits,
    /// The host's name servers and the time they were read.
    resolvers: Option<(Arc<Resolvers>, Instant)>,
}

impl Forwarder {
    pub fn new(local: LocalClients, networks: Option<TaskNetworks>) -> Self {
        let limits = Limits::new(BURST, PER_SECOND);
        let known = Known { cache: ResponseCache::default(), limits, resolvers: None };
        Self { local, networks, known: Mutex::new(known), slots: Pool::new(UPSTREAM_QUERIES_MAX) }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the response to a query, from the cache or upstream.
    ///
    /// # Errors
    ///
    /// Returns the response code for a client that is not local or is over its rate limit, or if no server responds.
    pub async fn ask(
        &self,
        query: Query<'_>,
        from: &Sender,
        own: Option<&OwnServers>,
    ) -> Result<Vec<u8>, ResponseCode> {
        if !self.local.has(from.address) {
            return Err(ResponseCode::Refused);
        }

        // The cache serves all namespaces, so it has nothing to do with servers that a service has chosen.
        let now = Instant::now();
        if own.is_none()
            && let Some(response) = self.known().cache.get(query, now)
        {
            return Ok(response);
        }
        if !self.known().limits.allow(from.address, now) {
            return Err(ResponseCode::Refused);
        }

        let _slot = self.slots.try_take(from.payer()).ok_or(ResponseCode::ServFail)?;
        let response = match own {
            Some(own) => self.ask_as_task(query, own).await,
            None => self.ask_as_machine(query).await,
        };
        response.ok_or(ResponseCode::ServFail)
    }

    async fn ask_as_machine(&self, query: Query<'_>) -> Option<Vec<u8>> {
        let resolvers = self.resolvers();
        let route = Route { servers: &resolvers.servers, needs_tcp: resolvers.needs_tcp, network: None };
        let response = upstream::ask(query, route).await?;
        self.known().cache.put(query, &response, Instant::now());
        Some(response)
    }

    /// Asks from within the task's network, so that the query passes the same rules as the task's own packets.
    async fn ask_as_task(&self, query: Query<'_>, own: &OwnServers) -> Option<Vec<u8>> {
        let others = own.addresses.iter().filter(|address| **address != self.local.own);
        let servers: Vec<SocketAddr> = others.map(|address: &IpAddr| (*address, PORT).into()).collect();
        let network = self.networks.as_ref()?(own.claim).ok()?;
        upstream::ask(query, Route { servers: &servers, needs_tcp: false, network: Some(&network) }).await
    }

    fn resolvers(&self) -> Arc<Resolvers> {
        let mut known = self.known();
        if let Some((resolvers, read_at)) = &known.resolvers
            && read_at.elapsed() < SERVERS_FOR
        {
            return resolvers.clone();
        }

        let text = fs::read("/etc/resolv.conf").unwrap_or_default();
        let read = Arc::new(Resolvers::parse(&String::from_utf8_lossy(&text), self.local.own));
        let before = known.resolvers.replace((read.clone(), Instant::now()));
        if before.is_none_or(|(before, _)| before != read) {
            // Another server may see other names, as that of a VPN does.
            known.cache = ResponseCache::default();
            if !read.skipped.is_empty() {
                tracing::warn!(entries = ?read.skipped, "/etc/resolv.conf has name servers that tasks cannot use");
            }
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use rialto_node_network::Source;
    use rialto_protocol::model::network::Subnet;

    use super::*;

    #[tokio::test]
    async fn only_the_host_and_its_tasks_are_served() {
        let tasks = Some(Subnet::of("10.208.4.0".parse().unwrap()));
        let forwarder = Forwarder::new(LocalClients { own: "10.208.4.1".parse().unwrap(), tasks }, None);
        let query =
            Query { bytes: b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03org\0\0\x01\0\x01", payload: 512, is_over_tcp: false };
        for stranger in ["192.0.2.1", "10.208.9.9"] {
            let from = Sender { address: stranger.parse().unwrap(), source: Source::Outside };
            assert_eq!(forwarder.ask(query, &from, None).await, Err(ResponseCode::Refused));
        }
    }
}
