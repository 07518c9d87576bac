//! Creates and spreads each peer's signed clock report. Messages and actions call these reports `Vitals`.
//!
//! A peer creates a report periodically and when its clock is set. Each hop announces it, and a peer that lacks it
//! requests it once. Reports are never pushed, because nothing waits for them, and they are never stored on disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Gossip, gather_ms};
use crate::action::Action;
use crate::base::ids::{PeerId, PeerIx};
use crate::base::time::Now;
use crate::brain::agent::Agent;
use crate::brain::context::Context;
use crate::brain::env::{CLOCK_TOLERANCE_MS, Env, MATURITY_MS_MAX, Peers, maturity_ms};
use crate::brain::state::State;
use crate::effect::BadInput;
use crate::ledger::clock_report::SignedClockReport;
use crate::ledger::index::ReceivedClockReport;
use crate::ledger::record::Signature;
use crate::model::ClockReport;
use crate::wire::{Have, Message};

/// Interval between clock reports, in ms. It is longer in large clusters; see [`REPORT_MS_PER_PEER`].
const REPORT_MS: u64 = 10_000;
/// The same interval per cluster member, in ms.
const REPORT_MS_PER_PEER: u64 = 40;
/// Minimum interval before a clock change triggers a new report, in ms.
const REPORT_MS_MIN: u64 = 2_000;
/// Number of peers whose clock reports are announced with an anti-entropy exchange.
const EXCHANGED: usize = 256;
/// Maximum number of clock reports in one message.
const REPORTS_MAX: usize = 256;
/// Approximate encoded size of one clock report without image names.
const REPORT_BYTES: usize = 512;
/// Maximum size of the clock reports in one message.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Delay before an unanswered request is repeated, in ms.
const ASK_AGAIN_MS: u64 = 2_000;
/// Maximum number of image names in one clock report.
const IMAGES_MAX: usize = 64;
/// Versions beyond this wall-clock time, the year 3000, are implausible. In ms.
const CLOCK_MS_MAX: u64 = 32_503_680_000_000;
/// Minimum interval between accepted clock reports of one peer, in ms.
const TAKEN_MS: u64 = 500;

/// The state of creating, announcing and requesting clock reports.
#[derive(Debug, Default)]
pub(super) struct ClockReports {
    due_ms: u64,
    /// The clocks at the time of the last report.
    shown: Now,
    /// A report that waits for its signature.
    unsigned: Option<ClockReport>,
    counter: u64,
    /// The wall-clock time of this start in ms, raised if necessary to exceed the versions of earlier runs.
    started: u64,
    /// Versions to announce with the next flush, by ring position.
    fresh: BTreeMap<u64, u64>,
    /// The time of the last request, by ring position.
    asked: BTreeMap<u64, u64>,
    /// The version held for each peer, by ledger index; 0 means none. About ten peers announce each version, and this
    /// lookup is the only cost of a repeated announcement.
    ages: Vec<u64>,
}

impl ClockReports {
    pub fn new(now: Now) -> Self {
        Self { started: now.wall, due_ms: now.ms, shown: now, ..Self::default() }
    }

    /// The time at which the next report is due.
    pub fn deadline(&self) -> u64 {
        self.due_ms
    }

    /// Whether the wall clock was set since the last report.
    fn is_set(&self, now: Now) -> bool {
        let passed_ms = now.ms - self.shown.ms;
        passed_ms >= REPORT_MS_MIN && now.wall.abs_diff(self.shown.wall.saturating_add(passed_ms)) > CLOCK_TOLERANCE_MS
    }

    /// The version held for a peer; 0 means none.
    fn age(&self, peer: PeerIx) -> u64 {
        self.ages.get(peer.at()).copied().unwrap_or(0)
    }

    fn held(&mut self, peer: PeerIx, age: u64) {
        if self.ages.len() <= peer.at() {
            self.ages.resize(peer.at() + 1, 0);
        }
        self.ages[peer.at()] = age;
    }

    /// Makes the first clock report due as soon as the machine has a record. In a large cluster, other peers would
    /// otherwise wait minutes for it.
    pub fn described(&mut self, now_ms: u64) {
        if self.counter == 0 {
            self.due_ms = now_ms;
        }
    }
}

/// The interval between clock reports in a cluster of this size, in ms.
pub(in crate::brain) fn every_ms(members: usize) -> u64 {
    REPORT_MS.max(members as u64 * REPORT_MS_PER_PEER)
}

/// The version of a clock report, which orders those of one peer. A later start outranks any counter.
pub(super) fn age(vitals: &ClockReport) -> u64 {
    vitals.started.saturating_add(vitals.counter)
}

impl Gossip {
    pub(in crate::brain) fn is_newer(&self, cx: &Context, state: &State, signed: &SignedClockReport) -> bool {
        let held = state.ledger().index_of(&signed.owner).map_or(0, |peer| self.vitals.age(peer));
        signed.owner != cx.me() && held < age(&signed.vitals)
    }

