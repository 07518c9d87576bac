//! Decides which parts of which files a machine sends to which others.
//!
//! A machine sends its own files to two holders, which rendezvous hashing selects among the machines that are up. It
//! does the same for its copies of a machine that is down or removed. All copies of a file have the same bytes, so
//! several machines can send them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rialto_primitives::Backoff;
use rialto_protocol::base::ids::{PeerId, rendezvous};

use super::{Segment, Segments};

const HOLDERS: usize = 2;
/// The maximum bytes of files in one request. It exceeds the size of a file.
pub const REQUEST_BYTES_MAX: u64 = 1 << 20;
const REQUEST_FILES_MAX: usize = 256;
/// The time for which another machine replaces a holder that has failed. It doubles with each failure.
const PAUSE: Backoff = Backoff::from_ms(1_000, 600_000);

/// A part of a file. An empty one only asks for the length of the holder's copy.
pub type Span = (Segment, Range<u64>);

/// What a machine knows about the holders. Times are in ms on a monotonic clock.
pub struct Copier {
    me: PeerId,
    /// The lengths that the current holders have confirmed.
    confirmed: BTreeMap<PeerId, Segments>,
    /// Each failed machine's number of earlier failures, and the end of its pause.
    pauses: BTreeMap<PeerId, (u32, u64)>,
}

impl Copier {
    pub fn new(me: PeerId) -> Self {
        Self { me, confirmed: BTreeMap::new(), pauses: BTreeMap::new() }
    }

    /// Returns the next request for each holder that lacks something.
    pub fn plan(&mut self, files: &Segments, up: &BTreeSet<PeerId>, now: u64) -> BTreeMap<PeerId, Vec<Span>> {
        self.pauses.retain(|peer, _| up.contains(peer));
        let origins: BTreeSet<PeerId> = files.keys().map(|segment| segment.origin).collect();
        let mine = origins.into_iter().filter(|origin| *origin == self.me || !up.contains(origin));
        let holders: BTreeMap<PeerId, Vec<PeerId>> =
            mine.map(|origin| (origin, self.holders(origin, up, now))).collect();
        self.confirmed.retain(|peer, lengths| {
            lengths.retain(|segment, _| files.contains_key(segment));
            holders.values().flatten().any(|holder| holder == peer)
        });
        let mut newest_first: Vec<(&Segment, &u64)> = files.iter().collect();
        newest_first.sort_by_key(|(segment, _)| Reverse(segment.begun));
        let mut requests: BTreeMap<PeerId, (Vec<Span>, u64)> = BTreeMap::new();
        for (segment, &length) in newest_first {
            for holder in holders.get(&segment.origin).into_iter().flatten() {
                let range = match self.confirmed.get(holder).and_then(|lengths| lengths.get(segment)) {
                    Some(&has) if has >= length => continue,
                    // The whole rest goes at once, or a holder that evicts the file would get its start for ever.
                    Some(&has) => has..length.min(has + REQUEST_BYTES_MAX),
                    None => 0..0,
                };
                let (spans, bytes) = requests.entry(*holder).or_default();
                if spans.len() < REQUEST_FILES_MAX && *bytes + (range.end - range.start) <= REQUEST_BYTES_MAX {
                    *bytes += range.end - range.start;
                    spans.push((segment.clone(), range));
                }
            }
        }
        requests.into_iter().map(|(holder, (spans, _))| (holder, spans)).collect()
    }

    /// The holders of an origin's files, without this machine.
    fn holders(&self, origin: PeerId, up: &BTreeSet<PeerId>, now: u64) -> Vec<PeerId> {
        let is_able = |peer: &PeerId| *peer != origin && self.pauses.get(peer).is_none_or(|(_, ends)| *ends <= now);
        let mut able: Vec<PeerId> = up.iter().copied().filter(is_able).collect();
        let key = origin.ring();
        able.sort_by_cached_key(|peer| Reverse(rendezvous(key, peer.ring())));
        able.into_iter().take(HOLDERS).filter(|peer| *peer != self.me).collect()
    }

    /// Records the lengths that a holder has on its disk.
    pub fn confirm(&mut self, holder: PeerId, lengths: impl IntoIterator<Item = (Segment, u64)>) {
        self.confirmed.entry(holder).or_default().extend(lengths);
    }

    /// Records that a holder has stored data. An answer to a question is not enough, because a full disk gives one too.
    pub fn succeed(&mut self, holder: PeerId) {
        self.pauses.remove(&holder);
    }

