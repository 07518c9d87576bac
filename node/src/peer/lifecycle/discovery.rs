//! Finds members at the addresses of `--bootstrap`.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use rialto_node_base::invitation::relays;
use rialto_node_mesh::Mesh;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::join::RETRY;
use crate::config::Bootstrap;

/// Timeout for resolving one name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses that are used of one name.
const ADDRESSES_MAX: usize = 256;
/// The first retry of a member that has started. Its delay leaves time to connect to the known addresses.
const FIRST_RETRY: u32 = 2;

/// Returns the distinct addresses of all hosts, and a message for each host that has none.
pub async fn resolve(hosts: &[Bootstrap]) -> (Vec<SocketAddr>, Vec<String>) {
    let lookups = hosts.iter().map(|one| timeout(RESOLVE_TIMEOUT, lookup_host((one.host.clone(), one.port))));
    let results = join_all(lookups.collect::<Vec<_>>()).await;
    let (mut addresses, mut errors) = (Vec::new(), Vec::new());
    for (host, result) in hosts.iter().zip(results) {
        match result.map_err(std::io::Error::from).flatten() {
            Ok(found) => {
                for address in found.take(ADDRESSES_MAX) {
                    if !addresses.contains(&address) {
                        addresses.push(address);
                    }
                }
            }
            Err(error) => errors.push(format!("cannot resolve {host}: {error}")),
        }
    }
    (addresses, errors)
}

/// Dials the bootstrap addresses and the relays of the token until this member has reached another. The others may all
/// have moved while it was off.
pub async fn find_members(mesh: Mesh, mut hosts: Vec<Bootstrap>, token: Option<String>) {
    let relays = token.as_deref().map(relays).unwrap_or_default();
    hosts.extend(relays.iter().filter_map(|relay| relay.to_string().parse::<Bootstrap>().ok()));
    let mut attempt = FIRST_RETRY;
    while !hosts.is_empty() {
        sleep(RETRY.delay(attempt)).await;
        attempt = attempt.saturating_add(1);
        if mesh.reaches_member() {
            return;
        }
        for address in resolve(&hosts).await.0 {
            if let Err(error) = mesh.identify(address).await {
                tracing::debug!(%address, %error, "no peer at a bootstrap address");
            }
            if mesh.reaches_member() {
                return;
            }
        }
    }
}
