//! The primary's choice of the machines that store a volume.
//!
//! It ranks the present members and the eligible machines, and adds the best ones. It drops the other members only when
//! all of the best are in sync, so a replacement, a move and a lower number of copies follow one rule.
//!
//! A member that cannot mount the volume still has good data. It only ranks lower, so it stays unless another machine
//! takes its place.

use std::collections::{BTreeMap, BTreeSet};

use super::Review;
use super::own::Subject;
use crate::base::ids::PeerId;
use crate::base::injected_bug::CopyBug;
use crate::brain::env::Env;
use crate::brain::rules::CopyGroup;
use crate::brain::volumes;
use crate::ledger::index::copies::BlockVolume;
use crate::membership::State;
use crate::model::copies::Fault;
use crate::model::copy_records::{Layout, MEMBERS_MAX};

/// How long a copy may be down or out of sync before it is replaced, in ms.
const LOST_MS: u64 = 600_000;
/// How long a chosen machine may take to record its copy, in ms.
const ACCEPT_MS: u64 = 20_000;
/// How long a machine that has not done so, or whose copy was replaced, gets no new one, in ms.
const AVOID_MS: u64 = 300_000;
/// How long a member may be unable to mount before it is replaced, in ms. Its machine tries several times meanwhile.
const UNMOUNTABLE_MS: u64 = 35_000;

/// What the primary remembers about other machines. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Since when each member has been neither in sync nor catching up.
    unwell_ms: BTreeMap<PeerId, u64>,
    /// Since when each member has been unable to mount the volume.
    unmountable_ms: BTreeMap<PeerId, u64>,
    avoided_until_ms: BTreeMap<PeerId, u64>,
}

impl Timers {
    /// Adds and drops members. Returns the events.
    pub(super) fn choose_members(
        &mut self,
        env: &Env,
        review: &mut Review,
        group: &CopyGroup<'_>,
        subject: &Subject<'_>,
        layout: &mut Layout,
    ) -> Vec<String> {
        let (me, now, block) = (env.cx.me(), env.cx.now().ms, subject.block);
        let before = layout.members.clone();
        self.avoided_until_ms.retain(|_, until_ms| !review.is_due(env, *until_ms));
        let lost = self.review_members(env, review, group, block, layout);
        let unmountable = self.review_mounts(env, review, layout);
        let is_eligible = |peer: &PeerId| {
            block.record(peer).is_none()
                && !self.avoided_until_ms.contains_key(peer)
                && group.obstacle(layout.size, peer).is_none()
        };
        let chosen = choose(env, group, block, layout, &lost, &unmountable, is_eligible);
        // The machine that takes over next needs a copy in addition to those.
        let target = volumes::move_of(env, &subject.volume.id).map(|(_, record)| record.to);
        let next = target.or_else(|| group.home(None)).filter(|peer| *peer != me && !lost.contains(peer));
        let next = next.filter(|peer| layout.members.contains(peer) || is_eligible(peer));
        if target.is_some_and(|target| next == Some(target) && !layout.members.contains(&target)) {
            layout.leaving = Some(me);
        }
        for peer in next.iter().chain(&chosen) {
            if layout.members.len() < MEMBERS_MAX {
                layout.members.insert(*peer);
            }
        }
        // A machine that has the current layout is not about to delete its copy for an earlier one.
        let is_confirmed = |peer: &PeerId| {
            let is_informed = block.copy(peer).is_some_and(|record| record.layout.rank() == block.layout().rank());
            is_informed && group.is_ready(block, peer) || env.cx.has_copy_bug(CopyBug::DropEarly)
        };
        let is_complete = next.is_none() && block.is_serving() && chosen.iter().all(is_confirmed);
        let is_bloated = layout.members.len() > usize::from(layout.granted) + 1;
        let is_surplus = |peer: &PeerId| is_complete || is_bloated && lost.contains(peer) && !block.is_in_sync(peer);
        layout.members.retain(|peer| chosen.contains(peer) || next == Some(*peer) || !is_surplus(peer));
        layout.leaving =
            layout.leaving.filter(|peer| layout.members.contains(peer) && (*peer != me || target.is_some()));
        self.avoided_until_ms.extend(lost.difference(&layout.members).map(|peer| (*peer, now + AVOID_MS)));
        if !layout.members.is_subset(&before) {
            review.by(now + ACCEPT_MS);
        }
        let name = |peer: &PeerId| env.state.machine_name(peer);
        let added = layout.members.difference(&before).map(|peer| format!("gets a copy on {}", name(peer)));
        let dropped = before.difference(&layout.members).filter(|peer| block.copy(peer).is_some());
        added.chain(dropped.map(|peer| format!("drops its copy on {}", name(peer)))).collect()
    }

    /// The members that are due for replacement because they cannot mount the volume.
    fn review_mounts(&mut self, env: &Env, review: &mut Review, layout: &Layout) -> BTreeSet<PeerId> {
        let earlier = std::mem::take(&mut self.unmountable_ms);
        let mut due = BTreeSet::new();
        for peer in layout.members.iter().filter(|peer| !env.state.can_mount(peer)) {
            let since_ms = earlier.get(peer).copied().unwrap_or(env.cx.now().ms);
            self.unmountable_ms.insert(*peer, since_ms);

            // A drain waits for the replacement.
            if env.state.is_draining(&env.cx.me()) || review.is_due(env, since_ms + UNMOUNTABLE_MS) {
                due.insert(*peer);
            }
        }
        due
    }