    /// Records a failed request.
    pub fn fail(&mut self, holder: PeerId, now: u64) {
        let earlier = self.pauses.get(&holder).map_or(0, |(earlier, _)| earlier.saturating_add(1));
        self.pauses.insert(holder, (earlier, now + PAUSE.delay_ms(earlier)));
    }

    /// The time at which the next pause ends.
    pub fn retry_at(&self, now: u64) -> Option<u64> {
        self.pauses.values().map(|(_, ends)| *ends).filter(|ends| *ends > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Class, Lane, Scope};
    use super::*;

    /// Machines with disks, and a network that loses requests and responses.
    struct World {
        machines: BTreeMap<PeerId, (Copier, Segments)>,
        down: BTreeSet<PeerId>,
        /// It is up, but fails every request, like an older peer.
        broken: PeerId,
        seed: u64,
        now: u64,
    }

    impl World {
        fn draw(&mut self, below: u64) -> u64 {
            self.seed += 1;
            rendezvous(self.seed, 0) % below
        }

        fn up(&self) -> BTreeSet<PeerId> {
            self.machines.keys().copied().filter(|peer| !self.down.contains(peer)).collect()
        }

        /// Lets each machine send once. Returns the number of requests to working machines.
        fn round(&mut self, loss_percent: u64) -> usize {
            let (up, mut sent) = (self.up(), 0);
            self.now += 1_000;
            for me in &up {
                let (copier, files) = self.machines.get_mut(me).unwrap();
                for (holder, spans) in copier.plan(files, &up, self.now) {
                    assert!(spans.iter().map(|(_, range)| range.end - range.start).sum::<u64>() <= REQUEST_BYTES_MAX);
                    sent += usize::from(holder != self.broken);
                    let arrives = holder != self.broken && self.draw(100) >= loss_percent;
                    let is_answered = arrives && self.draw(100) >= loss_percent;
                    let (disk, mut lengths) = (&mut self.machines.get_mut(&holder).unwrap().1, Vec::new());
                    for (segment, range) in spans.into_iter().filter(|_| arrives) {
                        let has = disk.get(&segment).copied().unwrap_or(0);
                        assert!(range.start <= has, "a gap in {segment}");
                        if range.end > has {
                            disk.insert(segment.clone(), range.end);
                        }
                        lengths.push((segment, has.max(range.end)));
                    }
                    let copier = &mut self.machines.get_mut(me).unwrap().0;
                    if is_answered {
                        copier.confirm(holder, lengths);
                        copier.succeed(holder);
                    } else {
                        copier.fail(holder, self.now);
                    }
                }
            }
            sent
        }

        /// Runs until nothing is left to send, and checks the number of complete copies.
        fn settle(&mut self, written: &Segments) {
            self.now += PAUSE.delay_ms(u32::MAX);
            assert!((0..100).any(|_| self.round(0) + self.round(0) + self.round(0) == 0), "copying never ends");
            for (segment, length) in written {
                let copies = self.machines.values().filter(|(_, disk)| disk.get(segment) == Some(length)).count();
                let wanted = HOLDERS + usize::from(self.machines.contains_key(&segment.origin));
                assert!(copies >= wanted, "{segment} has {copies} copies");
            }
        }
    }

    #[test]
    fn every_file_keeps_its_copies_through_crashes_losses_and_removals() {
        for seed in 0..5 {
            let machine = |n: u8| (PeerId([n; 32]), (Copier::new(PeerId([n; 32])), Segments::new()));
            let (machines, broken) = ((0..6).map(machine).collect(), PeerId([0; 32]));
            let mut world = World { machines, down: BTreeSet::new(), broken, seed: seed << 32, now: 0 };
            let mut written = Segments::new();
            for step in 0..120 {
                let peer = PeerId([1 + world.draw(5) as u8; 32]);
                if world.draw(5) == 0 && !world.down.remove(&peer) {
                    world.down.insert(peer);
                    world.machines.get_mut(&peer).unwrap().0 = Copier::new(peer);
                }
                if !world.down.contains(&peer) {
                    let segment = Segment::new(Lane::new(Scope(None), Class::Changes), peer, step / 10);
                    let length = written.get(&segment).unwrap_or(&0) + 1 + world.draw(100_000);
                    world.machines.get_mut(&peer).unwrap().1.insert(segment.clone(), length);
                    written.insert(segment, length);
                }
                world.round(20);
            }
            world.down.clear();
            world.settle(&written);
            // Every machine that has written is replaced, one after the other.
            for n in 1..6 {
                world.machines.remove(&PeerId([n; 32]));
                world.machines.extend([machine(10 + n)]);
                world.settle(&written);
            }
        }
    }
}
