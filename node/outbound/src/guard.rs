//! Resolves host names to the addresses that a guard allows.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::Error;

/// The time for resolving a name, and for connecting to one address.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of a name's addresses that are tried.
const ADDRESSES_MAX: usize = 8;

/// Decides where connections may go. It is asked again for each connection, so a change of policy applies at once.
pub trait Guard: Send + Sync + 'static {
    /// Fails with the reason if connections to the address are forbidden.
    fn check(&self, address: IpAddr) -> BoxFuture<'_, Result<(), String>>;

    /// The addresses of a name of the cluster, or `None` for a name that the machine's resolver must look up.
    fn cluster_name(&self, _host: String) -> BoxFuture<'_, Option<Vec<IpAddr>>> {
        Box::pin(async { None })
    }

    /// Whether requests may use the proxy that the environment names. A proxy hides the address from the guard.
    fn allows_proxy(&self) -> bool {
        false
    }
}

/// The guard that allows every address.
pub struct Unrestricted;

impl Guard for Unrestricted {
    fn check(&self, _: IpAddr) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// The address in a host that is not a name. An IPv6 address may be in brackets.
pub(crate) fn literal(host: &str) -> Option<IpAddr> {
    host.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

/// Returns the addresses of a host that the guard allows, at least one. The caller must connect to these addresses,
/// since a second lookup can give others.
pub async fn resolve(guard: &dyn Guard, host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
    let found = match literal(host) {
        Some(address) => vec![address],
        None => match guard.cluster_name(host.to_owned()).await {
            Some(addresses) => addresses,
            None => look_up(host).await?,
        },
    };
    let (mut allowed, mut refusal) = (Vec::new(), None);
    for address in found.into_iter().take(ADDRESSES_MAX) {
        match guard.check(address).await {
            Ok(()) => allowed.push(SocketAddr::new(address, port)),
            Err(reason) => refusal = refusal.or(Some(reason)),
        }
    }
    match refusal {
        _ if !allowed.is_empty() => Ok(allowed),
        Some(reason) => Err(Error::Refused(format!("cannot connect to {host}: {reason}"))),
        None => Err(Error::Unreachable(format!("cannot resolve {host}: no running task or machine has this name"))),
    }
}

async fn look_up(host: &str) -> Result<Vec<IpAddr>, Error> {
    match timeout(CONNECT_TIMEOUT, lookup_host((host, 0))).await {
        Ok(Ok(found)) => Ok(found.map(|address| address.ip()).collect()),
        Ok(Err(error)) => Err(Error::Unreachable(format!("cannot resolve {host}: {error}"))),
        Err(_) => Err(Error::Unreachable(format!("cannot resolve {host}: the lookup timed out"))),
    }
}

/// Opens a TCP connection to the first address of a host that the guard allows and that accepts it.
pub async fn connect(guard: &dyn Guard, host: &str, port: u16) -> Result<TcpStream, Error> {
    let mut cause = String::new();
    for address in resolve(guard, host, port).await? {
        cause = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the connection timed out".into(),
        };
    }
    Err(Error::Unreachable(format!("cannot reach {host}:{port}: {cause}")))
}
