//! The guard for the connections that this peer makes for a namespace or for the cluster.

use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use rialto_node_driver::handle::Handle;
use rialto_node_outbound::{Client, Guard};
use rialto_operations::outbound::{check, is_cluster_name, resolve};

/// An HTTP client for a scope, which is a namespace or the empty string for the cluster. It follows the namespace's
/// current policy, so a caller may keep it.
pub fn client(handle: &Handle, scope: &str) -> Client {
    Client::new(Arc::new(ScopeGuard { handle: handle.clone(), scope: scope.to_owned() }))
}

struct ScopeGuard {
    handle: Handle,
    scope: String,
}

impl Guard for ScopeGuard {
    fn check(&self, address: IpAddr) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if self.scope.is_empty() {
                return Ok(());
            }
            let (scope, own) = (self.scope.clone(), own_addresses()?);
            let checked = self.handle.view(move |view| check(&view, &scope, address, &own));
            checked.await.unwrap_or_else(|| Err("this peer is shutting down".into()))
        })
    }

    fn cluster_name(&self, host: String) -> BoxFuture<'_, Option<Vec<IpAddr>>> {
        Box::pin(async move {
            if !is_cluster_name(&host) {
                return None;
            }
            let scope = self.scope.clone();
            let found = self.handle.view(move |view| resolve(&view, &scope, &host));
            Some(found.await.unwrap_or_default())
        })
    }

    fn allows_proxy(&self) -> bool {
        self.scope.is_empty()
    }
}

fn own_addresses() -> Result<Vec<IpAddr>, String> {
    let all = nix::ifaddrs::getifaddrs().map_err(|error| format!("cannot list this machine's addresses: {error}"))?;
    let addresses = all.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    });
    Ok(addresses.collect())
}
