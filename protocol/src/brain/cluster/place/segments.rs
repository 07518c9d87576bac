//! Gives each network segment of this machine an id, which it shares with exactly the members on that segment.
//!
//! For each id on one of its prefixes, the machine dials one holder, the witness. If the witness answers, the machine
//! takes that id unless its own is smaller. If not, it lists the id as foreign. After a start it also checks its own id.
//!
//! On a single LAN a witness is silent only because it is down. A failure therefore counts only if the witness is
//! linked by another way, or if the machine needs the tunnel anyway, where a wrong verdict costs little until the retry.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use super::{Contacts, backoff_ms, is_running, seniority, site};
use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::model::place::{FOREIGN_MAX, Place, Proof, Reach, SEGMENTS_MAX, Segment};

/// The maximum number of proofs in flight on one segment.
const FLIGHTS_MAX: usize = 8;
/// The number of random bits in an id. The others count seconds.
const RANDOM_BITS: u32 = 24;
/// From this attempt on, something that accepts connections and stays silent counts as another machine.
const UNSURE_MAX: u32 = 3;

/// The id that an attempt is about. `None` stands for the older peers on the prefix, which tell only their site.
type Subject = Option<u64>;
/// A member, and its address on the prefix.
type Holder = (PeerId, SocketAddr);

/// The segments that the driver has reported, and the proofs about them.
#[derive(Debug, Default)]
pub(super) struct Segments {
    configured: Vec<Segment>,
    /// Whether the mesh also listens on the loopback address.
    has_loopback: bool,
    /// By this machine's address.
    attempts: BTreeMap<SocketAddr, BTreeMap<Subject, Attempt>>,
    /// The ids that a holder has confirmed since the start.
    verified: BTreeSet<u64>,
    /// The machine has lost an address, so earlier calls prove nothing.
    has_moved: bool,
}

/// The attempts to reach one witness.
#[derive(Debug)]
struct Attempt {
    witness: Holder,
    /// Whether a failure would have counted when the attempts began.
    counts: bool,
    started: u32,
    failed: u32,
    /// The id of the proof in flight.
    flight: Option<u64>,
    /// Its result, until the next review.
    outcome: Option<Proof>,
    /// Monotonic time, in ms.
    due_ms: u64,
}

/// What a review has found out about a subject.
enum Verdict {
    Here(Holder),
    Elsewhere,
}

/// What the steps of one review read.
struct Review<'a> {
    contacts: &'a mut Contacts,
    needs_tunnel: bool,
    trusts_callers: bool,
    /// The earliest retry, in ms.
    due_ms: Option<u64>,
}

impl Segments {
    pub fn configure(&mut self, segments: Vec<Segment>, has_loopback: bool) {
        (self.configured, self.has_loopback) = (segments, has_loopback);
    }

    pub fn verify_again(&mut self) {
        self.verified.clear();
    }

    pub fn proved(&mut self, id: u64, outcome: Proof) {
        if let Some(attempt) =
            self.attempts.values_mut().flat_map(BTreeMap::values_mut).find(|one| one.flight == Some(id))
        {
            (attempt.flight, attempt.outcome) = (None, Some(outcome));
        }
    }

