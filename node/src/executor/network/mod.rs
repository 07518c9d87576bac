//! Networks of tasks. Each task has a network namespace of its own with one link, whose other end is a port of the
//! machine's bridge; everything a task says goes through its machine, to its neighbour there as to the world outside.
//!
//! ```text
//! Network::open(settings) -> io::Result<Network>          whether this process may; makes nothing yet
//!     .attach(claim, address).await -> Namespace           for a task that is about to start
//!     .detach(claim).await                                 its link, when it has ended
//!     .remove().await                                      everything, when nothing runs here any more
//! Keeper::new(network).update(machines, apps).await        makes the kernel as the peer believes that things are
//! ```
//!
//! In the kernel everything bears the peer's name: the bridge `rialto-XXXXXXXX`, the tunnel `rialtox-XXXXXXX` with a
//! table of nftables that guards it, the table `rialto_XXXXXXXX` for all else, and links `rt…` of tasks, which are the
//! bridge's ports.

mod conntrack;
mod firewall;
pub mod namespace;
mod netlink;
mod nft;
pub mod path;
mod published_ports;
mod reconciler;
mod rules;
mod ruleset;
mod udp_relay;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rialto_protocol::api::LinkRow;
use rialto_protocol::ids::{ClaimId, PeerId};
use rialto_protocol::model::{Range, Subnet};
use tokio::sync::watch;
use tokio::time::timeout;

use namespace::Namespace;
use netlink::{Link, Netlink, Route};
pub use path::Overlay;
pub use reconciler::Keeper;

/// A start waits so long for the machine's subnet and bridge.
const READY_WITHIN: Duration = Duration::from_secs(10);
/// What the names of all peers' bridges begin with,
const BRIDGE: &str = "rialto-";
/// and those of their tunnels.
const TUNNEL: &str = "rialtox-";

/// What a network must know of its peer.
#[derive(Clone, Debug)]
pub struct Settings {
    pub me: PeerId,
    pub range: Range,
    pub overlay: Overlay,
}

/// The network of this machine's tasks.
#[derive(Clone)]
pub struct Network(Arc<Inner>);

struct Inner {
    settings: Settings,
    names: Names,
    /// By the tunnel's name others on this machine know that its peer lives.
    _sign_of_life: Option<UnixDatagram>,
    /// The namespace of the machine itself.
    machine: Namespace,
    netlink: Netlink,
    ground: watch::Sender<Option<Ground>>,
    /// For people: the ways to other machines, and what does not work.
    seen: Mutex<Seen>,
}

#[derive(Clone, Debug, Default)]
struct Seen {
    links: Vec<LinkRow>,
    troubles: Vec<String>,
}

/// What everything is called in the kernel.
#[derive(Clone, Debug)]
struct Names {
    bridge: String,
    tunnel: String,
    table: String,
}

/// What tasks stand on: there once the machine has its subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ground {
    subnet: Subnet,
    bridge: u32,
}

/// The machine's own address among its tasks: none until there is a subnet, and another one when that has become another
/// machine's.
pub struct Gateway(watch::Receiver<Option<Ground>>);

impl Gateway {
    /// Serves at the address, and anew at each that takes its place. Ends when the serving does by itself.
    pub async fn serve<S: Future<Output = ()>>(mut self, mut serve: impl FnMut(Ipv4Addr) -> S) {
        let mut served = None;
        while let Some(address) = self.other_than(served).await {
            served = Some(address);
            tokio::select! {
                () = serve(address) => return,
                _ = self.other_than(served) => {}
            }
        }
    }

    /// Waits for another address than this; `None`: there will be none.
    async fn other_than(&mut self, served: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
        let gateway = |ground: &Option<Ground>| ground.map(|ground| ground.subnet.gateway());
        let is_other = |ground: &Option<Ground>| gateway(ground).is_some_and(|address| Some(address) != served);
        self.0.wait_for(is_other).await.ok().and_then(|ground| gateway(&ground))
    }
}

