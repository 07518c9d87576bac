//! Manages one floating address through netlink.
//!
//! The address has the prefix length 32 and the scope `host`. The kernel then accepts packets and answers ARP requests
//! for it, but adds no route and never chooses it as the source of the machine's own traffic.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures::TryStreamExt;
use nix::libc;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage, AddressScope, CacheInfo};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType};
use rtnetlink::{Error, Handle, new_connection};
use tokio::task::JoinHandle;

use crate::Mac;

/// The maximum length of an address's label, in bytes.
const LABEL_BYTES_MAX: usize = libc::IFNAMSIZ - 1;

/// A network interface that can take the address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub(crate) index: u32,
    pub(crate) mac: Mac,
    name: String,
}

/// The state of the address on this machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Site {
    /// Whether the kernel has the address as a floating one.
    pub has_address: bool,
    /// The interface for the address, or why there is none.
    pub interface: Result<Interface, String>,
}

/// One IPv4 address of the machine.
struct Entry {
    ip: Ipv4Addr,
    is_floating: bool,
    message: AddressMessage,
}

/// A netlink connection for one floating address.
pub struct Kernel {
    address: Ipv4Addr,
    label_suffix: &'static str,
    handle: Handle,
    connection: JoinHandle<()>,
}

impl Drop for Kernel {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl Kernel {
    /// Call it within a Tokio runtime. `label_suffix` ends the label of every floating address.
    pub fn open(address: Ipv4Addr, label_suffix: &'static str) -> io::Result<Self> {
        let (connection, handle, _) = new_connection()?;
        Ok(Self { address, label_suffix, handle, connection: tokio::spawn(connection) })
    }

    /// Finds the Ethernet interface whose network contains the address. It ignores those whose name `is_private`.
    pub async fn local_site(&self, is_private: fn(&str) -> bool) -> io::Result<Site> {
        let mut entries = self.entries().await?;
        // As in routing, the longest prefix wins.
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.message.header.prefix_len));
        let mut interface =
            Err("it is outside the machine's Ethernet networks, and --address-command is not set".into());
        for entry in entries.iter().filter(|entry| !entry.is_floating) {
            let Some(is_host) = position(entry.ip, entry.message.header.prefix_len, self.address) else { continue };
            let link = self.link(entry.message.header.index).await?;
            let Some((link, has_carrier)) = link.filter(|(link, _)| !is_private(&link.name)) else { continue };
            if !is_host {
                interface = Err("it is the first or the last address of its network".into());
                break;
            }
            if has_carrier {
                interface = Ok(link);
                break;
            }
            interface = Err(format!("the interface {} is down", link.name));
        }
        Ok(self.site(&entries, interface))
    }

    /// Like [`Kernel::local_site`], for an address that a provider routes to this machine. It goes on the loopback
    /// interface.
    pub async fn routed_site(&self) -> io::Result<Site> {
        Ok(self.site(&self.entries().await?, Ok(Interface { index: 1, mac: Mac::default(), name: "lo".into() })))
    }

    fn site(&self, entries: &[Entry], interface: Result<Interface, String>) -> Site {
        let has = |is_floating| entries.iter().any(|one| one.ip == self.address && one.is_floating == is_floating);
        let own = || Err("the machine has it as an address of its own".into());
        Site { has_address: has(true), interface: if has(false) { own() } else { interface } }
    }

    /// Adds the address or renews it. The kernel removes it after `lifetime`.
    pub async fn assign(&self, interface: &Interface, lifetime: Duration) -> io::Result<()> {
        let mut request = self.handle.address().add(interface.index, self.address.into(), 32).replace();
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = lifetime.as_secs() as u32;
        lifetimes.ifa_preferred = lifetimes.ifa_valid;
        let room = LABEL_BYTES_MAX - self.label_suffix.len();
        let name: String = interface.name.chars().filter(char::is_ascii).take(room).collect();
        let message = request.message_mut();
        message.header.scope = AddressScope::Host;
        // This also drops the library's broadcast address, which would be the address itself.
        message.attributes = vec![
            AddressAttribute::Local(self.address.into()),
            AddressAttribute::Label(name + self.label_suffix),
            AddressAttribute::CacheInfo(lifetimes),
        ];
        request.execute().await.map_err(to_io_error)
    }

    /// Removes the address from every interface that has it as a floating one.
    pub async fn remove(&self) -> io::Result<()> {
        for entry in self.entries().await?.into_iter().filter(|one| one.ip == self.address && one.is_floating) {
            match self.handle.address().del(entry.message).execute().await.map_err(to_io_error) {
                Err(error) if error.raw_os_error() != Some(libc::EADDRNOTAVAIL) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    async fn entries(&self) -> io::Result<Vec<Entry>> {
        let mut request = self.handle.address().get();
        request.message_mut().header.family = AddressFamily::Inet;
        let messages: Vec<AddressMessage> = request.execute().try_collect().await.map_err(to_io_error)?;
        let entry = |message: AddressMessage| {
            let (mut ip, mut is_floating) = (None, false);
            for attribute in &message.attributes {
                match attribute {
                    AddressAttribute::Local(IpAddr::V4(local)) => ip = Some(*local),
                    AddressAttribute::Label(label) => is_floating = label.ends_with(self.label_suffix),
                    _ => {}
                }
            }
            Some(Entry { ip: ip?, is_floating, message })
        };
        Ok(messages.into_iter().filter_map(entry).collect())
    }

    /// Returns an interface and whether it has a carrier, or `None` unless it uses ARP on Ethernet.
    async fn link(&self, index: u32) -> io::Result<Option<(Interface, bool)>> {
        let found = self.handle.link().get().match_index(index).execute().try_next().await;
        let Some(link) = found.map_err(to_io_error)? else { return Ok(None) };
        let (mut name, mut mac) = (None, None);
        for attribute in link.attributes {
            match attribute {
                LinkAttribute::IfName(text) => name = Some(text),
                LinkAttribute::Address(bytes) => mac = bytes.try_into().ok().map(Mac),
                _ => {}
            }
        }
        let flags = link.header.flags;
        let has_arp = link.header.link_layer_type == LinkLayerType::Ether && !flags.contains(LinkFlags::Noarp);
        let interface = name.zip(mac).filter(|_| has_arp).map(|(name, mac)| Interface { index, mac, name });
        Ok(interface.map(|interface| (interface, flags.contains(LinkFlags::LowerUp))))
    }
}

/// Returns `None` if `address` is outside the network `own/prefix`, and otherwise whether a host can have it.
fn position(own: Ipv4Addr, prefix: u8, address: Ipv4Addr) -> Option<bool> {
    let host_bits = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
    let host = address.to_bits() & host_bits;
    // Both addresses of a /31 belong to hosts (RFC 3021).
    ((own.to_bits() ^ address.to_bits()) <= host_bits).then_some(prefix >= 31 || (host != 0 && host != host_bits))
}

fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_must_be_a_host_of_the_network() {
        for (prefix, last, expected) in [
            (24, 200, Some(true)),
            (25, 200, None),
            (24, 0, Some(false)),
            (25, 127, Some(false)),
            (23, 255, Some(true)),
            (31, 0, Some(true)),
            (32, 0, None),
        ] {
            let (own, address) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, last));
            assert_eq!(position(own, prefix, address), expected, "{address} in /{prefix}");
        }
    }
}
