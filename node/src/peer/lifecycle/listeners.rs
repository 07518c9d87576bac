//! Binds and serves the peer's client-facing sockets: the API, DNS and etcd.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use rialto_protocol::model::listeners::Listeners as MachineListeners;
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::data_dir::DataDir;
use crate::api::{self, Token};
use crate::config::Config;
use crate::dns::Dns;
use crate::executor::network::Sources;
use crate::handle::Handle;
use crate::peer::PeerError;
use crate::peer::services::addresses::over_ipv4;
use crate::peer::warnings::{Warnings, warn};

/// Sockets that are bound but not yet served.
pub struct Listeners {
    socket: UnixListener,
    tcp: Option<(TcpListener, Token)>,
    dns: Option<Dns>,
    etcd: Option<TcpListener>,
}

impl Listeners {
    /// Binds the sockets. A failure for DNS or etcd is a warning; a failure for the API aborts the start.
    pub async fn take(config: &Config, data_dir: &DataDir, warnings: &Warnings) -> Result<Self, PeerError> {
        let path = &config.socket;
        let taken = |what: String, flag: &str, error: std::io::Error| {
            PeerError::Door(format!("cannot serve the API on {what}: {error}; choose another address with {flag}"))
        };
        let socket = api::bind_socket(path).map_err(|e| taken(path.display().to_string(), "--socket", e))?;
        let tcp = match config.api {
            None => None,
            Some(address) => {
                let given = std::env::var("RIALTO_API_TOKEN").ok();
                let token = Token::load(data_dir.path(), given.as_deref())
                    .map_err(|error| PeerError::Door(format!("cannot load the API token: {error}")))?;
                let listener = TcpListener::bind(address).await.map_err(|e| taken(address.to_string(), "--api", e))?;
                Some((listener, token))
            }
        };
        let dns = match config.dns {
            None => None,
            Some(address) => match Dns::bind(address).await {
                Ok(dns) => Some(dns),
                Err(error) => {
                    warn(
                        warnings,
                        format!("cannot serve DNS on {address}: {error}; choose another address with --dns"),
                    );
                    None
                }
            },
        };
        let etcd = match config.etcd {
            None => None,
            Some(address) => match TcpListener::bind(address).await {
                Ok(listener) => Some(listener),
                Err(error) => {
                    warn(
                        warnings,
                        format!("cannot serve the etcd API on {address}: {error}; choose another address with --etcd"),
                    );
                    None
                }
            },
        };
        Ok(Self { socket, tcp, dns, etcd })
    }

    /// Takes the listener for etcd clients.
    pub fn take_etcd(&mut self) -> Option<TcpListener> {
        self.etcd.take()
    }

    /// The address of the etcd listener.
    pub fn etcd(&self) -> Option<SocketAddr> {
        self.etcd.as_ref().and_then(|listener| listener.local_addr().ok())
    }

    /// The listeners that tasks could reach, for the rules that confine them.
    pub fn ports(&self) -> MachineListeners {
        let api = self.tcp.as_ref().and_then(|(listener, _)| listener.local_addr().ok());
        let mut ports = MachineListeners::default();
        ports.open = over_ipv4(api);
        ports.closed = over_ipv4(self.dns().into_iter().chain(self.etcd()));
        ports
    }

    /// Makes the DNS server answer each client for its namespace.
    pub fn identify_dns_clients(&mut self, sources: Sources) {
        self.dns = self.dns.take().map(|dns| dns.identifying(sources));
    }

    /// The token of the TCP listener.
    pub fn token(&self) -> Option<Token> {
        self.tcp.as_ref().map(|(_, token)| token.clone())
    }

    /// The address of the DNS server.
    pub fn dns(&self) -> Option<SocketAddr> {
        self.dns.as_ref().map(Dns::address)
    }

    /// Serves the API and DNS until `closing` is cancelled. Shutdown waits on the returned tracker.
    pub fn open(self, router: &Router, handle: &Handle, machine: &str, closing: &CancellationToken) -> TaskTracker {
        let serving = TaskTracker::new();
        serving.spawn(api::serve_socket(router.clone(), self.socket, closing.clone()));
        if let Some((listener, _)) = self.tcp {
            serving.spawn(api::serve_tcp(router.clone(), listener, closing.clone()));
        }
        if let Some(dns) = self.dns {
            serving.spawn(dns.serve(Arc::new(handle.clone()), machine.to_owned(), closing.clone()));
        }
        serving.close();
        serving
    }
}
