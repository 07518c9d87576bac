//! Opens and accepts the connections to the other copies, and feeds their frames to the state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use rialto_data::base::ids::PeerId;
use rialto_data::model::copies::Member;
use rialto_node_mirror::{Frame, Input};
use tracing::info;

use super::identity::{Fingerprint, Identity};
use super::link::Link;
use super::{Driver, spawn};
use crate::control::Notice;
use crate::{greeting, lock};

/// The number of accepted connections that may be in their handshake. A further one displaces the oldest.
const HANDSHAKES_MAX: usize = 8;
const DIAL_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Links {
    me: PeerId,
    identity: Identity,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    members: BTreeMap<PeerId, Member>,
    dialing: BTreeSet<PeerId>,
    /// The members whose last failure has been logged.
    unreachable: BTreeSet<PeerId>,
    handshakes: Vec<Weak<TcpStream>>,
    open: Vec<(PeerId, Fingerprint, Weak<Link>)>,
}

impl Table {
    /// A member without a contact may only have lost its port.
    fn accepts(&self, peer: PeerId, fingerprint: &Fingerprint) -> bool {
        let member = self.members.get(&peer);
        member.is_some_and(|member| member.contact.is_none_or(|contact| contact.fingerprint == *fingerprint))
    }
}

impl Links {
    pub fn new(me: PeerId, identity: Identity) -> Self {
        Self { me, identity, table: Mutex::default() }
    }

    /// Closes the links of members that now have another certificate. The state machine closes those of former members.
    pub fn set_members(&self, members: &BTreeMap<PeerId, Member>) {
        let mut table = lock(&self.table);
        table.members.clone_from(members);
        table.unreachable.retain(|peer| members.contains_key(peer));
        let stale = table.open.iter().filter(|(peer, pin, _)| members.contains_key(peer) && !table.accepts(*peer, pin));
        stale.filter_map(|(.., link)| link.upgrade()).for_each(|link| link.close());
    }

    fn dial(&self, member: &Member, fingerprint: Fingerprint, port: u16, greeting: &[u8]) -> io::Result<Link> {
        let mut last = io::Error::other("its machine has no address");
        for host in &member.hosts {
            let address = SocketAddr::new(*host, port);
            let session = self.identity.session(fingerprint, true).map_err(io::Error::other)?;
            match Link::dial(address, greeting, session, member.round_trip_ms) {
                Ok(link) => return Ok(link),
                Err(error) => last = io::Error::other(format!("{address}: {error}")),
            }
        }
        Err(last)
    }
}

impl Driver {
    /// Begins to connect, unless an attempt is under way.
    pub fn connect(&'static self, peer: PeerId) {
        let links = &self.links;
        let mut table = lock(&links.table);
        let Some(member @ Member { contact: Some(contact), .. }) = table.members.get(&peer).cloned() else { return };
        let dial = move || {
            let greeting = greeting::encode(self.layout.volume, links.me);
            match links.dial(&member, contact.fingerprint, contact.port, &greeting) {
                Ok(link) => self.run_link(peer, contact.fingerprint, link),
                Err(error) => {
                    if lock(&links.table).unreachable.insert(peer) {
                        info!(%peer, %error, "cannot connect to another copy; retrying");
                    }
                    std::thread::sleep(DIAL_PAUSE);
                    lock(&links.table).dialing.remove(&peer);
                }
            }
        };
        if !table.dialing.contains(&peer) && spawn("volume-receive", dial).is_ok() {
            table.dialing.insert(peer);
        }
    }

    /// Serves a connection that claims to come from `peer`, until it closes.
    pub fn accept(&'static self, peer: PeerId, socket: TcpStream) -> io::Result<()> {
        let handshake = Arc::new(socket.try_clone()?);
        let mut table = lock(&self.links.table);
        let contact = table.members.get(&peer).and_then(|member| member.contact).ok_or(io::ErrorKind::NotFound)?;
        let round_trip_ms = table.members.get(&peer).map_or(0, |member| member.round_trip_ms);
        table.handshakes.retain(|socket| socket.strong_count() > 0);
        if table.handshakes.len() == HANDSHAKES_MAX {
            let _ = table.handshakes.remove(0).upgrade().map(|oldest| oldest.shutdown(std::net::Shutdown::Both));
        }
        table.handshakes.push(Arc::downgrade(&handshake));
        drop(table);
        let session = self.links.identity.session(contact.fingerprint, false).map_err(io::Error::other)?;
        let link = Link::establish(socket, session, round_trip_ms)?;
        drop(handshake);
        self.run_link(peer, contact.fingerprint, link);
        Ok(())
    }

    fn run_link(&'static self, peer: PeerId, fingerprint: Fingerprint, link: Link) {
        let link = Arc::new(link);
        let mut table = lock(&self.links.table);
        table.unreachable.remove(&peer);
        table.open.retain(|(.., link)| link.strong_count() > 0);
        table.open.push((peer, fingerprint, Arc::downgrade(&link)));
        let (is_accepted, writer) = (table.accepts(peer, &fingerprint), link.clone());
        drop(table);
        let is_ready = is_accepted && spawn("volume-send", move || writer.write_backlog()).is_ok();
        let id = is_ready.then(|| self.step(|state| state.add_link(peer, link.clone())));
        lock(&self.links.table).dialing.remove(&peer);
        let Some(id) = id else { return link.close() };
        let ended = link.receive(|frames| {
            self.step(|state| {
                for bytes in frames.drain(..) {
                    match bytes.is_empty() {
                        true => self.outbox.send_if_watched(Notice::TaskStarts),
                        false => state.input(Input::Received { link: id, frame: decode(&bytes)? }),
                    }
                }
                Ok(())
            })
        });
        link.close();
        self.step(|state| state.remove_link(id));
        if let Err(error) = ended {
            info!(%peer, %error, "the connection to another copy broke");
        }
    }

    /// Tells the other copies that a task starts. That is the meaning of an empty frame.
    pub fn announce_task(&self) {
        for link in self.engine.links() {
            link.queue([&[]; 3]);
            link.push();
        }
    }
}

fn decode(bytes: &Bytes) -> io::Result<Frame> {
    let lengths = bytes.first_chunk().and_then(|prefix| Frame::lengths(*prefix));
    let valid = lengths.filter(|(head, payload)| Frame::PREFIX + head + payload == bytes.len());
    let (head, _) = valid.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a frame has the wrong length"))?;
    let end = Frame::PREFIX + head;
    Ok(Frame { head: bytes[Frame::PREFIX..end].to_vec(), payload: bytes.slice(end..) })
}
