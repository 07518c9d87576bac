//! Binds and serves the peer's client-facing sockets: the API, DNS and etcd.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use rialto_node_api as api;
use rialto_node_api::Token;
use rialto_node_api::certificates::CurrentCertificates;
use rialto_node_dns::Dns;
use rialto_node_network::Sources;
use rialto_protocol::event::Request;
use rialto_protocol::model::listeners::Listeners as MachineListeners;
use tokio::net::{TcpListener, UnixListener};
use tokio_util::task::TaskTracker;

use super::data_dir::DataDir;
use super::permissions;
use crate::config::Config;
use crate::peer::PeerError;
use crate::peer::context::Context;
use crate::peer::services::addresses::over_ipv4;
use crate::peer::services::secrets::SecretManager;
use crate::peer::services::tls::TlsService;
use crate::peer::warnings::{Warnings, warn};

/// Sockets that are bound but not yet served.
pub struct Listeners {
    socket: UnixListener,
    tcp: Option<TcpListener>,
    tls: Option<(TcpListener, CurrentCertificates)>,
    /// The source of the certificates for `tls`, until it is started.
    tls_service: Option<TlsService>,
    /// The token of `tcp` and `tls`.
    token: Option<Token>,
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
        if let Err(error) = permissions::share_socket(path) {
            warn(warnings, format!("cannot set the group of {}: {error}; use the CLI as root", path.display()));
        }
        let given = std::env::var("RIALTO_API_TOKEN").ok();
        let token = config.api.or(config.api_tls).map(|_| Token::load(data_dir.path(), given.as_deref()));
        let token =
            token.transpose().map_err(|error| PeerError::Door(format!("cannot load the API token: {error}")))?;
        let tcp = match config.api {
            None => None,
            Some(address) => {
                Some(TcpListener::bind(address).await.map_err(|e| taken(address.to_string(), "--api", e))?)
            }
        };
        let (tls, tls_service) = match config.api_tls {
            None => (None, None),
            Some(address) => {
                let listener =
                    TcpListener::bind(address).await.map_err(|e| taken(address.to_string(), "--api-tls", e))?;
                let (sender, certificates) = tokio::sync::watch::channel(None);
                let service = TlsService::new(config, listener.local_addr().unwrap_or(address), sender)
                    .map_err(|error| PeerError::Door(format!("cannot load the certificate of --api-tls: {error}")))?;
                (Some((listener, certificates)), Some(service))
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
        Ok(Self { socket, tcp, tls, tls_service, token, dns, etcd })
    }

    /// Takes the listener for etcd clients.
    pub fn take_etcd(&mut self) -> Option<TcpListener> {
        self.etcd.take()
    }

    /// The address of the etcd listener.
    pub fn etcd(&self) -> Option<SocketAddr> {
        self.etcd.as_ref().and_then(|listener| listener.local_addr().ok())
    }

    /// The listeners that tasks could reach, for the rules that confine them and for service discovery.
    pub fn ports(&self) -> MachineListeners {
        let tls = self.tls.as_ref().map(|(listener, _)| listener);
        let api = self.tcp.iter().chain(tls).filter_map(|listener| listener.local_addr().ok());
        let mut ports = MachineListeners::default();
        ports.open = over_ipv4(api);
        ports.plain_api = self.tcp.as_ref().and_then(|listener| listener.local_addr().ok());
        ports.closed = over_ipv4(self.dns().into_iter().chain(self.etcd()));
        ports
    }

    /// Makes the DNS server answer each client for its namespace.
    pub fn identify_dns_clients(&mut self, sources: Sources) {
        self.dns = self.dns.take().map(|dns| dns.identifying(sources));
    }

    /// The certificates of the TLS listener.
    pub fn certificates(&self) -> Option<CurrentCertificates> {
        self.tls.as_ref().map(|(_, certificates)| certificates.clone())
    }

    /// The token of the TCP and TLS listeners.
    pub fn token(&self) -> Option<Token> {
        self.token.clone()
    }

    /// Starts supplying the TLS listener with certificates. Without a listener, withdraws that of an earlier run.
    pub async fn start_tls(&mut self, cx: &Context, secrets: Arc<SecretManager>) {
        match self.tls_service.take() {
            Some(service) => service.start(cx, secrets),
            None => cx.handle.tell(Request::AdvertiseTls(None)).await,
        }
    }

    /// The address of the DNS server.
    pub fn dns(&self) -> Option<SocketAddr> {
        self.dns.as_ref().map(Dns::address)
    }

    /// Serves the API and DNS until `closing` is cancelled. Shutdown waits on the returned tracker.
    pub fn open(self, cx: &Context, router: &Router) -> TaskTracker {
        let Context { handle, machine, closing, .. } = cx;
        let serving = TaskTracker::new();
        serving.spawn(api::serve_socket(router.clone(), self.socket, closing.clone()));
        if let Some(listener) = self.tcp {
            serving.spawn(api::serve_tcp(router.clone(), listener, closing.clone()));
        }
        if let Some((listener, certificates)) = self.tls {
            serving.spawn(api::serve_tls(router.clone(), listener, certificates, closing.clone()));
        }
        if let Some(dns) = self.dns {
            serving.spawn(dns.serve(Arc::new(handle.clone()), machine.to_owned(), closing.clone()));
        }
        serving.close();
        serving
    }
}
