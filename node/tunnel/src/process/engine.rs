//! Moves packets between the device and the links. `rialto-paths` makes every decision about a path.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Read};
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use rialto_paths::{Action, Hop, Id, Link, Local, Micros, Packet, Paths, Status, is_probe};
use socket2::Socket;

use super::SECOND;
use super::device::deliver;
use super::events::{Poller, Source};
use super::links::{Links, Origin};
use super::sessions::{OVERHEAD, Opened, PADDING, Sender, Sessions, is_message, sealed_length};
use super::tally::{Reason, Tally};
use super::tcp::Connections;
use super::udp::Udp;
use crate::control::{Legacy, Setup, State};
use crate::offload::{self, Coalescer, FRAME_MAX};
use crate::table::{Announcement, Counters, Mac, MachineId, Path, Report, Table};
use crate::wire::{self, DATAGRAM_MAX, RELAY_HEADER};

/// One source's share of a round, after which the others have their turn.
const ROUND_FRAMES: usize = 64;
const ROUND_BYTES: usize = 256 << 10;
/// The share of a TCP connection on which no member has authenticated itself. It holds any datagram.
const STRANGER_BYTES: usize = 2 * DATAGRAM_MAX;
/// The limits of the frames that wait for a session: in all, for one member, and in time.
const WAITING_MAX: usize = 512;
const WAITING_BYTES_MAX: usize = 1 << 20;
const WAITING_PER_PEER_MAX: usize = 64;
const WAITING_TIME_MAX: Micros = 5 * SECOND;
/// The most bytes that surround a packet on the wire: IPv6, UDP, the relay header and the encryption.
const HEADERS_MAX: usize = 40 + 8 + RELAY_HEADER + OVERHEAD;

pub(super) struct Engine {
    /// The time of the present event.
    pub now: Micros,
    me: Id,
    mac: Mac,
    members: BTreeMap<Id, (MachineId, Mac)>,
    by_mac: BTreeMap<Mac, Id>,
    paths: Paths,
    sessions: Sessions,
    links: Links,
    /// Absent after it was deleted.
    device: Option<File>,
    coalescer: Coalescer,
    /// Whether received packets are joined for the device.
    has_offload: bool,
    /// The ID of the last packet that was cut into fragments.
    fragment_id: u16,
    waiting: VecDeque<(Id, Micros, Vec<u8>)>,
    /// The sender of the last task packet in this round. `paths` need not hear of each.
    last_sender: Option<(Id, Hop)>,
    /// Whether the state or a path may have changed in this round.
    has_news: bool,
    poller: Rc<Poller>,
    tally: Rc<Tally>,
}

impl Engine {
    pub fn new(
        (table, setup): (&Table, &Setup),
        legacy: Option<Box<Legacy>>,
        socket: UdpSocket,
        poller: Rc<Poller>,
    ) -> io::Result<Self> {
        let (me, left) = (wire::id(&table.me), legacy.as_deref());
        let tally = Rc::new(Tally::continuing(left.map_or(&Counters::default(), |left| &left.counters)));
        poller.add(&socket, Source::Udp)?;
        let udp = Udp::new(socket, left.map_or(&[], |left| &left.sources), !setup.no_offload)?;
        let mut engine = Self {
            now: 0,
            me,
            mac: setup.mac,
            members: BTreeMap::new(),
            by_mac: BTreeMap::new(),
            paths: Paths::new(me),
            sessions: Sessions::new(left.map(|left| left.secret))?,
            links: Links::new(me, udp, Connections::new(poller.clone(), setup.mtu), tally.clone()),
            device: None,
            coalescer: Coalescer::default(),
            has_offload: !setup.no_offload,
            fragment_id: 0,
            waiting: VecDeque::new(),
            last_sender: None,
            has_news: false,
            poller,
            tally,
        };
        if let Some(mtu) = setup.mtu {
            engine.paths.limit_packets((mtu as usize).saturating_sub(HEADERS_MAX) / PADDING * PADDING);
        }
        engine.set_table(table);
        if let Some(legacy) = legacy {
            engine.paths.restore(legacy.learned, 0);
        }
        Ok(engine)
    }

    pub fn set_device(&mut self, device: File) -> io::Result<()> {
        self.poller.add(&device, Source::Device)?;
        self.device.replace(device).inspect(|old| self.poller.remove(old));
        self.has_news = true;
        Ok(())
    }

    pub fn configure(&mut self, table: &Table) {
        self.set_table(table);
        self.act();
    }

