//! The connections to the other copies: heartbeats, back-pressure, and the dispatch of messages.
//!
//! Every copy keeps a link to every other. A link carries at most one stream, and either side ends the stream by closing
//! the link. No message of an old stream can therefore reach a new one.

use std::collections::BTreeMap;

use bytes::Bytes;
use rialto_data::base::ids::PeerId;
use rialto_data::base::time::wait_ms;

use crate::message::{Command, Frame, Message, Status, VERSION};
use crate::resync::Stream;
use crate::store::{self, Disk, Error};
use crate::{InjectedBug, LinkId, Mirror, Output};

const HEARTBEAT_MS: u64 = 500;
/// A copy is reachable for this long after its last message.
const REACHABLE_MS: u64 = 2_000;
/// After this long without an answer, a link is closed and its copy leaves the in-sync set.
const SILENCE_MS: u64 = 5_000;
/// The longest such time that a slow link can cause.
const SILENCE_MS_MAX: u64 = 15_000;
const CONNECT_MS: u64 = 250;
/// A receiver reports its progress after this many bytes.
const HANDLED_BYTES: u64 = 256 << 10;

#[derive(Default)]
pub(crate) struct Links {
    pub open: BTreeMap<PeerId, Link>,
    /// Whether the last copy that greeted this one has no version in common with it.
    pub has_met_stranger: bool,
    told: Status,
    tell_at: u64,
    connect_at: u64,
}

pub(crate) struct Link {
    pub id: LinkId,
    pub heard_at: u64,
    /// The newest version of the messages that the other copy speaks, or 0 before its greeting.
    pub version: u32,
    /// The other copy's last status.
    pub status: Option<Status>,
    /// On the primary, the stream to the other copy.
    pub stream: Option<Stream>,
    /// The cost of the frames that the other copy has not reported as handled.
    pub backlog: u64,
    sent: u64,
    received: u64,
    reported: u64,
}

impl Link {
    pub fn send<D>(&mut self, frame: Frame, out: &mut Vec<Output<D>>) {
        self.sent += frame.cost();
        self.backlog += frame.cost();
        out.push(Output::Send { link: self.id, frame });
    }
}

impl<D: Disk> Mirror<D> {
    pub(crate) fn on_link_up(&mut self, id: LinkId, peer: PeerId) {
        if peer == self.me || !self.order.others.contains_key(&peer) {
            return self.out.push(Output::Close(id));
        }
        self.close(peer);
        let link = Link {
            id,
            heard_at: self.now,
            version: 0,
            status: None,
            stream: None,
            backlog: 0,
            sent: 0,
            received: 0,
            reported: 0,
        };
        self.links.open.insert(peer, link);
        let newest = if self.has_bug(InjectedBug::SpeakVersion1) { 1 } else { VERSION };
        self.send(peer, &Message::Hello { oldest: 1, newest, layout: self.store.layout() });
        self.send(peer, &Message::Status(self.status()));
    }

    pub(crate) fn on_link_down(&mut self, id: LinkId) {
        if let Some(peer) = self.peer_of(id) {
            self.forget_link(peer);
        }
    }

    pub(crate) fn on_frame(&mut self, id: LinkId, frame: Frame) -> store::Result<()> {
        let Some((&peer, link)) = self.links.open.iter_mut().find(|(_, link)| link.id == id) else { return Ok(()) };
        link.heard_at = self.now;
        link.received += frame.cost();
        if link.received - link.reported >= HANDLED_BYTES {
            link.reported = link.received;
            link.send(Frame::encode(&Message::Handled(link.received), Bytes::new()), &mut self.out);
        }
        let message = frame.decode().ok_or_else(|| unexpected("message"));
        match message.and_then(|message| self.on_message(peer, message, &frame.payload)) {
            // The other copy is wrong, and this one's store is intact.
            Err(Error::Invalid(_)) => self.close(peer),
            other => return other,
        }
        Ok(())
    }

    fn on_message(&mut self, peer: PeerId, message: Message, payload: &Bytes) -> store::Result<()> {
        let Some(link) = self.links.open.get_mut(&peer) else { return Ok(()) };
        match message {
            Message::Hello { oldest, newest, layout } => {
                link.version = newest;
                let own = self.store.layout();
                self.links.has_met_stranger =
                    oldest > VERSION || (layout.chunk, layout.region) != (own.chunk, own.region);
                if self.links.has_met_stranger { Err(unexpected("version")) } else { Ok(()) }
            }
            Message::Status(status) => {
                self.must_decide = true;
                link.status = Some(status.clone());
                self.on_rumour(status.clone())?;
                self.drop_deleted_snapshots(peer, &status)
            }
            Message::Handled(cost) => {
                link.backlog = link.sent.saturating_sub(cost);
                self.must_decide |= self.is_resyncing();
                Ok(())
            }
            Message::Stream(command) => self.on_command(peer, command, payload),
            Message::Answer(answer) => self.on_answer(peer, answer),
            Message::Fetch(chunk) => self.on_fetch(peer, chunk),
            Message::Fetched(patch) => self.on_fetched(peer, &patch),
            Message::FindHoles { offset } => self.on_find_holes(peer, offset),
            Message::Holes { offset, blocks } => {
                let id = link.id;
                self.on_holes(id, offset, &blocks)
            }
        }
    }

