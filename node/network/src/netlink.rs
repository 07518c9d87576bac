//! Manages links, addresses and routes through netlink. No other module uses `rtnetlink`.

mod foreign;
mod links;
mod policy;
mod restore;
mod unreachable;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

use futures::TryStreamExt;
use nix::libc;
use rialto_data::model::floating::is_floating_label;
use rialto_node_base::background;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourState};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteProtocol};
use rtnetlink::{
    Error, Handle, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan,
    RouteMessageBuilder, new_connection,
};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

pub use links::Link;

/// The interface index of a task's `eth0`. It is fixed, which saves a lookup.
pub const TASK_LINK: u32 = 100;
/// The index of the loopback interface in every namespace.
const LOOPBACK: u32 = 1;
/// The protocol number that marks Rialto's routes across restarts. The `rt_protos` file of iproute2 lists the others.
pub const PROTOCOL: u8 = 0x52;
const MADE_HERE: RouteProtocol = RouteProtocol::Other(PROTOCOL);

/// A hardware address.
pub type Mac = [u8; 6];

/// An address of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    pub ip: IpAddr,
    /// The prefix length.
    pub prefix: u8,
    pub link: u32,
    /// See [`Link::has_hops`].
    pub has_hops: bool,
}

/// An IPv4 route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub to: Ipv4Addr,
    pub prefix: u8,
    pub via: Option<Ipv4Addr>,
    /// The interface index. With `None`, the kernel chooses it.
    pub link: Option<u32>,
    /// Treat the next hop as directly reachable, whatever its address.
    pub on_link: bool,
    /// The route's MTU. With `None`, the interface's MTU applies.
    pub mtu: Option<u32>,
}

/// A netlink connection to the network namespace in which it was opened.
pub struct Netlink {
    handle: Handle,
    connection: JoinHandle<()>,
    /// Held during a dump. The kernel refuses a second one on the same socket.
    dumping: Mutex<()>,
}

impl Drop for Netlink {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl Netlink {
    /// Opens a connection in the current thread's namespace. Call it within a Tokio runtime.
    pub fn open() -> io::Result<Self> {
        let (connection, handle, _) = new_connection()?;
        Ok(Self { handle, connection: background::spawn(connection), dumping: Mutex::new(()) })
    }

    /// Ensures that the bridge exists and returns its index.
    ///
    /// It gets a fixed MAC address. Otherwise it would use the lowest address of its ports, which changes as tasks come
    /// and go.
    pub async fn bridge(&self, name: &str, mac: Mac) -> io::Result<u32> {
        let bridge = LinkBridge::new(name).address(mac.to_vec()).up().build();
        allowed(self.handle.link().add(bridge).execute().await, libc::EEXIST)?;
        self.made(name).await
    }

    /// Creates a VXLAN interface and returns its index. It neither learns nor floods: [`Netlink::neighbour`] adds each
    /// remote end.
    ///
    /// Fails with `AlreadyExists` if another interface has the same VNI and port.
    pub async fn tunnel(&self, name: &str, number: u32, port: u16, local: IpAddr, mac: Mac) -> io::Result<u32> {
        let link = LinkVxlan::new(name, number).port(port).learning(false).address(mac.to_vec());
        let link = match local {
            // The kernel chooses each packet's source address from its route.
            IpAddr::V4(_) => link,
            IpAddr::V6(ip) => link.local6(ip),
        };
        self.handle.link().add(link.up().build()).execute().await.map_err(to_io_error)?;
        self.made(name).await
    }

    async fn made(&self, name: &str) -> io::Result<u32> {
        self.index(name).await?.ok_or_else(|| io::Error::other(format!("network interface {name} does not exist")))
    }

    /// Adds an address to an interface.
    pub async fn address(&self, link: u32, address: Ipv4Addr, prefix: u8) -> io::Result<()> {
        allowed(self.handle.address().add(link, address.into(), prefix).execute().await, libc::EEXIST)
    }

