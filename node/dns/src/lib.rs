//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The DNS server, which resolves services, tasks and machines from this peer's ledger.
//!
//! [`Dns::bind`] binds the sockets, and [`Dns::serve`] runs until the peer shuts down. Responses are read from the
//! brain and have a TTL of one second. UDP responses are also cached here for 50 ms.
//!
//! - `udp` and `tcp` receive queries on the sockets from `sockets`. `packet` is the UDP fast path, and `source_address`
//!   picks the reply address.
//! - `handler` resolves a query with `zone` (and `reverse`), or with `forward`.
//! - `forward` relays a query through `upstream` to the servers in `resolvers`, and keeps responses in `cache`. They read
//!   messages with `wire`.
//! - `namespaces` decides which names a client sees, and `task_names` resolves those that depend on a task's networks.
//! - `limits` rate-limits clients.

mod cache;
mod forward;
mod fuzz_entry;
mod handler;
mod limits;
#[cfg(test)]
mod malformed_tests;
mod namespaces;
mod packet;
mod resolvers;
mod reverse;
mod sockets;
mod source_address;
mod task_names;
mod tcp;
mod udp;
mod upstream;
mod wire;
mod zone;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::Arc;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::RecordType;
use rialto_node_network::Sources;
use rialto_node_network::namespace::Namespace;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::network::Subnet;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use forward::{Forwarder, TaskNetworks};
#[doc(hidden)]
pub use fuzz_entry::responses_to;
use limits::{Guard, LocalClients};
pub use task_names::{OwnServers, TaskLookup};
pub use zone::{Directory, Lookup, ZoneName};

/// A DNS server that is bound but not yet serving.
pub struct Dns {
    udp: Vec<UdpSocket>,
    tcp: TcpListener,
    address: SocketAddr,
    /// The task subnet whose external queries are forwarded to the host's name servers.
    forwards_for: Option<Subnet>,
    sources: Sources,
    networks: Option<TaskNetworks>,
}

impl Dns {
    /// Binds one UDP socket per core and one TCP socket. Port 0 picks a port that is free for both.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        Self::share(sockets::check_free(address).await?)
    }

    /// Like [`Dns::bind`], but allows another server of this peer on the same port of the wildcard address. This server
    /// receives the queries to `address`. Must be called within a tokio runtime.
    pub fn share(address: SocketAddr) -> io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let (udp, tcp) = sockets::share(address, cores)?;
        Ok(Self { udp, tcp, address, forwards_for: None, sources: Sources::default(), networks: None })
    }

    /// Enables forwarding of external names for the given task subnet.
    pub fn forwarding(self, tasks: Subnet) -> Self {
        Self { forwards_for: Some(tasks), ..self }
    }

    /// Sets the table that gives the namespace of each client.
    #[doc(hidden)]
    pub fn identifying(self, sources: Sources) -> Self {
        Self { sources, ..self }
    }

    /// Sets the function that opens a task's network, from which the name servers of its service are asked.
    #[doc(hidden)]
    pub fn entering(self, open: impl Fn(ClaimId) -> io::Result<Namespace> + Send + Sync + 'static) -> Self {
        Self { networks: Some(Arc::new(open)), ..self }
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `closing` is cancelled. `machine` is this machine's name, which is the zone's name server.
    pub async fn serve(self, directory: Arc<dyn Directory>, machine: String, closing: CancellationToken) {
        let local = LocalClients { own: self.address.ip(), tasks: self.forwards_for };
        let guard = Arc::new(Guard::new(local));
        let forwarder = local.tasks.map(|_| Forwarder::new(local, self.networks));
        let handler = Arc::new(handler::Handler::new(directory, &machine, forwarder, self.sources));
        // Each socket has its own task. Dropping the set aborts them all.
        let mut sockets = JoinSet::new();
        sockets.spawn(tcp::serve(self.tcp, handler.clone(), closing.clone()));
        for socket in self.udp {
            sockets.spawn(udp::serve(socket, handler.clone(), guard.clone(), closing.clone()));
        }
        while let Some(ended) = sockets.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, address = %self.address, "DNS server stopped serving one of its sockets");
            }
        }
    }
}

/// Checks the server at `address` by querying the zone's SOA record.
pub async fn probe(address: SocketAddr) -> io::Result<()> {
    let (from, to): (IpAddr, IpAddr) = match address.ip() {
        IpAddr::V4(ip) => {
            (Ipv4Addr::UNSPECIFIED.into(), if ip.is_unspecified() { Ipv4Addr::LOCALHOST } else { ip }.into())
        }
        IpAddr::V6(ip) => {
            (Ipv6Addr::UNSPECIFIED.into(), if ip.is_unspecified() { Ipv6Addr::LOCALHOST } else { ip }.into())
        }
    };
    let mut question = Message::query();
    question.add_query(Query::query(zone::apex(), RecordType::SOA));
    let socket = UdpSocket::bind((from, 0)).await?;
    socket.connect((to, address.port())).await?;
    socket.send(&question.to_vec().map_err(io::Error::other)?).await?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).await?;
    let answer = Message::from_vec(&buffer[..length]).map_err(io::Error::other)?;
    match answer.metadata.response_code {
        ResponseCode::NoError if answer.metadata.id == question.metadata.id && !answer.answers.is_empty() => Ok(()),
        code => Err(io::Error::other(format!("unexpected response (code: {code})"))),
    }
}