    fn set_table(&mut self, table: &Table) {
        let mut peers: BTreeMap<Id, _> = table.peers.iter().map(|peer| (wire::id(&peer.id), peer)).collect();
        peers.remove(&self.me);
        self.members = peers.iter().map(|(id, peer)| (*id, (peer.id, peer.mac))).collect();
        self.by_mac = peers.iter().map(|(id, peer)| (peer.mac, *id)).collect();
        self.sessions.set_keys(peers.iter().map(|(id, peer)| (*id, peer.key)).collect());
        let peers = peers.into_iter().map(|(id, peer)| rialto_paths::Peer {
            id,
            key: peer.key,
            encrypted: peer.is_encrypted,
            addresses: peer.addresses.clone(),
            observed: peer.observed.clone(),
            relays: peer.relays.iter().map(wire::id).collect(),
            reachable: peer.is_reachable,
            public: peer.is_public,
            candidate: peer.is_relay,
        });
        let task_networks = table.task_ranges.iter().map(|(base, prefix)| ((*base).into(), *prefix)).collect();
        let local = Local { addresses: table.addresses.clone(), task_networks, forwards: table.is_relay };
        self.paths.configure(local, peers.collect(), self.now);
        self.has_news = true;
    }

    pub fn probe(&mut self, peers: &[MachineId]) {
        self.paths.probe(peers.iter().map(wire::id), self.now);
    }

    pub fn network_changed(&mut self) {
        self.paths.network_changed(self.now);
    }

    pub fn deadline(&self) -> Option<Micros> {
        self.paths.deadline()
    }

    pub fn read_device(&mut self, buffer: &mut [u8]) {
        let (mut frames, mut bytes) = (0, 0);
        while let Some(device) = self.device.as_mut().filter(|_| frames < ROUND_FRAMES && bytes < ROUND_BYTES) {
            match device.read(&mut buffer[..FRAME_MAX]) {
                Ok(length) => {
                    (frames, bytes) = (frames + 1, bytes + length);
                    self.send_frame(&mut buffer[..length]).unwrap_or_else(|reason| self.tally.dropped(reason, 1));
                }
                Err(error) if error.raw_os_error() == Some(nix::libc::EBADFD) => {
                    self.poller.remove(device);
                    (self.device, self.has_news) = (None, true);
                }
                Err(_) => break,
            }
        }
        self.links.flush();
    }

    fn send_frame(&mut self, frame: &mut [u8]) -> Result<(), Reason> {
        // The kernel also sends its ARP and IPv6 announcements.
        let Some(mac) = offload::destination(frame) else { return Ok(()) };
        let peer = *self.by_mac.get(&mac).ok_or(Reason::NoPath)?;
        let Some(hop) = self.paths.send(peer, self.now) else { return self.hold(peer, frame) };
        let session = self.sessions.established(peer).ok_or(Reason::NoPath)?;
        let limit = self.paths.fit(peer, offload::packet_size(frame), self.now);
        let sent = offload::split_within(frame, limit, &mut self.fragment_id, |packet| {
            // A task must not be able to send a probe.
            if RELAY_HEADER + sealed_length(packet) > DATAGRAM_MAX || is_probe(packet) {
                return self.tally.dropped(Reason::Malformed, 1);
            }
            session.seal(packet, self.links.message(peer, hop, sealed_length(packet)));
            self.tally.sent.add(packet);
        });
        sent.ok_or(Reason::Malformed)
    }

    /// Keeps a frame until [`Action::Ready`].
    fn hold(&mut self, peer: Id, frame: &[u8]) -> Result<(), Reason> {
        let bytes: usize = self.waiting.iter().map(|(.., frame)| frame.len()).sum();
        let own = self.waiting.iter().filter(|(other, ..)| *other == peer).count();
        if own >= WAITING_PER_PEER_MAX || self.waiting.len() >= WAITING_MAX || bytes + frame.len() > WAITING_BYTES_MAX {
            return Err(Reason::NoPath);
        }
        self.waiting.push_back((peer, self.now, frame.to_vec()));
        Ok(())
    }

    fn release(&mut self, is_released: impl Fn(Id, Micros) -> bool) -> VecDeque<(Id, Micros, Vec<u8>)> {
        let released;
        (released, self.waiting) = self.waiting.drain(..).partition(|(peer, since, _)| is_released(*peer, *since));
        released
    }

    pub fn read_udp(&mut self, buffer: &mut [u8]) {
        for (remote, local, datagrams) in self.links.udp.receive(buffer) {
            let link = Link::Udp(remote);
            self.receive_all(
                Origin { link, remote: remote.ip(), local, is_stranger: self.is_stranger(link) },
                datagrams,
            );
        }
    }