    /// Applies the results of proofs to the record, and starts those that are due. Returns the time of the next retry.
    pub fn review(
        &mut self,
        env: &mut Env,
        own: &mut Place,
        contacts: &mut Contacts,
        needs_tunnel: bool,
    ) -> Option<u64> {
        self.follow_addresses(env, own);
        let mut review = Review { contacts, needs_tunnel, trusts_callers: !self.has_moved, due_ms: None };
        let (mut has_entered, mut is_searching) = (false, false);
        // All holders are listed first, so that a new machine enters every segment that it shares with a witness.
        let all: Vec<_> = own.segments.iter().map(|segment| self.holders(env, own, segment)).collect();
        for (at, holders) in all.into_iter().enumerate() {
            let segment = &mut own.segments[at];
            let (attempts, before) = (self.attempts.entry(segment.address).or_default(), segment.id);
            let answerable = holders.iter().filter(|(_, holders)| review.witness(env, holders).is_some());
            let mut open: BTreeSet<Subject> = answerable.map(|(subject, _)| *subject).collect();
            for (subject, verdict) in review.ask(env, segment, attempts, &holders) {
                open.remove(&subject);
                match (subject, verdict) {
                    (None, Verdict::Here((peer, _))) => {
                        let theirs = env.state.index().machines.get(&peer).map(|machine| machine.site().into());
                        own.site = own.site.take().or(theirs);
                    }
                    (None, Verdict::Elsewhere) => {}
                    (Some(id), Verdict::Here(_)) => {
                        segment.foreign.retain(|foreign| *foreign != id);
                        segment.id = Some(segment.id.map_or(id, |own| own.min(id)));
                        self.verified.extend(segment.id.filter(|own| *own == id));
                    }
                    (Some(id), Verdict::Elsewhere) => exclude(env, segment, id),
                }
            }
            has_entered |= segment.id.is_some() && segment.id != before;
            let is_open = |subject: &Subject| subject.is_none_or(|id| !segment.excludes(id));
            let is_in_flight = attempts.values().any(|attempt| attempt.flight.is_some() && attempt.started == 1);
            is_searching |= segment.id.is_none() && (is_in_flight || open.iter().any(is_open));
        }
        site::follow_neighbours(env, own, has_entered);
        if !is_searching && (own.site.is_some() || knows_the_cluster(env, review.contacts)) {
            for segment in own.segments.iter_mut().filter(|segment| segment.id.is_none()) {
                segment.id = Some(new_id(env));
                self.verified.extend(segment.id);
            }
            own.site = own.site.take().or_else(|| env.own_machine().map(|machine| machine.name));
        }
        review.due_ms
    }

    /// Replaces the record's segments with the configured ones. A segment whose address has changed loses its id.
    fn follow_addresses(&mut self, env: &Env, own: &mut Place) {
        let mut segments = self.configured.clone();
        if segments.is_empty() {
            // The link is down, or has no lease yet. The machine will probably return to the same network.
            segments.extend(own.segments.iter().filter(|segment| !is_loopback(segment)).cloned());
        }
        if self.has_loopback && has_member_on_loopback(env) {
            segments.push(Segment::new((Ipv4Addr::LOCALHOST, own.port).into(), 8));
        }
        segments.truncate(SEGMENTS_MAX);
        let is_kept = |held: &Segment| segments.iter().any(|segment| segment.address.ip() == held.address.ip());
        self.has_moved |= !own.segments.iter().all(is_kept);
        if !own.segments.is_empty() && !own.segments.iter().any(is_kept) {
            own.reach = Reach::Local;
        }
        for segment in &mut segments {
            if let Some(held) = own.segments.iter().find(|held| held.overlaps(segment)) {
                segment.id = held.id.filter(|_| held.address.ip() == segment.address.ip());
                segment.foreign.clone_from(&held.foreign);
            }
        }
        self.attempts.retain(|address, _| segments.iter().any(|segment| segment.address == *address));
        own.segments = segments;
    }

    /// The members on a segment's prefix, by the subject that they could settle.
    fn holders(&self, env: &Env, own: &Place, segment: &Segment) -> BTreeMap<Subject, Vec<Holder>> {
        let (index, mut holders) = (env.state.index(), BTreeMap::<Subject, Vec<Holder>>::new());
        for (peer, machine) in index.others(env.cx.me()) {
            if own.site.is_none() && index.is_older(peer) {
                let mut addresses = machine.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
                if let Some(address) = addresses.find(|address| segment.contains(address.ip())) {
                    holders.entry(None).or_default().push((*peer, address));
                }
            }
            let Some(place) = index.place(peer) else { continue };
            for theirs in place.segments.iter().filter(|theirs| theirs.overlaps(segment)) {
                let Some(id) = theirs.id else { continue };
                // Every machine may have a bridge of its own with one prefix. Among neighbours that does not matter.
                let is_settled = match segment.id == theirs.id {
                    true => self.verified.contains(&id),
                    false => own.shared(place).any(Segment::is_private),
                };
                if !is_settled {
                    holders.entry(theirs.id).or_default().push((*peer, theirs.address));
                }
            }
        }
        holders
    }
}