    /// Removes the members that store nothing of use. Returns those that are due for replacement.
    fn review_members(
        &mut self,
        env: &Env,
        review: &mut Review,
        group: &CopyGroup<'_>,
        block: &BlockVolume,
        layout: &mut Layout,
    ) -> BTreeSet<PeerId> {
        let (me, now, members) = (env.cx.me(), env.cx.now().ms, env.peers.members());
        let (earlier, mut lost) = (std::mem::take(&mut self.unwell_ms), BTreeSet::new());
        let is_resyncing = |peer: &PeerId| block.copy(&me).is_some_and(|own| own.report.resyncing.contains_key(peer));
        for peer in layout.members.clone().into_iter().filter(|peer| *peer != me) {
            let (state, record) = (members.state(&peer), block.record(&peer));
            let down_ms = members.since(&peer).filter(|_| state == State::Down);
            let since_ms = earlier.get(&peer).copied().or(down_ms).unwrap_or(now);
            let is_useless = match record {
                _ if env.state.index().departed.contains_key(&peer) => true,
                None if review.is_due(env, since_ms + ACCEPT_MS) => {
                    self.avoided_until_ms.insert(peer, now + AVOID_MS);
                    true
                }
                // Its record may be on its way, together with the space that it has reserved.
                None => state > State::Suspect || env.state.lacks_copy_support(&peer).is_some(),
                Some(record) if record.report.fault == Some(Fault::Missing) && block.is_serving() => {
                    // Without another machine, the copy is built there again.
                    self.avoided_until_ms.insert(peer, now + ACCEPT_MS);
                    true
                }
                Some(record) => record.is_dropped,
            };
            // No copy can catch up while the primary does not serve.
            let is_sound = state <= State::Suspect && record.is_some_and(|record| record.report.fault.is_none());
            if is_useless {
                layout.members.remove(&peer);
            } else if !(group.is_ready(block, &peer) || is_sound && (is_resyncing(&peer) || !block.is_serving())) {
                self.unwell_ms.insert(peer, since_ms);
                lost.extend(review.is_due(env, since_ms + LOST_MS).then_some(peer));
            }
        }
        lost
    }
}

/// The best machines for the granted copies, including this one. There may be fewer. Every flush waits for all copies,
/// so they prefer this site.
fn choose(
    env: &Env,
    group: &CopyGroup<'_>,
    block: &BlockVolume,
    layout: &Layout,
    lost: &BTreeSet<PeerId>,
    unmountable: &BTreeSet<PeerId>,
    is_eligible: impl Fn(&PeerId) -> bool,
) -> BTreeSet<PeerId> {
    let (me, index) = (env.cx.me(), env.state.index());

    // A primary that cannot mount the volume fills one more copy, if it has none to hand over to.
    let needs_successor = !group.can_serve(&me) && !group.has_able_successor(block) && group.pinned_by(block).is_none();
    let count = usize::from(layout.granted) + usize::from(needs_successor);

    let flaws = |peer: &PeerId| {
        [
            lost.contains(peer),
            layout.leaving == Some(*peer),
            group.cannot_run(peer).is_some() || unmountable.contains(peer),
            env.state.is_pooled(peer),
        ]
    };
    let leading = group.blocks().first().map_or(&layout.members, |(_, first)| &first.layout().members);
    let others = layout.members.iter().copied().filter(|peer| *peer != me);
    // Only a volume that lacks copies pays for a look at every machine.
    let outsiders: Vec<PeerId> = match others.clone().filter(|peer| flaws(peer) == [false; 4]).count() + 1 < count {
        true => env.peers.members().live().collect(),
        false => leading.iter().copied().collect(),
    };
    let outsiders = outsiders.into_iter().filter(|peer| !layout.members.contains(peer) && is_eligible(peer));
    let rank = |peer: PeerId| {
        let without = || group.blocks().iter().filter(|(_, other)| !other.layout().members.contains(&peer));
        let bytes = without().fold(0u64, |sum, (_, other)| sum.saturating_add(other.layout().size));
        let standing = (!leading.contains(&peer), !layout.members.contains(&peer), !group.is_ready(block, &peer));
        let load = (group.is_crowded(&peer), index.volumes.of(&peer).count());
        ((flaws(&peer), standing, without().count(), bytes > group.free_disk(&peer)), load, peer)
    };
    let mut pool: Vec<_> = others.chain(outsiders).map(rank).collect();
    let rack = |peer: &PeerId| index.machines.get(peer).and_then(|machine| machine.labels.get("rack"));
    let mut chosen = BTreeSet::from([me]);
    while chosen.len() < count {
        let shares_rack = |peer: &PeerId| rack(peer).is_some() && chosen.iter().any(|other| rack(other) == rack(peer));
        let best = pool
            .iter()
            .enumerate()
            .min_by_key(|(_, (merit, load, peer))| (*merit, index.are_far(&me, peer), shares_rack(peer), *load, *peer));
        let Some((at, _)) = best else { break };
        chosen.insert(pool.swap_remove(at).2);
    }
    chosen
}