    pub fn accept(&mut self, socket: Socket) {
        let connection = self.paths.accepted();
        if self.links.tcp.accept(connection, socket, self.now).is_err() {
            self.close(connection, Some(Reason::RateLimited));
        }
        self.close_unwelcome();
    }

    pub fn serve_tcp(&mut self, connection: u64, buffer: &mut [u8]) {
        self.links.tcp.write(connection);
        let link = Link::Tcp(connection);
        let is_stranger = self.is_stranger(link);
        match self.links.tcp.read(connection, &mut buffer[..if is_stranger { STRANGER_BYTES } else { ROUND_BYTES }]) {
            Ok((remote, datagrams)) => self.receive_all(Origin { link, remote, local: None, is_stranger }, datagrams),
            Err(reason) => self.close(connection, reason),
        }
    }

    fn is_stranger(&self, link: Link) -> bool {
        self.paths.owner(link).is_none()
    }

    fn close(&mut self, connection: u64, reason: Option<Reason>) {
        self.links.tcp.close(connection);
        self.paths.closed(connection, self.now);
        reason.inspect(|reason| self.tally.dropped(*reason, 1));
    }

    fn close_unwelcome(&mut self) {
        let has_member = |connection| self.paths.owner(Link::Tcp(connection)).is_some();
        for connection in self.links.tcp.unwelcome(has_member, self.now) {
            self.close(connection, Some(Reason::RateLimited));
        }
    }

