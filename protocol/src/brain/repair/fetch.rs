//! Rebuilds a ledger from other peers, with the messages of anti-entropy. Peers of protocol 2 can supply it.
//!
//! Each *source* first sends its digest. The owners that it lists are then pulled from whichever source is ahead. This
//! peer's own records are pulled from every source, because no owner is left to settle a difference.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::SKIPPED_KEY;
use crate::base::codec::{decode, encode};
use crate::base::ids::{ClusterId, PeerId};
use crate::base::time::Now;
use crate::brain::{Config, Restored};
use crate::ledger::budget::HELD_BYTES_MAX;
use crate::ledger::index::{Admission, Departure};
use crate::ledger::record::{Kind, Stored};
use crate::ledger::sync::{Mark, OwnerDigest, Records};
use crate::ledger::{Ledger, Responder};
use crate::model::Machine;
use crate::wire::Message;

/// Maximum number of sources.
const SOURCES_MAX: usize = 8;
/// Maximum number of peers that are asked for their digest at a time.
const ASKED_MAX: usize = 16;
/// Maximum number of owners that are being pulled from one source.
const PULLS_MAX: usize = 4;
/// Maximum number of owners that one source may list.
const OWNERS_MAX: usize = 65_536;
/// Interval after which an unanswered request is repeated, in ms.
const RETRY_MS: u64 = 300;
/// Time without progress after which an unfinished source makes room for another, in ms.
const SOURCE_TIMEOUT_MS: u64 = 10_000;
/// How long the repair waits for the remaining peers once half of them have supplied their records, in ms.
const HALF_WAIT_MS: u64 = 2_000;
/// How long it waits if fewer have, in ms.
const MINORITY_WAIT_MS: u64 = 15_000;
/// Time without progress after which the repair fails, in ms.
const TIMEOUT_MS: u64 = 30_000;
/// Minimum number of skipped sequence numbers.
const SKIP_MIN: u64 = 1 << 32;

/// The reason why other peers cannot supply the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    #[error("no other machine is known to hold a copy")]
    Alone,
    #[error("no other machine supplied a copy within {} s", TIMEOUT_MS / 1000)]
    Unreachable,
    #[error("this machine was removed from the cluster")]
    Removed,
}

/// A repair in progress. The driver passes it the messages of [`LedgerRepair::peers`], and calls
/// [`LedgerRepair::poll`] and [`LedgerRepair::outcome`] after each message and at least every 100 ms.
#[derive(Debug)]
pub struct LedgerRepair {
    me: PeerId,
    cluster: ClusterId,
    ledger: Ledger,
    /// The other members, with their addresses. Those that the driver named may be out of date.
    peers: BTreeMap<PeerId, Vec<String>>,
    peers_changed: bool,
    departed: BTreeSet<PeerId>,
    sources: BTreeMap<PeerId, Source>,
    /// The peer that was last asked for its digest. Peers are asked in the order of their ids.
    last_asked: Option<PeerId>,
    /// When the next peers are asked. All times are monotonic ms.
    ask_ms: u64,
    progress_ms: u64,
    /// When the first source had supplied everything.
    supplied_ms: Option<u64>,
}

/// A peer that has responded with a digest.
#[derive(Debug, Default)]
struct Source {
    /// The number of ranges in its digest, and those that have arrived.
    of: u16,
    ranges: BTreeSet<u16>,
    /// The owners that remain to be pulled, each with the sequence number through which the source is complete.
    owners: BTreeMap<PeerId, u64>,
    pulls: BTreeMap<PeerId, Pull>,
    progress_ms: u64,
}

/// The transfer of one owner's records from a source.
#[derive(Debug)]
struct Pull {
    /// The sequence number through which the response has arrived.
    after: u64,
    /// Whether the response is a full listing.
    is_listing: bool,
    send_ms: u64,
    /// The number of requests since the last progress.
    requests: u32,
}

impl Source {
    fn has_digest(&self) -> bool {
        self.ranges.len() >= usize::from(self.of)
    }

    /// Whether the source has nothing more to supply. Owners without an admission do not count.
    fn is_finished(&self, ledger: &Ledger) -> bool {
        self.has_digest() && self.pulls.is_empty() && !self.owners.keys().any(|owner| ledger.is_admitted(owner))
    }
}

impl LedgerRepair {
    /// Starts a repair. `peers` are the other members as far as the driver knows them, with their addresses. The chain
    /// of admissions in `config` must be verified.
    pub fn new(config: &Config, peers: Vec<(PeerId, Vec<String>)>, now: Now) -> Self {
        let mut repair = Self {
            me: config.me,
            cluster: config.cluster,
            ledger: Ledger::default(),
            peers: peers.into_iter().filter(|(peer, _)| *peer != config.me).collect(),
            peers_changed: true,
            departed: BTreeSet::new(),
            sources: BTreeMap::new(),
            last_asked: None,
            ask_ms: now.ms,
            progress_ms: now.ms,
            supplied_ms: None,
        };
        repair.admit(config.me);
        config.chain.iter().for_each(|admission| repair.admit(admission.record.owner));
        repair
    }