impl Network {
    /// Finds out whether this process may make networks. To be called within a tokio runtime.
    pub fn open(settings: Settings) -> io::Result<Self> {
        nft::probe()?;
        let id = settings.me.hex();
        let names = Names {
            bridge: format!("{BRIDGE}{}", &id[..8]),
            tunnel: format!("{TUNNEL}{}", &id[..7]),
            table: format!("rialto_{}", &id[..8]),
        };
        let (machine, netlink) = (Namespace::own()?, Netlink::open()?);
        Ok(Self(Arc::new(Inner {
            settings,
            _sign_of_life: take_name(&names.tunnel).ok(),
            names,
            machine,
            netlink,
            ground: watch::Sender::new(None),
            seen: Mutex::default(),
        })))
    }

    /// The addresses that it is about.
    pub fn range(&self) -> Range {
        self.0.settings.range
    }

    /// The ways to the tasks of other machines.
    pub fn links(&self) -> Vec<LinkRow> {
        self.0.seen.lock().unwrap_or_else(PoisonError::into_inner).links.clone()
    }

    /// What does not work, sentence by sentence.
    pub fn troubles(&self) -> Vec<String> {
        self.0.seen.lock().unwrap_or_else(PoisonError::into_inner).troubles.clone()
    }

    /// Where tasks find their machine.
    pub fn gateway(&self) -> Gateway {
        Gateway(self.0.ground.subscribe())
    }

    /// A namespace for a task, with a link at the bridge.
    pub async fn attach(&self, claim: ClaimId, address: Ipv4Addr) -> Result<Namespace, String> {
        let ground = ground_of(address, self.0.ground.subscribe()).await?;
        let link = link_of(claim);
        let made = async {
            self.0.netlink.delete(&link).await?;
            let made = Namespace::with_link(&self.0.machine, &link, address, ground.subnet.gateway()).await?;
            self.0.netlink.port(&link, ground.bridge, !bridge_is_filtered()).await?;
            Ok(made)
        };
        made.await.map_err(|error: io::Error| format!("its network cannot be made: {error}"))
    }

    /// Takes a task's link away. The kernel does so too when the namespace ends, but not at once.
    pub async fn detach(&self, claim: ClaimId) {
        if let Err(error) = self.0.netlink.delete(&link_of(claim)).await {
            tracing::debug!(%claim, %error, "the link of a task cannot be removed");
        }
    }

    /// Takes away the links of all tasks but these.
    pub async fn sweep(&self, live: &BTreeSet<ClaimId>) -> io::Result<()> {
        let Some(bridge) = self.0.netlink.index(&self.0.names.bridge).await? else { return Ok(()) };
        let live: BTreeSet<String> = live.iter().map(|claim| link_of(*claim)).collect();
        let links = self.0.netlink.links().await?;
        for link in links.iter().filter(|link| link.bridge == Some(bridge) && !live.contains(&link.name)) {
            self.0.netlink.delete(&link.name).await?;
        }
        Ok(())
    }

    /// Has all ports of the bridge isolated, or none.
    async fn isolate(&self, bridge: u32, isolated: bool) -> io::Result<()> {
        let links = self.0.netlink.links().await?;
        for link in links.iter().filter(|link| link.bridge == Some(bridge)) {
            self.0.netlink.port(&link.name, bridge, isolated).await?;
        }
        Ok(())
    }

    /// Takes away the tunnels that peers have left which are no more: the kernel has room for one.
    async fn remove_abandoned(&self) -> io::Result<()> {
        let links = self.0.netlink.links().await?;
        for link in links.iter().filter(|link| link.name.starts_with(TUNNEL) && take_name(&link.name).is_ok()) {
            self.remove_tunnel(&link.name).await?;
        }
        Ok(())
    }

    /// Takes a tunnel away, and the table that guards it, which would keep out what is sent to another peer's.
    async fn remove_tunnel(&self, name: &str) -> io::Result<()> {
        self.0.netlink.delete(name).await?;
        nft::run(&format!("table inet {name}\ndelete table inet {name}\n")).await
    }