    /// The IPv4 and IPv6 addresses of this machine, without the floating ones.
    pub async fn addresses(&self) -> io::Result<Vec<Address>> {
        use rtnetlink::packet_route::address::AddressAttribute;
        let mut found = Vec::new();
        let turn = self.dumping.lock().await;
        let mut addresses = self.handle.address().get().execute();
        while let Some(message) = addresses.try_next().await.map_err(to_io_error)? {
            let (prefix, link) = (message.header.prefix_len, message.header.index);
            let (mut own, mut is_floating) = (None, false);
            for attribute in message.attributes {
                match attribute {
                    // On a point-to-point link, `Local` is this machine's address.
                    AddressAttribute::Local(address) => own = Some(address),
                    AddressAttribute::Address(address) => own = own.or(Some(address)),
                    AddressAttribute::Label(label) => is_floating = is_floating_label(&label),
                    _ => {}
                }
            }
            found.extend(own.filter(|_| !is_floating).map(|ip| Address { ip, prefix, link, has_hops: false }));
        }
        drop(turn);
        for link in self.links_among(found.iter().map(|address| address.link).collect()).await? {
            found.iter_mut().filter(|one| one.link == link.index).for_each(|one| one.has_hops = link.has_hops);
        }
        Ok(found)
    }

    /// Deletes an interface, if it exists.
    pub async fn delete(&self, name: &str) -> io::Result<()> {
        // With the index 0, the kernel finds the interface by its name.
        let mut request = self.handle.link().del(0);
        request.message_mut().attributes.push(LinkAttribute::IfName(name.into()));
        allowed(request.execute().await, libc::ENODEV)
    }