    /// Takes the versions to announce on all links, up to the limit that receivers read. The rest go with the next
    /// flush.
    pub(super) fn fresh_reports(&mut self, cx: &Context, peers: &Peers) -> Vec<(u64, u64)> {
        let fresh = &mut self.vitals.fresh;
        let next = fresh.keys().nth(REPORTS_MAX).copied();
        let rest = next.map(|next| fresh.split_off(&next)).unwrap_or_default();
        let now = std::mem::replace(fresh, rest);
        if next.is_some() {
            self.gather(cx.now().ms, peers.members().live_count());
        }
        now.into_iter().collect()
    }

    /// Requests the announced clock reports that are newer than those held, from the first peer that announces them.
    pub(super) fn request_reports(&mut self, cx: &mut Context, state: &State, from: PeerId, there: &[(u64, u64)]) {
        let (now, me) = (cx.now().ms, cx.me().ring());
        let mut want = Vec::new();
        for (ring, age) in there.iter().take(REPORTS_MAX) {
            if *ring == me {
                self.supersede_own_report(cx, *age);
                continue;
            }
            // Most versions are already held, and most others are already requested, so check those cases first.
            let newer = state.ledger().peer_at(*ring).filter(|(_, peer)| self.vitals.age(*peer) < *age);
            let asked = &mut self.vitals.asked;
            let is_due = || asked.get(ring).is_none_or(|asked_ms| asked_ms + ASK_AGAIN_MS <= now);
            if newer.is_some_and(|(owner, _)| is_due() && state.ledger().is_admitted(owner)) {
                asked.insert(*ring, now);
                want.push(*ring);
            }
        }
        if !want.is_empty() {
            cx.send(from, Message::Want(want));
        }
    }

    /// Handles an announcement of this peer's own report. A version above the current one means that the clock was set
    /// back before this start. The version is raised, or other peers would ignore new clock reports.
    fn supersede_own_report(&mut self, cx: &Context, age: u64) {
        let reports = &mut self.vitals;
        let own = reports.started.saturating_add(reports.counter);
        if age > own && age < CLOCK_MS_MAX {
            reports.started = age;
            reports.due_ms = cx.now().ms;
        }
    }

    pub(in crate::brain) fn clock_report_tick(&mut self, env: &mut Env, agent: &Agent) {
        if self.vitals.due_ms <= env.cx.now().ms || self.vitals.is_set(env.cx.now()) {
            // Add jitter, because all machines may have started together. The second report is spread over a whole
            // interval.
            let every_ms = every_ms(env.peers.members().live_count());
            let (least, span) = match self.vitals.counter {
                0 => (every_ms / 4, every_ms),
                _ => (every_ms * 3 / 4, every_ms / 2),
            };
            self.vitals.due_ms = env.cx.now().ms + least + env.cx.draw() % span;
            self.create_report(env, agent);
        }
    }

    /// Makes a report due immediately, because the disk has filled up or has space again.
    pub(in crate::brain) fn report_disk_change(&mut self, env: &Env) {
        self.vitals.due_ms = env.cx.now().ms;
    }

    fn create_report(&mut self, env: &mut Env, agent: &Agent) {
        if agent.bidder().capacity.0.is_empty() {
            return;
        }
        self.vitals.counter += 1;
        self.vitals.shown = env.cx.now();
        let majority_ms = env.peers.majority_offset_ms(env.cx.now());
        let mut vitals = ClockReport {
            started: self.vitals.started,
            counter: self.vitals.counter,
            at: env.cx.now().wall,
            ahead_ms: Some(majority_ms.saturating_neg()).filter(|ahead_ms| *ahead_ms != 0),
            ..ClockReport::default()
        };
        if agent.is_disk_full() {
            vitals.mark_disk_full();
        }
        if let Some(bytes) = agent.disk_free() {
            vitals.set_disk_free(bytes);
        }
        if let Some(bytes) = agent.volume_disk_free() {
            vitals.set_volume_disk_free(bytes);
        }
        self.vitals.unsigned = Some(vitals.clone());
        env.cx.emit(Action::SignVitals { vitals });
    }

    pub(in crate::brain) fn report_signed(&mut self, env: &mut Env, counter: u64, signature: Signature) {
        let unsigned = &mut self.vitals.unsigned;
        let Some(vitals) = unsigned.take_if(|vitals| vitals.counter == counter) else { return };
        let signed = Arc::new(SignedClockReport::new(env.cx.me(), vitals, signature));
        self.accept_report(env, signed);
    }

