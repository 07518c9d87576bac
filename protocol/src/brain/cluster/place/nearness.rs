//! Finds the members that are near enough to share this machine's load. It has no effect on encryption.
//!
//! A rented server has no neighbour on its segment, so it starts a site of its own. Heartbeats measure only some
//! members. Each machine therefore publishes a few that it has found near, and the sites that these connect count as
//! one.

use std::collections::BTreeSet;

use crate::base::ids::PeerId;
use crate::brain::env::{Closeness, Env};
use crate::model::place::{NEAR_MAX, Place};

/// How long after a start the published members stay without a new measurement, in ms.
const MEASURING_MS: u64 = 60_000;

/// The members whose distance differs from what their site suggests.
#[derive(Debug, Default)]
pub(super) struct Nearness {
    /// The near members of other sites.
    pub near: BTreeSet<PeerId>,
    /// The distant members of this site.
    pub distant: BTreeSet<PeerId>,
    /// The monotonic time of the first review, in ms.
    started_ms: Option<u64>,
}

impl Nearness {
    /// Lists near members in the record. Returns the time at which unmeasured ones leave it.
    pub fn publish(&mut self, env: &Env, own: &mut Place) -> Option<u64> {
        let (index, me, now_ms) = (env.state.index(), env.cx.me(), env.cx.now().ms);
        let (measured, until_ms) = (env.closeness(), *self.started_ms.get_or_insert(now_ms) + MEASURING_MS);
        let counts = |peer: &PeerId| {
            let is_member = index.machines.contains_key(peer) && !index.departed.contains_key(peer);
            is_member && index.are_far(&me, peer) && !index.has_named_site(&me) && !index.has_named_site(peer)
        };
        let stays = |peer: &PeerId| measured.get(peer).map_or(now_ms < until_ms, |one| *one <= Closeness::Unclear);
        own.near.retain(|peer| counts(peer) && stays(peer));
        for (peer, _) in measured.iter().filter(|(peer, closeness)| **closeness == Closeness::Near && counts(peer)) {
            let is_new_site = own.near.iter().all(|listed| index.are_far(listed, peer));
            if is_new_site && own.near.len() < NEAR_MAX {
                own.near.push(*peer);
            }
        }
        own.near.iter().any(|peer| !measured.contains_key(peer)).then_some(until_ms)
    }

    /// Follows the records of all members. This machine's own measurements overrule them.
    pub fn derive(&mut self, env: &mut Env) {
        let (index, me, measured) = (env.state.index(), env.cx.me(), env.closeness());
        let mut near = BTreeSet::new();
        if index.has_several_sites() {
            let sites = index.sites_near(index.site_of(&me));
            let others = index.others(me).filter(|(peer, one)| index.are_far(&me, peer) && sites.contains(one.site()));
            let is_refuted = |peer: &PeerId| measured.get(peer).is_some_and(|one| *one >= Closeness::Distant);
            near.extend(others.map(|(peer, _)| *peer).filter(|peer| !is_refuted(peer)));
        }
        // On one segment, a long round trip means a busy host.
        let is_elsewhere = |peer: &PeerId| {
            index.place(&me).zip(index.place(peer)).is_some_and(|(own, theirs)| own.shared(theirs).next().is_none())
        };
        let remote = measured.iter().filter(|(_, closeness)| **closeness == Closeness::Remote).map(|(peer, _)| *peer);
        let distant: BTreeSet<PeerId> = remote.filter(|peer| !index.are_far(&me, peer) && is_elsewhere(peer)).collect();
        if near != self.near || distant != self.distant {
            (self.near, self.distant) = (near, distant);
            env.dirty.notify_machines();
        }
    }
}