    /// Returns the peers to exchange messages with, if they have changed since the last call.
    pub fn peers(&mut self) -> Option<Vec<(PeerId, Vec<String>)>> {
        std::mem::take(&mut self.peers_changed).then(|| self.peers.clone().into_iter().collect())
    }

    /// Handles a message whose signatures are valid.
    pub fn receive(&mut self, now: Now, from: PeerId, message: &Message) {
        if !self.peers.contains_key(&from) || self.departed.contains(&from) {
            return;
        }
        match message {
            Message::Digest { of, ranges, owners } => self.take_digest(now, from, *of, ranges, owners),
            Message::Records(part) => self.take_records(now, from, part),
            // A removed peer gets no response but its departure record, after the admissions that authorize it.
            Message::Told(records) => records.iter().for_each(|one| self.apply(one)),
            _ => {}
        }
    }

    /// Returns the messages that are due, each with its recipient.
    pub fn poll(&mut self, now: Now) -> Vec<(PeerId, Message)> {
        let (ledger, departed) = (&self.ledger, &self.departed);
        self.sources.retain(|peer, source| {
            !departed.contains(peer) && (now.ms < source.progress_ms + SOURCE_TIMEOUT_MS || source.is_finished(ledger))
        });
        let mut messages = self.request_digests(now);
        for peer in self.sources.keys().copied().collect::<Vec<_>>() {
            self.start_pulls(now, peer);
        }
        for (peer, source) in &mut self.sources {
            for (owner, pull) in source.pulls.iter_mut().filter(|(_, pull)| pull.send_ms <= now.ms) {
                pull.requests += 1;
                pull.send_ms = now.ms + RETRY_MS * u64::from(pull.requests.min(4));
                messages.push((*peer, Message::Pull { after: vec![(*owner, pull.after)], on: pull.is_listing }));
            }
        }
        messages
    }

    /// Returns the contents of the new store, once enough peers have supplied their records.
    pub fn outcome(&mut self, now: Now) -> Option<Result<Restored, RepairError>> {
        if self.departed.contains(&self.me) {
            return Some(Err(RepairError::Removed));
        }
        let wanted = self.members().take(SOURCES_MAX).count();
        if wanted == 0 {
            return Some(Err(RepairError::Alone));
        }
        let has_supplied = |(peer, source): &(&PeerId, &Source)| {
            source.is_finished(&self.ledger) && self.ledger.is_admitted(peer) && !self.departed.contains(*peer)
        };
        let wait_ms = match self.sources.iter().filter(has_supplied).count() {
            0 => return (now.ms >= self.progress_ms + TIMEOUT_MS).then_some(Err(RepairError::Unreachable)),
            supplied if supplied >= wanted => 0,
            supplied if supplied * 2 >= wanted => HALF_WAIT_MS,
            _ => MINORITY_WAIT_MS,
        };
        (now.ms >= *self.supplied_ms.get_or_insert(now.ms) + wait_ms).then(|| Ok(self.restored(now)))
    }

    fn members(&self) -> impl Iterator<Item = &PeerId> {
        self.peers.keys().filter(|peer| !self.departed.contains(*peer))
    }

    fn admit(&mut self, peer: PeerId) {
        if self.ledger.admit(peer) && peer != self.me {
            self.peers.entry(peer).or_default();
            self.peers_changed = true;
        }
    }

