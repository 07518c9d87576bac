//! Follows this machine's addresses. It publishes them with the ports of the peer's listeners, if the task network,
//! the separation of namespaces, service discovery or the proxy needs them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use rialto_node_block::Copies;
use rialto_node_network::Sources;
use rialto_node_proxy::client::Proxy;
use rialto_node_runner::{Failure, Name, succeeded};
use rialto_protocol::event::Request;
use rialto_protocol::model::listeners::Listeners;
use tokio::time::sleep;

use crate::machine;
use crate::peer::context::Context;

/// Interval between checks of the machine's interfaces.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the listeners that a task could reach. Tasks have no IPv6, but a socket at `[::]` also serves IPv4.
pub fn over_ipv4(listeners: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketAddrV4> {
    let convert = |listener: SocketAddr| match listener.ip().to_canonical() {
        IpAddr::V4(ip) => Some(SocketAddrV4::new(ip, listener.port())),
        IpAddr::V6(ip) => ip.is_unspecified().then(|| SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, listener.port())),
    };
    listeners.into_iter().filter_map(convert).collect()
}

/// The sources of the record.
pub struct Addresses {
    /// The listeners that are always bound, and the ports of a proxy with settings of its own.
    pub listeners: Listeners,
    pub copies: Option<Copies>,
    /// Where the copies of block volumes listen while there are any.
    pub volume_listen: SocketAddr,
    pub proxy: Proxy,
    pub sources: Sources,
}

pub fn start(cx: &Context, addresses: Addresses) {
    cx.lasting().supervise(Name::Addresses, addresses, |cx, addresses| Box::pin(follow(cx, addresses)));
}

async fn follow(cx: &Context, addresses: &Addresses) -> Result<(), Failure> {
    let Addresses { listeners: always, copies, volume_listen, proxy, sources } = addresses;
    let mut listeners = always.clone();
    let mut published = None;
    let mut status = proxy.status();
    // The record of the earlier run describes an adopted proxy until then.
    let _ = status.wait_for(|status| status.is_known).await;
    loop {
        let proxy = status.borrow_and_update().clone();
        listeners.open = [always.open.clone(), over_ipv4(proxy.listening.iter().copied())].concat();
        (listeners.proxy.listening, listeners.proxy.trouble) = (proxy.listening, proxy.trouble);
        let changed = cx.handle.cluster_change();
        let own = machine::interface_addresses(true);
        listeners.addresses =
            own.iter().filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None }).collect();
        listeners.addresses.sort_unstable();
        let has_copies = copies.as_ref().is_some_and(|copies| !copies.volumes().is_empty());
        listeners.closed = [always.closed.clone(), over_ipv4(has_copies.then_some(*volume_listen))].concat();
        sources.set_own(own.into_iter().collect());
        let has_more = listeners.plain_api.is_some() || !listeners.proxy.is_default();
        let is_needed = cx.read(move |view| {
            // The record of an earlier run may name a listener that no longer exists.
            has_more
                || !view.own_proxy().is_default()
                || view.advertises_plain_api()
                || view.separates_namespaces()
                || view.network_machines().own.is_some()
        });
        let is_needed = is_needed.await?;
        if is_needed && published.as_ref() != Some(&listeners) {
            let written = cx.handle.request(Request::SetListeners(listeners.clone())).await;
            published = written.is_ok().then(|| listeners.clone());
        }
        succeeded();
        // A new namespace or subnet is reported as a change to everything.
        tokio::select! {
            _ = changed, if !is_needed => {}
            _ = status.changed() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}
