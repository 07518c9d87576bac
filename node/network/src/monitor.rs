//! Receives the kernel's notifications about changes to the nftables ruleset.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc::{self, NLM_F_ACK};
use nix::sys::socket::{MsgFlags, NetlinkAddr, bind, recv, setsockopt, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Names;
use super::nfnetlink::{self, BUFFER, attributes_of, find, kind, messages};

/// Message types and attributes from `linux/netfilter/nf_tables.h`. `COMMITTED` ends each transaction.
const COMMITTED: u16 = kind(libc::NFNL_SUBSYS_NFTABLES, 15);
const GET_GENERATION: u16 = kind(libc::NFNL_SUBSYS_NFTABLES, 16);
const GENERATION: u16 = 1;
/// In every message about a table or its content, this attribute is the table's name.
const TABLE: u16 = 1;
/// The table in which `iptables` and most firewall configurations keep their rules.
const FIREWALL_TABLE: &[u8] = b"filter";
/// The most notifications that the kernel queues, in bytes.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// The most datagrams to read at once. It exceeds the queue's capacity.
const READS_MAX: usize = 64 << 10;

/// A subscription to the changes in the current network namespace.
pub struct Monitor {
    events: AsyncFd<OwnedFd>,
    requests: OwnedFd,
}

/// A summary of notifications.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The number of transactions that changed this peer's tables.
    pub own_tables: usize,
    /// Whether the host's firewall changed.
    pub firewall: bool,
    /// Whether the kernel dropped notifications.
    pub incomplete: bool,
    /// Whether the current transaction is already counted.
    counted: bool,
}

impl Monitor {
    /// Subscribes. Call it within a Tokio runtime.
    pub fn open() -> io::Result<Self> {
        let events = nfnetlink::open()?;
        // In a user namespace, the size is limited to `net.core.rmem_max`.
        setsockopt(&events, sockopt::RcvBufForce, &QUEUE_BYTES_MAX)
            .or_else(|_| setsockopt(&events, sockopt::RcvBuf, &QUEUE_BYTES_MAX))?;
        bind(events.as_raw_fd(), &NetlinkAddr::new(0, 1 << (libc::NFNLGRP_NFTABLES - 1)))?;
        // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
        let events = unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) }?;
        Ok(Self { events, requests: nfnetlink::open()? })
    }

    /// Waits for notifications that arrived since the last call. Call [`take`](Self::take) afterwards.
    pub async fn wait(&self) -> io::Result<()> {
        self.events.readable().await?.clear_ready();
        Ok(())
    }

    /// Reads the queued notifications. The kernel queues them before the change returns to its author.
    pub fn take(&self, names: &Names) -> Changes {
        let mut changes = Changes::default();
        let mut buffer = vec![0; BUFFER];
        for _ in 0..READS_MAX {
            match recv(self.events.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => changes.add(&buffer[..length], [&names.table, &names.tunnel]),
                Err(Errno::EAGAIN) => return changes,
                Err(Errno::EINTR) => {}
                // The queue has overflowed.
                Err(_) => changes.incomplete = true,
            }
        }
        Changes { incomplete: true, ..changes }
    }

    /// Returns the ruleset's generation, which each transaction increments.
    pub fn generation(&self) -> Option<u32> {
        let mut generation = None;
        let requested = nfnetlink::request(&self.requests, GET_GENERATION, NLM_F_ACK, &[], |attributes| {
            generation = find(attributes, GENERATION).and_then(<[u8]>::first_chunk).copied().map(u32::from_be_bytes);
        });
        requested.ok().and(generation)
    }
}

impl Changes {
    fn add(&mut self, datagram: &[u8], own: [&str; 2]) {
        for (kind, body) in messages(datagram) {
            if kind == COMMITTED {
                self.counted = false;
                continue;
            }
            let Some(table) = find(attributes_of(body), TABLE).and_then(|name| name.strip_suffix(b"\0")) else {
                continue;
            };
            self.firewall |= table == FIREWALL_TABLE;
            if !self.counted && own.iter().any(|name| name.as_bytes() == table) {
                self.own_tables += 1;
                self.counted = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::nfnetlink::{attribute, message};
    use super::*;

    #[test]
    fn transactions_are_counted_only_for_the_peers_tables() {
        let change = |table: &str| {
            message(kind(libc::NFNL_SUBSYS_NFTABLES, 8), 0, &attribute(TABLE, format!("{table}\0").as_bytes()))
        };
        let commit = message(COMMITTED, 0, &attribute(GENERATION, &[0; 4]));
        let summary = |datagram: &[u8]| {
            let mut changes = Changes::default();
            changes.add(datagram, ["main", "tunnel"]);
            (changes.own_tables, changes.firewall)
        };
        assert_eq!(summary(&[change("main2"), commit.clone()].concat()), (0, false));
        assert_eq!(summary(&[change("filter"), commit.clone()].concat()), (0, true));
        let two = [change("main"), change("main"), commit.clone(), change("tunnel"), commit].concat();
        assert_eq!(summary(&two), (2, false));
        assert!((0..two.len()).all(|length| summary(&two[..length]).0 <= 2));
    }
}