impl Review<'_> {
    /// Returns the verdicts about a segment's subjects, and starts the proofs that are due.
    fn ask(
        &mut self,
        env: &mut Env,
        segment: &Segment,
        attempts: &mut BTreeMap<Subject, Attempt>,
        holders: &BTreeMap<Subject, Vec<Holder>>,
    ) -> Vec<(Subject, Verdict)> {
        let now_ms = env.cx.now().ms;
        let mut verdicts = Vec::new();
        for (subject, attempt) in attempts.iter_mut() {
            let is_own = subject.is_some() && *subject == segment.id;
            verdicts.extend(self.judge(env, *subject, attempt, is_own).map(|verdict| (*subject, verdict)));
        }
        attempts.retain(|subject, attempt| attempt.flight.is_some() || holders.contains_key(subject));
        let mut flights = attempts.values().filter(|attempt| attempt.flight.is_some()).count();
        for (subject, holders) in holders {
            let is_own = subject.is_some() && *subject == segment.id;
            let Some(witness @ (peer, address)) = self.witness(env, holders) else { continue };
            let (is_linked, counts) = (self.contacts.linked.contains(&peer), self.counts(&peer));
            if is_linked && self.trusts_callers && self.contacts.callers.get(&peer) == Some(&address.ip()) {
                attempts.remove(subject);
                verdicts.retain(|(other, _)| other != subject);
                verdicts.push((*subject, Verdict::Here(witness)));
                continue;
            }
            let current = attempts.get(subject).filter(|one| one.witness == witness && (one.counts || !counts));
            match current {
                Some(attempt) if attempt.flight.is_some() => continue,
                Some(attempt) if now_ms < attempt.due_ms => {
                    self.due_ms = Some(self.due_ms.map_or(attempt.due_ms, |due_ms| due_ms.min(attempt.due_ms)));
                    continue;
                }
                _ if flights >= FLIGHTS_MAX || is_own && !counts => continue,
                _ => {}
            }
            let (started, failed) = current.map_or((1, 0), |attempt| (attempt.started + 1, attempt.failed));
            let flight = Some(self.contacts.prove(env, peer, address));
            attempts.insert(*subject, Attempt { witness, counts, started, failed, flight, outcome: None, due_ms: 0 });
            flights += 1;
        }
        verdicts
    }

    /// Takes the outcome of an attempt.
    fn judge(&self, env: &Env, subject: Subject, attempt: &mut Attempt, is_own: bool) -> Option<Verdict> {
        let failures = match (self.needs_tunnel, is_own) {
            (true, false) => 1,
            // The verdict ends a plain path, or starts the tunnel.
            (true, true) | (false, false) => 2,
            // It does both. These attempts outlast the link to a witness that has lost power.
            (false, true) => 4,
        };
        let is_refuted = |attempt: &Attempt| attempt.failed >= failures;
        let Some(outcome) = attempt.outcome.take() else {
            // The record has no place for this verdict.
            return (subject.is_none() && is_refuted(attempt)).then_some(Verdict::Elsewhere);
        };
        attempt.due_ms = env.cx.now().ms + backoff_ms(attempt.started);
        let (peer, address) = attempt.witness;
        if outcome == Proof::Answered {
            attempt.failed = 0;
            let mut segments = env.state.index().place(&peer).into_iter().flat_map(|place| &place.segments);
            let is_current = subject.is_none() || segments.any(|one| one.address == address && one.id == subject);
            return is_current.then_some(Verdict::Here(attempt.witness));
        }
        let is_absent = outcome == Proof::Absent || self.needs_tunnel && attempt.started >= UNSURE_MAX;
        attempt.failed = if is_absent && attempt.counts && self.counts(&peer) { attempt.failed + 1 } else { 0 };
        is_refuted(attempt).then_some(Verdict::Elsewhere)
    }

    fn counts(&self, witness: &PeerId) -> bool {
        self.needs_tunnel || self.contacts.linked.contains(witness)
    }

    /// The holder to dial. On a single LAN a linked one needs no new connection. Elsewhere it is the most senior one,
    /// or for that one the most junior, so that machines which were carried away together do not confirm each other.
    fn witness(&self, env: &Env, holders: &[Holder]) -> Option<Holder> {
        let is_linked = |peer: &PeerId| self.contacts.linked.contains(peer);
        let running = holders.iter().copied().filter(|(peer, _)| is_linked(peer) || is_running(env, peer));
        let is_aside = |peer: &PeerId| !self.needs_tunnel && !is_linked(peer);
        let senior = running.clone().min_by_key(|(peer, _)| (is_aside(peer), seniority(env, peer)))?;
        match self.needs_tunnel && seniority(env, &env.cx.me()) < seniority(env, &senior.0) {
            true => running.max_by_key(|(peer, _)| seniority(env, peer)),
            false => Some(senior),
        }
    }
}

