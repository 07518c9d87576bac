//! Finds members at the addresses of `--bootstrap`.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use rialto_node_base::invitation::relays;
use rialto_node_mesh::Mesh;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_primitives::Backoff;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::config::{Bootstrap, Config};
use crate::peer::context::Context;

/// Timeout for resolving one name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses that are used of one name.
const ADDRESSES_MAX: usize = 256;
/// The pauses between searches. The first leaves time to connect to the known addresses.
const PAUSES: Backoff = Backoff::from_ms(2_000, 20_000);
/// The number of addresses that are dialled at once.
const DIALS_MAX: usize = 4;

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

/// Looks for members at the bootstrap addresses and at the relays of the token, whenever one is missing. It may have moved.
pub fn start(cx: &Context, config: &Config, mesh: &Mesh) {
    let relays = config.join.as_deref().map(relays).unwrap_or_default();
    let mut hosts = config.bootstrap.clone();
    hosts.extend(relays.iter().filter_map(|relay| relay.to_string().parse::<Bootstrap>().ok()));
    if !hosts.is_empty() {
        cx.supervise(Name::Discovery, (mesh.clone(), hosts), |cx, (mesh, hosts)| Box::pin(follow(cx, mesh, hosts)));
    }
}

async fn follow(cx: &Context, mesh: &Mesh, hosts: &[Bootstrap]) -> Result<(), Failure> {
    let mut pauses = PAUSES;
    loop {
        succeeded();
        sleep(pauses.fail()).await;
        let changed = cx.handle.cluster_change();
        if !mesh.reaches_member() || cx.watch(|view| view.pairs().iter().any(|pair| pair.is_down)).await? {
            search(mesh, hosts).await;
        } else {
            pauses.reset();
            changed.await.or_closed()?;
        }
    }
}

/// Resolves the names again. A peer that is alone dials until it has reached a member. Any other dials the new addresses.
async fn search(mesh: &Mesh, hosts: &[Bootstrap]) {
    let (mut addresses, _) = resolve(hosts).await;
    let is_alone = !mesh.reaches_member();
    if !is_alone {
        mesh.remove_known(&mut addresses);
    }
    for batch in addresses.chunks(DIALS_MAX) {
        join_all(batch.iter().map(|address| dial(mesh, *address))).await;
        if is_alone && mesh.reaches_member() {
            return;
        }
    }
}

async fn dial(mesh: &Mesh, address: SocketAddr) {
    match mesh.identify(address).await {
        Ok(peer) => mesh.path_came_up(&[peer]),
        Err(error) => tracing::debug!(%address, %error, "no peer at a bootstrap address"),
    }
}