    /// Routes to other machines' tasks that a life of this peer made. Beside another peer nobody can tell whose they are.
    async fn left_routes(&self) -> io::Result<BTreeSet<Route>> {
        let is_others = |link: &Link| link.name.starts_with(BRIDGE) && link.name != self.0.names.bridge;
        match self.0.netlink.links().await?.iter().any(is_others) {
            true => Ok(BTreeSet::new()),
            false => self.0.netlink.routes().await,
        }
    }

    /// Takes everything away but that the machine forwards packets.
    pub async fn remove(&self) {
        let names = &self.0.names;
        let mut failed = Vec::new();
        failed.extend(self.0.netlink.delete(&names.bridge).await.err());
        failed.extend(self.remove_tunnel(&names.tunnel).await.err());
        let routes = self.left_routes().await.map_err(|error| failed.push(error)).unwrap_or_default();
        for route in routes {
            failed.extend(self.0.netlink.no_route(route).await.err());
        }
        let table = &names.table;
        failed.extend(nft::run(&format!("table ip {table}\ndelete table ip {table}\n")).await.err());
        failed.extend(firewall::close(&names.bridge).await.err());
        for error in failed {
            tracing::warn!(%error, "something of the tasks' network cannot be removed");
        }
    }
}

/// What a task with this address stands on, once that is there: the machine's subnet may be about to be another.
async fn ground_of(address: Ipv4Addr, mut ground: watch::Receiver<Option<Ground>>) -> Result<Ground, String> {
    let has_it = |ground: &Option<Ground>| ground.is_some_and(|ground| ground.subnet.contains(address));
    let ready = timeout(READY_WITHIN, ground.wait_for(has_it)).await;
    let found = ready.ok().and_then(Result::ok).and_then(|ground| *ground);
    found.ok_or_else(|| match *ground.borrow() {
        Some(Ground { subnet, .. }) => format!("its address {address} is none of this machine's, {subnet}"),
        None => "the network of this machine's tasks is not there yet".into(),
    })
}

/// Takes a name that one process of the machine's network has at a time, while it lives.
fn take_name(name: &str) -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)
}

/// Whether the rules hold within bridges, too (`br_netfilter`, which Docker and Kubernetes load). Then the bridge itself
/// carries what a rule has sent from one of its ports to another, and may not be kept from it; where it is so, no
/// frame passes it that the rules have not let through. Elsewhere frames between ports pass no rule, and none may.
fn bridge_is_filtered() -> bool {
    fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables").is_ok_and(|on| on.trim() == "1")
}

/// The outer end of a task's link.
fn link_of(claim: ClaimId) -> String {
    format!("rt{}", &claim.hex()[..12])
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::{mpsc, oneshot};

    #[tokio::test]
    async fn a_machine_serves_its_tasks_where_it_is_and_not_where_it_was() {
        let ground = watch::Sender::new(None);
        let (tell, mut told) = mpsc::unbounded_channel();
        let serving = Gateway(ground.subscribe()).serve(move |address| {
            // Ends with the serving there.
            let (here, gone) = oneshot::channel::<()>();
            tell.send((address, gone)).unwrap();
            async move {
                let _here = here;
                std::future::pending().await
            }
        });
        let serving = tokio::spawn(serving);
        let mut before: Option<oneshot::Receiver<()>> = None;
        for (subnet, bridge) in [(1, 7), (2, 8), (1, 9)] {
            let subnet = Range::DEFAULT.subnet(subnet);
            ground.send_replace(Some(Ground { subnet, bridge }));
            let (address, gone) = told.recv().await.unwrap();
            assert_eq!(address, subnet.gateway());
            if let Some(before) = before.replace(gone) {
                assert!(before.await.is_err(), "nobody serves at the old address any more");
            }
        }
        drop(ground);
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn a_task_that_starts_while_the_subnet_moves_stands_on_the_new_one() {
        let [before, after] = [1, 2].map(|subnet| Ground { subnet: Range::DEFAULT.subnet(subnet), bridge: 7 });
        let ground = watch::Sender::new(Some(before));
        let address = after.subnet.tasks_after(None).next().unwrap();
        let moves = async { ground.send_replace(Some(after)) };
        let (found, _) = tokio::join!(ground_of(address, ground.subscribe()), moves);
        assert_eq!(found, Ok(after));
    }
}