/// Lists an id as foreign. If it is the segment's own, the machine has left that segment.
fn exclude(env: &Env, segment: &mut Segment, id: u64) {
    segment.id = segment.id.filter(|own| *own != id);
    if !segment.foreign.contains(&id) {
        let held: BTreeSet<u64> = ids(env).collect();
        segment.foreign.retain(|foreign| held.contains(foreign));
        segment.foreign.push(id);
        segment.foreign.truncate(FOREIGN_MAX);
    }
}

/// The segment ids of the other members.
fn ids(env: &Env) -> impl Iterator<Item = u64> {
    let index = env.state.index();
    let places = index.others(env.cx.me()).filter_map(move |(peer, _)| index.place(peer));
    places.flat_map(|place| &place.segments).filter_map(|segment| segment.id)
}

/// An id above all known ones, also on a wrong clock. The established segment thus keeps its id in a merge.
fn new_id(env: &mut Env) -> u64 {
    let above = ids(env).max().map_or(0, |id| (id >> RANDOM_BITS) + 1);
    let seconds = above.max(env.cx.now().wall / 1_000).min(u64::MAX >> RANDOM_BITS);
    (seconds << RANDOM_BITS) | (env.cx.draw() >> (u64::BITS - RANDOM_BITS))
}

/// Whether a new machine has received the records of a linked member that has found its own place.
fn knows_the_cluster(env: &Env, contacts: &Contacts) -> bool {
    let index = env.state.index();
    let is_settled = |place: &Place| place.site.is_some() && place.segments.iter().all(|one| one.id.is_some());
    contacts.linked.iter().any(|peer| index.is_older(peer) || index.place(peer).is_some_and(is_settled))
}

fn is_loopback(segment: &Segment) -> bool {
    segment.address.ip().is_loopback()
}

/// Whether a member has nothing but a loopback address. Only then do the others publish theirs, which all hosts have.
fn has_member_on_loopback(env: &Env) -> bool {
    let index = env.state.index();
    index.machines.iter().any(|(peer, machine)| {
        let first = machine.addresses.first().and_then(|address| address.parse::<SocketAddr>().ok());
        first.is_some_and(|address| address.ip().is_loopback())
            && !index.departed.contains_key(peer)
            && index.place(peer).is_none_or(|place| place.segments.iter().all(is_loopback))
    })
}
