//! Lets the kernel forward the traffic of tasks, without making the machine a router for its neighbours.
//!
//! The peer never writes `net.ipv4.ip_forward`, so that setting always states whether the host is meant to route. While
//! it is off, the peer enables forwarding on each interface, and its rules drop what is not the traffic of tasks.
//!
//! The peer marks those interfaces by the setting's value, [`BY_PEER`], and so recognises them after a restart. A program
//! that enables forwarding later, such as Docker, libvirt or a VPN, overwrites the mark, and the rules follow.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::net::if_::if_indextoname;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::netlink::{Link, Netlink};
use super::nfnetlink::{BUFFER, attributes_of, find, messages};
use super::rules::PUBLISHED_MARK;
use super::ruleset::Ruleset;
use super::{BRIDGE, is_task_link, nft};

/// The chain of the main table that decides on forwarded packets that neither come from local tasks nor go to them.
pub const CHAIN: &str = "routing";
/// The kernel forwards with any value but 0. Other programs write 1.
const BY_PEER: &str = "82";
const OFF: &str = "0";
/// Has a directory for each interface.
pub const SETTINGS: &str = "/proc/sys/net/ipv4/conf";
/// The pseudo-interfaces for `net.ipv4.ip_forward`, and for the settings that new interfaces inherit.
const ALL: &str = "all";
const DEFAULT: &str = "default";
/// The attribute of a notification that has the interface's index, from `linux/netconf.h`. It is negative for the
/// pseudo-interfaces.
const INTERFACE: u16 = 1;
/// The most notifications to read at once.
const READS_MAX: usize = 1_024;

/// What the machine forwards.
pub struct Forwarding {
    /// The content of [`CHAIN`]. It is empty if the host is a router.
    rules: Vec<String>,
    /// Whether an interface may need [`Forwarding::enable`].
    is_pending: bool,
    notifications: Option<AsyncFd<OwnedFd>>,
}

impl Forwarding {
    /// Call it within a Tokio runtime.
    pub fn new() -> Self {
        let notifications = subscribe()
            .inspect_err(|error| tracing::warn!(%error, "cannot monitor IP forwarding; checking it periodically"))
            .ok();
        Self { rules: Vec::new(), is_pending: false, notifications }
    }

    /// Reads the host's settings. Load the rules next, and then call [`Forwarding::enable`].
    pub async fn read(&mut self, netlink: &Netlink) -> io::Result<()> {
        if setting(ALL)? != OFF {
            (self.rules, self.is_pending) = (Vec::new(), false);
            return Ok(());
        }
        let links = netlink.host_links().await?;
        let is_routing = |link: &Link| setting(&link.name).is_ok_and(|value| value != OFF && value != BY_PEER);
        (self.rules, self.is_pending) = (rules(&links, is_routing), true);
        Ok(())
    }

    pub fn add_rules(&self, rules: &mut Ruleset) {
        rules.chains.insert(CHAIN.into(), self.rules.clone());
    }

    /// Enables forwarding on the interfaces that lack it.
    pub fn enable(&mut self) -> io::Result<()> {
        if self.is_pending {
            replace_everywhere(OFF, BY_PEER)?;
            self.is_pending = false;
        }
        Ok(())
    }

    /// Waits until [`Forwarding::read`] may have another result. Cancel-safe.
    pub async fn changed(&self) {
        while let Some(socket) = &self.notifications {
            let Ok(mut ready) = socket.readable().await else { break };
            let mut buffer = vec![0; BUFFER];
            let mut has_changed = false;
            // One check covers all queued notifications.
            for _ in 0..READS_MAX {
                match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                    Ok(length) => has_changed = has_changed || messages(&buffer[..length]).any(concerns_host),
                    Err(Errno::EAGAIN) => {
                        ready.clear_ready();
                        break;
                    }
                    // The queue has overflowed.
                    Err(_) => has_changed = true,
                }
            }
            if has_changed && (!self.rules.is_empty() || setting(ALL).is_ok_and(|value| value == OFF)) {
                return;
            }
        }
        std::future::pending().await
    }
}

/// Disables forwarding where a peer has enabled it.
pub fn disable() -> io::Result<()> {
    replace_everywhere(BY_PEER, OFF)
}