    fn receive_all<'a>(&mut self, origin: Origin, datagrams: impl Iterator<Item = &'a [u8]>) {
        // A late `Action::Close` would end a session that these datagrams open.
        self.act();
        let mut plain = [0; DATAGRAM_MAX];
        for datagram in datagrams {
            let Err(reason) = self.receive(origin, datagram, &mut plain) else { continue };
            match (origin.link, reason) {
                (Link::Tcp(connection), Reason::Malformed | Reason::Forged) if origin.is_stranger => {
                    return self.close(connection, Some(reason));
                }
                _ => self.tally.dropped(reason, 1),
            }
        }
    }

    fn receive(&mut self, origin: Origin, datagram: &[u8], plain: &mut [u8]) -> Result<(), Reason> {
        let (source, message) = match wire::relayed(datagram) {
            _ if datagram.len() > DATAGRAM_MAX => return Err(Reason::Malformed),
            None => (None, datagram),
            Some((source, destination, message)) if destination == self.me => (Some(source), message),
            Some((.., message)) if !is_message(message) => return Err(Reason::Malformed),
            Some((source, destination, _)) => {
                let link = self.paths.forward(origin.link, source, destination).ok_or(Reason::NotRelayed)?;
                self.links.datagram(link, datagram.len()).copy_from_slice(datagram);
                self.tally.relayed.add(datagram);
                return Ok(());
            }
        };
        let hop = Hop { link: origin.link, relayed: source.is_some() };
        let sender = Sender { remote: origin.remote, is_stranger: origin.is_stranger, source };
        let (peer, packet, reply) = match self.sessions.open(message, sender, self.now, plain)? {
            Opened::Packet(peer, probe) if is_probe(probe) => (peer, Packet::Probe(probe), None),
            Opened::Packet(peer, packet) => {
                let (_, sender) = self.members.get(&peer).ok_or(Reason::Unknown)?;
                self.coalescer
                    .push(*sender, self.mac, packet, |frame| deliver(self.device.as_mut(), frame, &self.tally));
                if !self.has_offload {
                    self.coalescer.flush(|frame| deliver(self.device.as_mut(), frame, &self.tally));
                }
                self.tally.received.add(packet);
                if self.last_sender.replace((peer, hop)) == Some((peer, hop)) {
                    return Ok(());
                }
                (peer, Packet::Data, None)
            }
            Opened::Keepalive(peer) => (peer, Packet::Keepalive, None),
            Opened::Initiation(peer, response) => (peer, Packet::Initiation, Some(response)),
            Opened::Response(peer, keepalive) => (peer, Packet::Response, Some(keepalive)),
            Opened::Stale(peer) => {
                // A member whose clock was set back can still respond.
                self.paths.probe([peer], self.now);
                return Err(Reason::Replayed);
            }
            Opened::Refused(cookie) => {
                self.links.answer(origin, source, cookie);
                return Err(Reason::RateLimited);
            }
            Opened::Nothing => return Ok(()),
        };
        if let (Link::Udp(remote), Some(local)) = (origin.link, origin.local) {
            self.links.udp.learn(remote, local);
        }
        reply.inspect(|reply| self.links.send(peer, hop, reply));
        self.has_news |= matches!(packet, Packet::Probe(_));
        let is_valid = self.paths.received(peer, hop, packet, self.now);
        self.act();
        if is_valid { Ok(()) } else { Err(Reason::Malformed) }
    }

    fn act(&mut self) {
        while let Some(action) = self.paths.action() {
            self.has_news = true;
            match action {
                Action::Initiate { peer, hops } => {
                    if let Some(initiation) = self.sessions.initiate(peer, &mut [0; DATAGRAM_MAX]) {
                        hops.into_iter().for_each(|hop| self.links.send(peer, hop, initiation));
                    }
                }
                Action::Probe { peer, hop, payload } => {
                    if let Some(session) = self.sessions.established(peer) {
                        // A probe leaves alone. A virtual link passes a batch whatever the size of its datagrams, so a
                        // probe in one would prove a size at which single packets are lost.
                        self.links.flush();
                        session.seal(&payload, self.links.message(peer, hop, sealed_length(&payload)));
                        self.links.flush();
                    }
                }
                Action::Ready(peer) => {
                    for (.., mut frame) in self.release(|other, _| other == peer) {
                        self.send_frame(&mut frame).unwrap_or_else(|reason| self.tally.dropped(reason, 1));
                    }
                }
                Action::Close(peer) => {
                    self.sessions.close(peer);
                    let frames = self.release(|other, _| other == peer);
                    self.tally.dropped(Reason::NoPath, frames.len());
                }
                Action::Dial { connection, address } => {
                    if self.links.tcp.dial(connection, address).is_err() {
                        self.close(connection, None);
                    }
                }
                Action::HangUp(connection) => self.links.tcp.close(connection),
                Action::Publish => {}
            }
        }
    }

    pub fn each_second(&mut self) {
        self.sessions.each_second(|peer, message| {
            self.paths.hop(peer).inspect(|hop| self.links.send(peer, *hop, message));
        });
        let now = self.now;
        let late = self.release(|_, since| now >= since + WAITING_TIME_MAX);
        self.tally.dropped(Reason::NoPath, late.len());
        self.close_unwelcome();
        self.links.tcp.shrink();
    }

    /// Does what is due, and sends what has been collected. Returns whether the state or a path may have changed.
    pub fn finish_round(&mut self) -> bool {
        if self.paths.deadline().is_some_and(|deadline| deadline <= self.now) {
            self.paths.tick(self.now);
        }
        self.act();
        self.links.flush();
        self.coalescer.flush(|frame| deliver(self.device.as_mut(), frame, &self.tally));
        self.last_sender = None;
        std::mem::take(&mut self.has_news)
    }

    fn machine(&self, id: &Id) -> Option<MachineId> {
        self.members.get(id).map(|(machine, _)| *machine)
    }

    pub fn state(&self) -> State {
        let published = self.paths.published();
        let announcement = Announcement {
            key: self.sessions.key(),
            port: self.links.udp.socket.local_addr().map_or(0, |address| address.port()),
            observed: published.observed.clone(),
            relays: published.relays.iter().filter_map(|relay| self.machine(relay)).collect(),
        };
        State { announcement, has_device: self.device.is_some() }
    }

    pub fn report(&self) -> Report {
        let paths = self.members.iter().filter_map(|(id, &(peer, _))| match self.paths.status(*id, self.now) {
            Status::Untried => None,
            Status::Silent => Some(Path { peer, ..Path::default() }),
            Status::Working { relay, tcp, endpoint, round_trip } => Some(Path {
                peer,
                is_answering: true,
                relay: relay.and_then(|relay| self.machine(&relay)),
                address: endpoint,
                is_tcp: tcp,
                round_trip_us: Some(round_trip),
            }),
        });
        Report { paths: paths.collect(), counters: self.tally.counters() }
    }

    pub fn legacy(&self) -> io::Result<(Legacy, Vec<OwnedFd>)> {
        let mut descriptors = vec![self.links.udp.socket.try_clone()?.into()];
        descriptors.extend(self.device.as_ref().map(File::try_clone).transpose()?.map(OwnedFd::from));
        let (secret, learned, sources) = (self.sessions.secret(), self.paths.learned(), self.links.udp.pinned());
        Ok((Legacy { secret, learned, sources, counters: self.tally.counters() }, descriptors))
    }
}
