//! Notices when the host changes the routes, rules, addresses or interfaces of the task network.
//!
//! `systemd-networkd` deletes the routes and rules of other programs when it configures a card, and udev may replace a
//! MAC address. The job reconnects the interfaces of tasks itself, and leaves all other repairs to the reconciler.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};
use rialto_data::model::Ranges;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_node_tunnel::client::MTU;
use rialto_primitives::Backoff;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::netlink::{Mac, PROTOCOL};
use super::nfnetlink::{BUFFER, find, messages};
use super::path::mac;
use super::routes::PACKET_MAX;
use super::{Names, Network, bridge_is_filtered, is_task_link};

/// The wait for further notifications, because one change causes several.
const SETTLING: Duration = Duration::from_millis(20);
/// The pauses between repairs. They bound the work that another program can cause, and start over after a quiet time.
const PAUSES: Backoff = Backoff::from_ms(20, 1_000);
const QUIET: Duration = Duration::from_secs(2);
/// The most notifications to read at once.
const READS_MAX: usize = 4_096;
/// The sizes of `struct ifinfomsg` and `struct rtmsg`, which precede the attributes.
const LINK_HEADER: usize = 16;
const ROUTE_HEADER: usize = 12;
const UP: u32 = libc::IFF_UP as u32;

/// Starts the job, unless the kernel sends no notifications. Call it within a Tokio runtime.
pub fn start(network: &Network) -> Option<AbortOnDropHandle<()>> {
    let events = subscribe()
        .inspect_err(|error| tracing::warn!(%error, "cannot monitor routes and interfaces; checking them periodically"))
        .ok()?;
    let state = (network.clone(), events);
    let job = supervise(Name::HostChanges, &CancellationToken::new(), state, |(network, events)| {
        Box::pin(follow(network, events))
    });
    Some(AbortOnDropHandle::new(job))
}

/// The kernel adds and deletes a route for each address, so addresses need no subscription.
fn subscribe() -> io::Result<AsyncFd<OwnedFd>> {
    let events = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV4_RULE;
    bind(events.as_raw_fd(), &NetlinkAddr::new(0, groups as u32))?;
    // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) }?)
}

async fn follow(network: &Network, events: &AsyncFd<OwnedFd>) -> Result<(), Failure> {
    let mut pauses = PAUSES;
    let mut repaired_at = Instant::now();
    loop {
        succeeded();
        let Ok(mut ready) = events.readable().await else { return Ok(()) };
        sleep(SETTLING).await;
        let own = Own { names: &network.0.names, mac: mac(&network.0.settings.me), ranges: network.ranges() };
        let mut drift = Drift::default();
        if drift.read(events.get_ref(), &own) {
            ready.clear_ready();
        }
        let local_net = *network.0.local_net.borrow();
        if let Some(local_net) = local_net {
            network.reconnect_tasks(local_net.bridge, (!drift.is_incomplete).then_some(drift.ports)).await;
        }
        if drift.needs_update || drift.is_incomplete {
            network.0.drift.notify_one();
            if repaired_at.elapsed() >= QUIET {
                pauses.reset();
            }
            sleep(pauses.fail()).await;
            repaired_at = Instant::now();
        }
    }
}

impl Network {
    /// Sets the interfaces of tasks up, and makes them ports of the bridge. Without `names`, it checks all.
    pub(super) async fn reconnect_tasks(&self, bridge: u32, names: Option<BTreeSet<String>>) {
        let (netlink, group) = (&self.0.netlink, self.0.names.group);
        let names = match names {
            Some(names) => names,
            None => netlink.links().await.into_iter().flatten().map(|link| link.name).collect(),
        };
        let removals = &self.0.removals;
        for name in names.iter().filter(|name| is_task_link(name) && !removals.stays_down(name)) {
            let _frozen = removals.freeze().await;
            // The task may have ended meanwhile.
            if !removals.stays_down(name) && netlink.is_detached(name, bridge, group).await.unwrap_or(false) {
                match netlink.port(name, bridge, group, !bridge_is_filtered()).await {
                    Ok(()) => tracing::warn!(name, "another program has disconnected a task; reconnected it"),
                    Err(error) => tracing::debug!(name, %error, "cannot reconnect a task"),
                }
            }
        }
    }
}

/// What identifies the peer's objects in a notification.
struct Own<'a> {
    names: &'a Names,
    mac: Mac,
    ranges: Ranges,
}

/// A summary of notifications.
#[derive(Debug, Default, PartialEq, Eq)]
struct Drift {
    needs_update: bool,
    /// The interfaces of tasks that were set down or taken from their bridge.
    ports: BTreeSet<String>,
    /// Whether the kernel dropped notifications.
    is_incomplete: bool,
}

impl Drift {
    /// Reads the queued notifications. Returns whether none is left.
    fn read(&mut self, events: &OwnedFd, own: &Own<'_>) -> bool {
        let mut buffer = vec![0; BUFFER];
        for _ in 0..READS_MAX {
            match recv(events.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => messages(&buffer[..length]).for_each(|(kind, body)| self.add(kind, body, own)),
                Err(Errno::EAGAIN) => return true,
                Err(Errno::EINTR) => {}
                // The queue has overflowed.
                Err(_) => self.is_incomplete = true,
            }
        }
        false
    }