/// Warns if `table` is that of a release that enabled `net.ipv4.ip_forward`. Nothing shows who else relies on the setting.
/// Returns whether it has warned.
pub async fn warn_after_upgrade(table: &str) -> bool {
    let is_older = |rules: String| !rules.contains(&format!("chain {CHAIN} "));
    let is_inherited =
        setting(ALL).is_ok_and(|value| value != OFF) && nft::shown("ip", table).await.is_some_and(is_older);
    if is_inherited {
        tracing::warn!(
            "this machine routes for its neighbours, possibly because an earlier rialtod enabled that; unless it is a \
             router or runs Docker, libvirt or a VPN, run: sysctl net.ipv4.ip_forward=0"
        );
    }
    is_inherited
}

/// Returns the rules for a host that routes only what arrives on the interfaces that `is_routing` selects.
fn rules(links: &[Link], is_routing: impl Fn(&Link) -> bool) -> Vec<String> {
    // Another peer on this host has its own bridge.
    let mut rules = vec![
        format!("iifname \"{BRIDGE}*\" accept"),
        format!("oifname \"{BRIDGE}*\" accept"),
        format!("ct mark and {PUBLISHED_MARK} == {PUBLISHED_MARK} accept"),
    ];
    for link in links.iter().filter(|link| !link.name.starts_with(BRIDGE)) {
        if is_routing(link) {
            rules.push(format!("iif {} accept", link.index));
        } else if link.is_bridge {
            // With `br_netfilter`, the frames between the ports of a bridge pass this chain too.
            rules.push(format!("iif {0} oif {0} accept", link.index));
        }
    }
    rules.push("drop".into());
    rules
}

/// Changes the setting of new interfaces, and then of the existing ones. Bridge ports of tasks receive no IP packets.
fn replace_everywhere(from: &str, to: &str) -> io::Result<()> {
    replace(DEFAULT, from, to)?;
    for entry in fs::read_dir(SETTINGS)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != ALL && !is_task_link(&name) {
            replace(&name, from, to)?;
        }
    }
    Ok(())
}

fn path(interface: &str) -> String {
    format!("{SETTINGS}/{interface}/forwarding")
}

fn setting(interface: &str) -> io::Result<String> {
    Ok(fs::read_to_string(path(interface))?.trim().to_owned())
}

/// Changes the setting of an interface, if the interface still exists and has the value `from`.
fn replace(interface: &str, from: &str, to: &str) -> io::Result<()> {
    match setting(interface).and_then(|value| if value == from { fs::write(path(interface), to) } else { Ok(()) }) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::new(error.kind(), format!("cannot write {}: {error}", path(interface))))
        }
        _ => Ok(()),
    }
}

/// Subscribes to the changes of the interfaces' IPv4 settings, which include new interfaces.
fn subscribe() -> io::Result<AsyncFd<OwnedFd>> {
    let events = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    bind(events.as_raw_fd(), &NetlinkAddr::new(0, 1 << (libc::RTNLGRP_IPV4_NETCONF - 1)))?;
    // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) }?)
}

/// Whether a notification is about anything but the interface of a task. Its header has the size of netfilter's.
fn concerns_host((kind, body): (u16, &[u8])) -> bool {
    let index = find(attributes_of(body), INTERFACE).and_then(<[u8]>::first_chunk).copied().map(i32::from_ne_bytes);
    // For an interface that is gone, `nix` returns an empty name instead of the error.
    let name_of = |index: u32| if_indextoname(index).ok().filter(|name| !name.is_empty());
    let is_of_host = |index: u32| name_of(index).is_some_and(|name| !is_task_link(&name.to_string_lossy()));
    kind == libc::RTM_NEWNETCONF && index.and_then(|index| u32::try_from(index).ok()).is_none_or(is_of_host)
}

#[cfg(test)]
mod tests {
    use super::super::nfnetlink::attribute;
    use super::*;

    #[test]
    fn the_notification_of_a_removed_interface_causes_no_check() {
        let about = |index: i32| {
            let body = [vec![0; 4], attribute(INTERFACE, &index.to_ne_bytes())].concat();
            concerns_host((libc::RTM_NEWNETCONF, &body))
        };
        let (all, loopback, removed) = (-1, 1, i32::MAX);
        assert_eq!([all, loopback, removed].map(about), [true, true, false]);
    }

    #[test]
    fn only_routing_interfaces_and_bridged_frames_are_exempt() {
        let link = |(index, name): (u32, &str)| {
            let is_bridge = name == "br0" || name.starts_with(BRIDGE);
            Link { index, name: name.into(), bridge: None, has_hops: true, is_bridge, has_carrier: true }
        };
        let links = [(2, "eth0"), (3, "wg0"), (4, "br0"), (5, "rialto-0a0b0c0d")].map(link);
        assert_eq!(rules(&links, |link| link.name == "wg0")[3..], ["iif 3 accept", "iif 4 oif 4 accept", "drop"]);
    }
}
