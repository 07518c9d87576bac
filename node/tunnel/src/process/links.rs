//! Collects consecutive datagrams for one link in a batch, which leaves in one system call.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::rc::Rc;

use rialto_paths::{Hop, Id, Link};

use super::tally::{Reason, Tally};
use super::tcp::Connections;
use super::udp::Udp;
use crate::wire::{RELAY_HEADER, relay_header};

/// The most bytes in a batch. The kernel takes a little less than 64 KiB.
const BATCH_MAX: usize = 65_000;

/// Where a datagram has come from.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub link: Link,
    pub remote: IpAddr,
    /// The address to which it was sent over UDP.
    pub local: Option<IpAddr>,
    /// Whether no member has authenticated itself on the link.
    pub is_stranger: bool,
}

pub(super) struct Links {
    pub udp: Udp,
    pub tcp: Connections,
    me: Id,
    tally: Rc<Tally>,
    batch: Vec<u8>,
    used: usize,
    /// The batch's link, and the size of its datagrams. The last one may be shorter.
    open: Option<(Link, usize)>,
}

impl Links {
    pub fn new(me: Id, udp: Udp, tcp: Connections, tally: Rc<Tally>) -> Self {
        Self { udp, tcp, me, tally, batch: vec![0; BATCH_MAX], used: 0, open: None }
    }

    /// Returns the room for a datagram, which the caller must fill.
    pub fn datagram(&mut self, link: Link, length: usize) -> &mut [u8] {
        let fits = |(open, size): (Link, usize)| {
            let has_room = self.used + length <= BATCH_MAX.min(size * self.udp.segments_max);
            open == link && length <= size && self.used.is_multiple_of(size) && has_room
        };
        if !self.open.is_some_and(fits) {
            self.flush();
            self.open = Some((link, length));
        }
        self.used += length;
        &mut self.batch[self.used - length..self.used]
    }

    /// Returns the room for a message of this machine, which the caller must fill.
    pub fn message(&mut self, peer: Id, hop: Hop, length: usize) -> &mut [u8] {
        if !hop.relayed {
            return self.datagram(hop.link, length);
        }
        let header = relay_header(self.me, peer);
        let (start, message) = self.datagram(hop.link, RELAY_HEADER + length).split_at_mut(RELAY_HEADER);
        start.copy_from_slice(&header);
        message
    }

    pub fn send(&mut self, peer: Id, hop: Hop, message: &[u8]) {
        self.message(peer, hop, message.len()).copy_from_slice(message);
    }

    /// Answers a message whose sender is not authenticated. `source` is the one that its relay header names.
    pub fn answer(&mut self, origin: Origin, source: Option<Id>, message: &[u8]) {
        match (origin.link, source) {
            (Link::Udp(to), None) => drop(self.udp.send_from(origin.local, to, message, message.len())),
            (link, _) => self.send(source.unwrap_or_default(), Hop { link, relayed: source.is_some() }, message),
        }
    }

    pub fn flush(&mut self) {
        let Some((link, size)) = self.open.take() else { return };
        let batch = &self.batch[..std::mem::take(&mut self.used)];
        let sent = match link {
            Link::Tcp(connection) => self.tcp.send(connection, batch.chunks(size)),
            Link::Udp(to) => match self.udp.send(to, batch, size) {
                Ok(()) => return,
                Err(error) => (error.kind() == ErrorKind::WouldBlock).then_some(0),
            },
        };
        let reason = if sent.is_some() { Reason::Overflow } else { Reason::NoPath };
        self.tally.dropped(reason, batch.len().div_ceil(size) - sent.unwrap_or(0));
    }
}
