//! Waits for descriptors, and for changes of the machine's addresses.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};
use rialto_paths::Micros;

const EVENTS_MAX: usize = 64;
/// The most notifications that are read at once.
const NOTIFICATIONS_MAX: usize = 256;

/// A descriptor that is ready.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Device,
    Udp,
    Addresses,
    Control,
    Daemon,
    Tcp(u64),
}

impl Source {
    const FIXED: [Self; 5] = [Self::Device, Self::Udp, Self::Addresses, Self::Control, Self::Daemon];

    fn token(self) -> u64 {
        let connection = if let Self::Tcp(connection) = self { connection } else { 0 };
        connection + Self::FIXED.iter().take_while(|fixed| **fixed != self).count() as u64
    }

    fn of(token: u64) -> Self {
        token.checked_sub(Self::FIXED.len() as u64).map_or_else(|| Self::FIXED[token as usize], Self::Tcp)
    }
}

/// A level-triggered epoll instance.
pub(super) struct Poller(OwnedFd);

impl Poller {
    pub fn new() -> io::Result<Self> {
        // SAFETY: the call takes an integer, and creates the descriptor.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(Errno::result(libc::epoll_create1(libc::EPOLL_CLOEXEC))?) }))
    }

    pub fn add(&self, descriptor: &impl AsRawFd, source: Source) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, descriptor, source.token(), libc::EPOLLIN)
    }

    /// Sets whether room for writing makes the descriptor ready too.
    pub fn set_writing(&self, descriptor: &impl AsRawFd, source: Source, is_writing: bool) {
        let events = libc::EPOLLIN | if is_writing { libc::EPOLLOUT } else { 0 };
        let _ = self.control(libc::EPOLL_CTL_MOD, descriptor, source.token(), events);
    }

    /// Closing is not enough for a descriptor of which the daemon may still have a copy.
    pub fn remove(&self, descriptor: &impl AsRawFd) {
        let _ = self.control(libc::EPOLL_CTL_DEL, descriptor, 0, 0);
    }

    fn control(&self, operation: i32, descriptor: &impl AsRawFd, token: u64, events: i32) -> io::Result<()> {
        let mut event = libc::epoll_event { events: events as u32, u64: token };
        // SAFETY: the event outlives the call.
        Errno::result(unsafe { libc::epoll_ctl(self.0.as_raw_fd(), operation, descriptor.as_raw_fd(), &mut event) })?;
        Ok(())
    }

    pub fn wait(&self, timeout: Micros) -> io::Result<impl Iterator<Item = Source> + use<>> {
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX];
        let timeout = i32::try_from(timeout.div_ceil(1_000)).unwrap_or(i32::MAX);
        // SAFETY: the array has room for the given number of events.
        let count = unsafe { libc::epoll_wait(self.0.as_raw_fd(), events.as_mut_ptr(), EVENTS_MAX as i32, timeout) };
        let count = Errno::result(count).or_else(|error| if error == Errno::EINTR { Ok(0) } else { Err(error) })?;
        Ok(events.into_iter().take(count as usize).map(|event| Source::of(event.u64)))
    }
}

/// A subscription to the kernel's notifications about addresses and routes.
pub(super) struct AddressMonitor {
    pub socket: OwnedFd,
    /// The interface and the address of each addition. The kernel repeats it for each renewal and router advertisement.
    added: BTreeSet<Vec<u8>>,
}

impl AddressMonitor {
    pub fn open() -> io::Result<Self> {
        let socket =
            socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_NONBLOCK, SockProtocol::NetlinkRoute)?;
        let groups =
            libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR | libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups as u32))?;
        Ok(Self { socket, added: BTreeSet::new() })
    }

    /// Whether a global address or the default route has changed. Tasks cause many other notifications.
    pub fn has_news(&mut self) -> bool {
        let mut has_news = false;
        for _ in 0..NOTIFICATIONS_MAX {
            // An `nlmsghdr`, and then an `rtmsg`, or an `ifaddrmsg` and its address. The kernel discards the rest.
            let mut start = [0; 44];
            let received = recv(self.socket.as_raw_fd(), &mut start, MsgFlags::empty());
            let address = &start[20..if i32::from(start[16]) == libc::AF_INET { 32 } else { 44 }];
            let is_usable = start[19] == libc::RT_SCOPE_UNIVERSE && u32::from(start[18]) & libc::IFA_F_TENTATIVE == 0;
            has_news |= match received.map(|_| u16::from_ne_bytes([start[4], start[5]])) {
                Ok(libc::RTM_NEWADDR) => is_usable && self.added.insert(address.into()),
                Ok(libc::RTM_DELADDR) => self.added.remove(address) || is_usable,
                Ok(libc::RTM_NEWROUTE | libc::RTM_DELROUTE) => start[17] == 0 && start[20] == libc::RT_TABLE_MAIN,
                Ok(_) => false,
                Err(Errno::ENOBUFS) => {
                    self.added.clear();
                    true
                }
                Err(_) => break,
            };
        }
        has_news
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn only_new_addresses_and_default_routes_are_news() {
        if !rialto_test_support::require_root() || !rialto_test_support::require_program("ip") {
            return;
        }
        let in_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let mut monitor = AddressMonitor::open().unwrap();
            for (command, is_news) in [
                ("link set lo up", false),
                ("address add 192.0.2.1/24 dev lo", true),
                ("address replace 192.0.2.1/24 dev lo valid_lft 600 preferred_lft 600", false),
                ("route add 10.208.0.0/22 dev lo", false),
                ("route add default dev lo table 1000", false),
                ("route add default dev lo", true),
                ("address del 192.0.2.1/24 dev lo", true),
                ("address add 192.0.2.1/24 dev lo", true),
            ] {
                assert!(std::process::Command::new("ip").args(command.split(' ')).status().unwrap().success());
                assert_eq!(monitor.has_news(), is_news, "{command}");
            }
        };
        std::thread::spawn(in_namespace).join().unwrap();
    }
}