    pub(crate) fn send(&mut self, peer: PeerId, message: &Message) {
        if let Some(link) = self.links.open.get_mut(&peer) {
            link.send(Frame::encode(message, Bytes::new()), &mut self.out);
        }
    }

    /// Appends a command to all streams.
    pub(crate) fn broadcast(&mut self, command: Command, payload: Bytes) {
        let mut streams = self.links.open.values_mut().filter(|link| link.stream.is_some()).peekable();
        if streams.peek().is_some() {
            let frame = Frame::encode(&Message::Stream(command), payload);
            streams.for_each(|link| link.send(frame.clone(), &mut self.out));
        }
    }

    pub(crate) fn close(&mut self, peer: PeerId) {
        if let Some(id) = self.forget_link(peer) {
            self.out.push(Output::Close(id));
        }
    }

    pub(crate) fn close_links(&mut self, is_unwanted: impl Fn(&Self, &PeerId, &Link) -> bool) {
        let unwanted = self.links.open.iter().filter(|(peer, link)| is_unwanted(self, peer, link));
        for peer in unwanted.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.close(peer);
        }
    }

    fn forget_link(&mut self, peer: PeerId) -> Option<LinkId> {
        let link = self.links.open.remove(&peer)?;
        self.must_decide = true;
        self.following.take_if(|following| following.primary == peer);
        if link.stream.is_some() {
            self.checkpoints.keep_marks();
        }
        Some(link.id)
    }

    pub(crate) fn drop_dead_links(&mut self) {
        self.close_links(|this, peer, link| {
            this.now - link.heard_at >= this.silence_ms(*peer)
                || !this.order.others.contains_key(peer)
                || link.stream.as_ref().is_some_and(|stream| stream.is_stuck(this.now))
        });
    }

    /// Opens the missing links, and sends the status if it has changed or a heartbeat is due.
    pub(crate) fn keep_in_touch(&mut self) {
        if self.ended.is_some() {
            return;
        }
        if self.now >= self.links.connect_at {
            for peer in self.order.others.keys().filter(|peer| self.me < **peer && !self.links.open.contains_key(peer))
            {
                self.out.push(Output::Connect(*peer));
                self.links.connect_at = self.now + CONNECT_MS;
            }
        }
        let status = self.status();
        if status != self.links.told || self.now >= self.links.tell_at {
            let frame = Frame::encode(&Message::Status(status.clone()), Bytes::new());
            self.links.open.values_mut().for_each(|link| link.send(frame.clone(), &mut self.out));
            (self.links.told, self.links.tell_at) = (status, self.now + HEARTBEAT_MS);
        }
    }

    /// Whether another copy says that its disk is full, has stalled or has failed.
    pub(crate) fn sees_fault(&self) -> bool {
        self.links.open.values().any(|link| link.status.as_ref().is_some_and(|other| other.has_fault))
    }

    fn status(&self) -> Status {
        let is_leading = self.primary.is_some() && self.saved.is_whole;
        let ids = || self.store.snapshots().iter().map(|snapshot| snapshot.id).collect();
        Status {
            id: self.saved.id,
            size: self.store.size(),
            register: self.saved.register.clone(),
            group: self.register.group(),
            is_whole: self.saved.has_data(),
            is_primary: self.primary.is_some(),
            has_fault: self.trouble.is_some(),
            can_follow: self.can_follow(),
            has_marks: !self.store.marked().is_clear(),
            snapshots: (is_leading && self.sees_fault()).then(ids),
        }
    }

    /// How long to wait for another copy: `round_trips` round trips, and at least `least_ms`.
    pub(crate) fn wait_ms(&self, peer: PeerId, least_ms: u64, round_trips: u64) -> u64 {
        let round_trip_ms = self.order.others.get(&peer).map_or(0, |member| member.round_trip_ms);
        wait_ms(least_ms, round_trips, round_trip_ms).min(SILENCE_MS_MAX)
    }

    /// [`SILENCE_MS`] on the link to another copy.
    pub(crate) fn silence_ms(&self, peer: PeerId) -> u64 {
        self.wait_ms(peer, SILENCE_MS, 24)
    }

    /// The status of a copy that has been heard lately.
    pub(crate) fn reachable(&self, peer: PeerId) -> Option<&Status> {
        self.links
            .open
            .get(&peer)
            .filter(|link| self.now - link.heard_at < self.wait_ms(peer, REACHABLE_MS, 12))?
            .status
            .as_ref()
    }

    pub(crate) fn peer_of(&self, id: LinkId) -> Option<PeerId> {
        self.links.open.iter().find(|(_, link)| link.id == id).map(|(peer, _)| *peer)
    }
}

/// The error for something that another copy should not have sent. It closes the link.
pub(crate) fn unexpected(what: &str) -> Error {
    Error::Invalid(format!("another copy sent an unexpected {what}"))
}