    fn add(&mut self, kind: u16, body: &[u8], own: &Own<'_>) {
        match kind {
            libc::RTM_NEWLINK | libc::RTM_DELLINK => self.add_link(kind == libc::RTM_DELLINK, body, own),
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => self.add_route(kind == libc::RTM_DELROUTE, body, own),
            libc::RTM_DELRULE => self.needs_update = true,
            _ => {}
        }
    }

    fn add_route(&mut self, is_deleted: bool, body: &[u8], own: &Own<'_>) {
        let Some((header, attributes)) = body.split_first_chunk::<ROUTE_HEADER>() else { return };
        let to = find(attributes, libc::RTA_DST).and_then(<[u8]>::first_chunk::<4>).copied().map(Ipv4Addr::from);
        self.needs_update |= match header[5] {
            PROTOCOL => is_deleted,
            // An address has changed, or an interface is up again. Its routes were deleted without a notification.
            libc::RTPROT_KERNEL => true,
            _ => to.is_some_and(|to| own.ranges.contains(to)),
        };
    }

    fn add_link(&mut self, is_deleted: bool, body: &[u8], own: &Own<'_>) {
        let Some((header, attributes)) = body.split_first_chunk::<LINK_HEADER>() else { return };
        let name = find(attributes, libc::IFLA_IFNAME).and_then(|name| str::from_utf8(name.strip_suffix(b"\0")?).ok());
        let Some(name) = name else { return };
        let [flags, changed] = [8, 12].map(|at| u32::from_ne_bytes(std::array::from_fn(|byte| header[at + byte])));
        // A bridge reports the loss of a port as a deletion in its own family.
        let is_of_bridge = i32::from(header[0]) == libc::AF_BRIDGE;
        let Names { bridge, tunnel, tap, .. } = own.names;
        if is_task_link(name) {
            // A new interface is down too, and has all flags marked as changed.
            let is_set_down = flags & UP == 0 && changed & UP != 0 && changed != u32::MAX;
            if is_deleted && !is_of_bridge {
                self.ports.remove(name);
            } else if is_deleted || is_set_down {
                self.ports.insert(name.into());
            }
        } else if !is_of_bridge && [bridge, tunnel, tap].iter().any(|own| *own == name) {
            let has_mtu = name == bridge || {
                let mtu = if name == tap { MTU } else { PACKET_MAX };
                find(attributes, libc::IFLA_MTU) == Some(&mtu.to_ne_bytes())
            };
            let has_mac = find(attributes, libc::IFLA_ADDRESS) == Some(&own.mac);
            self.needs_update |= is_deleted || flags & UP == 0 || !has_mac || !has_mtu;
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use rialto_data::model::Range;

    use super::*;

    #[tokio::test]
    async fn only_damage_calls_for_a_repair() {
        if !rialto_test_support::require_root() || !rialto_test_support::require_program("ip") {
            return;
        }
        const TASK: &str = "rt0123456789ab";
        let in_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let [bridge, tunnel, tap, table] = ["own", "x", "w", "t"].map(String::from);
            let names = Names { bridge, tunnel, tap, table, group: 1 };
            let own = Own { names: &names, mac: [2, 0, 0, 0, 0, 1], ranges: Range::DEFAULT.into() };
            let events = subscribe().unwrap();
            for (command, needs_update, is_detached) in [
                ("link add own address 02:00:00:00:00:01 up type bridge", None, false),
                ("link add TASK type veth peer name other", Some(false), false),
                ("link set TASK master own up", Some(false), false),
                ("link set TASK down", Some(false), true),
                ("link set TASK nomaster", Some(false), true),
                ("link set TASK master own up", Some(false), false),
                ("link del TASK", Some(false), false),
                ("address add 192.0.2.1/24 dev own", Some(true), false),
                ("route add 198.51.100.0/24 dev own", Some(false), false),
                ("route add 10.208.4.0/22 dev own proto 82", Some(false), false),
                ("route del 10.208.4.0/22", Some(true), false),
                ("route replace 10.208.4.0/22 dev own", Some(true), false),
                ("rule add priority 83 table 5", Some(false), false),
                ("rule del priority 83", Some(true), false),
                ("address flush dev own", Some(true), false),
                ("link set own down", Some(true), false),
                ("link set own up", Some(false), false),
                ("link set own address 02:00:00:00:00:02", Some(true), false),
                ("link del own", Some(true), false),
            ] {
                let command = command.replace("TASK", TASK);
                assert!(std::process::Command::new("ip").args(command.split(' ')).status().unwrap().success());
                let mut drift = Drift::default();
                assert!(drift.read(events.get_ref(), &own));
                assert!(needs_update.is_none_or(|expected| drift.needs_update == expected), "{command}");
                assert_eq!(drift.ports.contains(TASK), is_detached, "{command}");
            }
        };
        let runtime = tokio::runtime::Handle::current();
        std::thread::spawn(move || runtime.block_on(async { in_namespace() })).join().unwrap();
    }
}