    fn request_digests(&mut self, now: Now) -> Vec<(PeerId, Message)> {
        if now.ms < self.ask_ms {
            return Vec::new();
        }
        self.ask_ms = now.ms + RETRY_MS;
        let later = self.peers.range((self.last_asked.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let in_turn = later.chain(&self.peers).map(|(peer, _)| *peer).take(self.peers.len());
        let is_wanted = |peer: &PeerId| match self.sources.get(peer) {
            Some(source) => !source.has_digest(),
            None => self.sources.len() < SOURCES_MAX && !self.departed.contains(peer),
        };
        let asked: Vec<PeerId> = in_turn.filter(is_wanted).take(ASKED_MAX).collect();
        self.last_asked = asked.last().copied();
        // This is the hash of no ledger, so the response lists every owner.
        let compare = || Message::Compare { sums: vec![u64::MAX], yours: Mark::default() };
        asked.into_iter().map(|peer| (peer, compare())).collect()
    }

    fn take_digest(&mut self, now: Now, from: PeerId, of: u16, ranges: &[u16], owners: &[(PeerId, OwnerDigest)]) {
        let is_wanted = self.sources.get(&from).map_or(self.sources.len() < SOURCES_MAX, |source| !source.has_digest());
        if !is_wanted || of == 0 {
            return;
        }
        let source = self.sources.entry(from).or_default();
        if source.of != of {
            (source.of, source.ranges) = (of, BTreeSet::new());
        }
        source.ranges.extend(ranges.iter().filter(|range| **range < of));
        let room = OWNERS_MAX.saturating_sub(source.owners.len());
        source.owners.extend(owners.iter().take(room).map(|(owner, digest)| (*owner, digest.complete)));
        source.progress_ms = now.ms;
    }

    /// Chooses the next owners to pull from a source. It leaves out those that another source is delivering.
    fn start_pulls(&mut self, now: Now, peer: PeerId) {
        let pulls = self.sources.values().flat_map(|source| &source.pulls);
        let busy: BTreeSet<PeerId> = pulls.filter(|(_, pull)| pull.requests <= 1).map(|(owner, _)| *owner).collect();
        let Some(Source { owners, pulls, progress_ms, .. }) = self.sources.get_mut(&peer) else { return };
        let (me, ledger) = (self.me, &self.ledger);
        owners.retain(|owner, theirs| {
            let Some(held) = ledger.owner(owner).filter(|held| held.admitted) else { return true };
            if *owner != me && held.complete >= *theirs {
                return false;
            }
            if pulls.len() >= PULLS_MAX || busy.contains(owner) {
                return true;
            }
            if pulls.is_empty() {
                // The time for which the source had nothing to do does not count against it.
                *progress_ms = now.ms;
            }
            let after = if *owner == me { 0 } else { held.complete };
            pulls.insert(*owner, Pull { after, is_listing: false, send_ms: now.ms, requests: 0 });
            false
        });
    }

    fn take_records(&mut self, now: Now, from: PeerId, part: &Records) {
        let Some(source) = self.sources.get_mut(&from) else { return };
        let Some(pull) = source.pulls.get_mut(&part.owner) else { return };
        if part.replaces_below > 0 && !std::mem::replace(&mut pull.is_listing, true) {
            // A listing starts at the beginning, whatever was requested.
            pull.after = 0;
        }
        let is_next = part.after <= pull.after && (part.through > pull.after || !part.more);
        let is_oversized = self.ledger.owner(&part.owner).is_some_and(|held| held.bytes > HELD_BYTES_MAX);
        if !is_next || is_oversized || part.through < part.after {
            return;
        }
        (pull.after, pull.requests) = (part.through, u32::from(!part.cut));
        pull.send_ms = if part.cut { now.ms } else { now.ms + RETRY_MS };
        if !part.more {
            source.pulls.remove(&part.owner);
        }
        (source.progress_ms, self.progress_ms) = (now.ms, now.ms);
        // One source's listing decides, so that a source that was away cannot restore deleted records.
        let merged = self.ledger.take_records(part, Responder { peer: from, sole: true, blindly: false });
        merged.news.iter().for_each(|one| self.apply(one));
    }

    /// Learns of members, their addresses and their removal from a record.
    fn apply(&mut self, stored: &Stored) {
        let record = &stored.record;
        let Some(value) = record.value.as_deref().filter(|_| self.ledger.is_admitted(&record.owner)) else { return };
        match record.key.kind {
            Kind::ADMISSION => {
                let admission = decode::<Admission>(value).ok().filter(|admission| admission.cluster == self.cluster);
                admission.into_iter().for_each(|admission| self.admit(admission.peer));
            }
            Kind::DEPARTURE => self.departed.extend(decode::<Departure>(value).map(|departure| departure.peer)),
            Kind::MACHINE => {
                if let (Some(addresses), Ok(machine)) = (self.peers.get_mut(&record.owner), decode::<Machine>(value)) {
                    self.peers_changed |= *addresses != machine.addresses;
                    *addresses = machine.addresses;
                }
            }
            _ => {}
        }
    }

    fn restored(&self, now: Now) -> Restored {
        // The skip grows with the clock, so a second repair passes the numbers used since the first even if none of its
        // sources has seen them.
        let last = self.ledger.owner(&self.me).map_or(0, |own| own.top()).saturating_add(now.wall.max(SKIP_MIN));
        let owners = || self.ledger.owners().filter(|owner| owner.top() > 0 || owner.id == self.me);
        let numbers = owners().map(|one| (one.id, if one.id == self.me { last } else { one.complete }, one.floor));
        Restored {
            records: owners().flat_map(|owner| owner.records()).map(Arc::clone).collect(),
            owners: numbers.collect(),
            local: vec![(SKIPPED_KEY.into(), encode(&last))],
        }
    }
}