    /// Returns Rialto's routes that have a next hop, including those of earlier runs. All other routes disappear with
    /// their interfaces.
    pub async fn routes(&self) -> io::Result<BTreeSet<Route>> {
        let mut found = BTreeSet::new();
        let _turn = self.dumping.lock().await;
        let mut routes = self.handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
        while let Some(message) = routes.try_next().await.map_err(to_io_error)? {
            if message.header.protocol != MADE_HERE {
                continue;
            }
            let (mut to, mut via, mut link) = (None, None, None);
            for attribute in message.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => to = Some(address),
                    RouteAttribute::Gateway(RouteAddress::Inet(address)) => via = Some(address),
                    RouteAttribute::Oif(index) => link = Some(index),
                    _ => {}
                }
            }
            let prefix = message.header.destination_prefix_length;
            let way = |to| Route { to, prefix, via, link, on_link: false, mtu: None };
            found.extend(to.filter(|_| via.is_some()).map(way));
        }
        Ok(found)
    }

    /// Adds or replaces a route.
    pub async fn route(&self, route: Route) -> io::Result<()> {
        self.handle.route().add(message(route)).replace().execute().await.map_err(to_io_error)
    }

    /// Deletes a route, whatever its MTU.
    pub async fn no_route(&self, route: Route) -> io::Result<()> {
        let route = Route { mtu: None, ..route };
        allowed(self.handle.route().del(message(route)).execute().await, libc::ESRCH)
    }

    /// Records permanently that `address` has `mac`.
    pub async fn fixed_neighbour(&self, link: u32, address: Ipv4Addr, mac: Mac) -> io::Result<()> {
        let known = self.handle.neighbours().add(link, address.into()).link_local_address(&mac);
        known.state(NeighbourState::Permanent).replace().execute().await.map_err(to_io_error)
    }

    /// Adds a remote VXLAN end: `address` has `mac`, and `mac` is reached at the machine `at`.
    pub async fn neighbour(&self, link: u32, address: Ipv4Addr, mac: Mac, at: IpAddr) -> io::Result<()> {
        self.fixed_neighbour(link, address, mac).await?;
        let known = self.handle.neighbours().add_bridge(link, &mac).destination(at).state(NeighbourState::Permanent);
        known.flags(NeighbourFlags::Own).replace().execute().await.map_err(to_io_error)
    }

    /// Enables the loopback interface.
    pub async fn loopback_up(&self) -> io::Result<()> {
        self.handle.link().set(LinkUnspec::new_with_index(LOOPBACK).up().build()).execute().await.map_err(to_io_error)
    }

    /// Enables an interface and returns its index.
    pub async fn set_up(&self, name: &str) -> io::Result<u32> {
        self.handle.link().set(LinkUnspec::new_with_name(name).up().build()).execute().await.map_err(to_io_error)?;
        self.made(name).await
    }

    /// Disables an interface.
    pub async fn set_down(&self, name: &str) -> io::Result<()> {
        self.handle.link().set(LinkUnspec::new_with_name(name).down().build()).execute().await.map_err(to_io_error)
    }

    /// Creates a task's veth pair from inside its namespace: `eth0` here, and `outer` in the namespace `machine`.
    pub async fn task_link(
        &self,
        outer: &str,
        machine: BorrowedFd<'_>,
        address: Ipv4Addr,
        gateway: Ipv4Addr,
    ) -> io::Result<()> {
        let fd: RawFd = machine.as_raw_fd();
        // Leave the outer end down: the kernel creates it first, and it cannot be up without its partner.
        let mut peer = LinkMessageBuilder::<LinkUnspec>::new().name(outer.into()).setns_by_fd(fd).build();
        // By default, the kernel creates queues for each processor, and then removes all but one pair.
        let queues = [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];
        peer.attributes.extend(queues.clone());
        let mut pair = LinkMessageBuilder::<LinkVeth>::new("eth0", outer)
            .index(TASK_LINK)
            .address(mac_of(address).to_vec())
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
            .up()
            .build();
        pair.attributes.extend(queues);
        self.handle.link().add(pair).execute().await.map_err(to_io_error)?;
        self.address(TASK_LINK, address, 32).await?;
        // Route all traffic through the host, even to local tasks, because the host enforces network isolation.
        let (to, via, link) = (Ipv4Addr::UNSPECIFIED, Some(gateway), Some(TASK_LINK));
        self.route(Route { to, prefix: 0, via, link, on_link: true, mtu: None }).await
    }

    /// Adds an interface to a bridge and a group. An isolated port cannot reach other ports directly. A port that is not isolated
    /// also gets hairpin mode.
    pub async fn port(&self, link: &str, bridge: u32, group: u32, isolated: bool) -> io::Result<()> {
        // The kernel sets the group before the port can carry a frame.
        let port = LinkUnspec::new_with_name(link).append_extra_attribute(LinkAttribute::Group(group));
        let port = port.controller(bridge).up().build();
        self.handle.link().set(port).execute().await.map_err(to_io_error)?;
        let way = LinkBridgePort::new(0).name(link.into()).isolated(isolated).hairpin(!isolated).build();
        self.handle.link().set_port(way).execute().await.map_err(to_io_error)
    }
}

/// Derives a task's MAC address from its IP address, so that cached neighbour entries stay valid when the address is
/// reused.
pub fn mac_of(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    // A locally administered unicast address.
    [0x02, 0x52, a, b, c, d]
}

fn message(route: Route) -> RouteMessage {
    let built = RouteMessageBuilder::<Ipv4Addr>::new().protocol(MADE_HERE);
    let mut built = built.destination_prefix(route.to, route.prefix);
    if let Some(via) = route.via {
        built = built.gateway(via);
    }
    if let Some(link) = route.link {
        built = built.output_interface(link);
    }
    if route.on_link {
        built = built.onlink();
    }
    let mut message = built.build();
    message.attributes.extend(route.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
    message
}

/// Ignores the error `code`, which means that the change is already in place.
fn allowed(result: Result<(), Error>, code: i32) -> io::Result<()> {
    match result.map_err(to_io_error) {
        Err(error) if error.raw_os_error() == Some(code) => Ok(()),
        result => result,
    }
}

fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other.to_string()),
    }
}