    /// Stores a clock report and announces it with the next flush.
    fn accept_report(&mut self, env: &mut Env, signed: Arc<SignedClockReport>) {
        self.gather(env.cx.now().ms, env.peers.members().live_count());
        let ring = signed.owner.ring();
        self.vitals.asked.remove(&ring);
        self.vitals.fresh.insert(ring, age(&signed.vitals));
        if let Some(peer) = env.state.ledger().index_of(&signed.owner) {
            self.vitals.held(peer, age(&signed.vitals));
        }
        let owner = signed.owner;
        // Batching delays differ between one report and the next.
        let late_ms = 2 * gather_ms(env.peers.members().live_count());
        let (shows, ahead_ms, is_disk_full) = (signed.vitals.at, signed.vitals.ahead_ms, signed.vitals.is_disk_full());
        let before = env.state.record_clock_report(owner, ReceivedClockReport { signed, read_ms: env.cx.now().ms });
        if before.as_ref().is_some_and(|before| before.signed.vitals.is_disk_full()) != is_disk_full {
            env.dirty.notify_machines();
        }
        let has_new_offset = before.as_ref().and_then(|before| before.signed.vitals.ahead_ms) != ahead_ms;
        let believed = before.map_or(env.cx.now().wall, |heard| heard.wall(env.cx.now().ms));
        // A clock change alters the apparent age of the machine's incarnation, which can change the steward assignment.
        let Some(machine) = env.state.index().machines.get(&owner) else { return };
        let maturity = maturity_ms(machine, shows);
        if maturity.abs_diff(maturity_ms(machine, believed)) > (CLOCK_TOLERANCE_MS + late_ms).into()
            || has_new_offset && maturity < MATURITY_MS_MAX.into()
        {
            env.assignment.members_changed();
        }
    }

    pub(in crate::brain) fn take_reports(&mut self, env: &mut Env, from: PeerId, all: Vec<Arc<SignedClockReport>>) {
        for signed in all.into_iter().take(REPORTS_MAX) {
            if signed.vitals.images.len() > IMAGES_MAX {
                env.cx.report(Some(from), BadInput::Malformed);
            } else if age(&signed.vitals) == 0 {
                env.cx.report(Some(signed.owner), BadInput::Unreadable);
            } else if self.is_newer(&env.cx, &env.state, &signed)
                && env.state.ledger().is_admitted(&signed.owner)
                && !is_too_soon(env, &signed.owner)
            {
                self.accept_report(env, signed);
            }
        }
    }
}

/// Whether an owner's last report arrived too recently to accept a new one.
fn is_too_soon(env: &Env, owner: &PeerId) -> bool {
    env.state.index().vitals.get(owner).is_some_and(|heard| env.cx.now().ms < heard.read_ms + TAKEN_MS)
}

pub(in crate::brain) fn send_reports(env: &mut Env, from: PeerId, rings: &[u64]) {
    let held = |ring: &u64| env.state.index().vitals.get(env.state.ledger().peer_at(*ring)?.0);
    let held = rings.iter().take(REPORTS_MAX).filter_map(held).map(|heard| heard.signed.clone());
    let mut parts: Vec<(usize, Vec<Arc<SignedClockReport>>)> = Vec::new();
    for one in held.collect::<Vec<_>>() {
        let bytes = REPORT_BYTES + one.vitals.images.iter().map(|name| name.len() + 8).sum::<usize>();
        match parts.last_mut().filter(|(sum, _)| sum + bytes <= MESSAGE_BYTES_MAX) {
            Some((sum, part)) => {
                *sum += bytes;
                part.push(one);
            }
            None => parts.push((bytes, vec![one])),
        }
    }
    parts.into_iter().for_each(|(_, part)| env.cx.send(from, Message::Vitals(part)));
}

/// Announces the versions of some clock reports along with an anti-entropy exchange.
pub(super) fn announce_reports(env: &mut Env, peer: PeerId) {
    let known = env.state.index().vitals.len();
    let skip = if known > EXCHANGED { env.cx.draw() as usize % known } else { 0 };
    let some = env.state.index().vitals.values().cycle().skip(skip).take(EXCHANGED.min(known));
    let vitals: Vec<_> = some.map(|heard| (heard.signed.owner.ring(), age(&heard.signed.vitals))).collect();
    if !vitals.is_empty() {
        env.cx.send(peer, Message::Have(Arc::new(Have { frames: Vec::new(), vitals })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_change_triggers_a_new_report() {
        let at = |ms, wall| Now { ms, wall };
        let reports = ClockReports::new(at(1_000, 50_000));
        for (now, is_set) in [
            (at(1_000, 50_000), false),
            (at(9_000, 58_000), false),
            (at(9_000, 58_080), false),
            (at(9_000, 59_100), true),
            (at(9_000, 56_900), true),
            (at(9_000, 3_658_000), true),
            (at(9_000, 0), true),
            (at(2_900, 3_658_000), false),
        ] {
            assert_eq!(reports.is_set(now), is_set, "{now:?}");
        }
    }
}
