//! Queries about images: name resolution and the peers that have a layer.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{PeerId, rendezvous};
use crate::base::order::OrderBy;
use crate::brain::{Duty, requests};
use crate::membership::State;
use crate::model::AppSpec;
use crate::view::View;

/// The maximum number of peers returned for one layer.
const HOLDERS_MAX: usize = 4;

impl View<'_> {
    /// Whether any machine has an image of this name.
    pub fn has_image(&self, name: &str) -> bool {
        self.brain.index().stored_image(self.namespace, name).is_some()
    }

    /// The image names that must be resolved at a registry before this spec is deployed. The flag includes names that
    /// already have a digest.
    pub fn names_to_ask(&self, app: &str, spec: &AppSpec, anew: bool) -> BTreeSet<String> {
        requests::names_to_resolve(&self.brain.env, self.namespace, app, spec, anew)
    }

    /// The spec with the given digests, which are keyed by image name. A service without a new digest keeps its old
    /// one.
    pub fn with_told(&self, app: &str, spec: AppSpec, anew: bool, told: &BTreeMap<String, String>) -> AppSpec {
        requests::with_resolved(&self.brain.env, self.namespace, app, spec, anew, told)
    }

    /// Notes that say why a deploy of this resolved spec does not run the newest import of a tag.
    pub fn import_notes(&self, app: &str, spec: &AppSpec) -> Vec<String> {
        requests::import_notes(&self.brain.env, self.namespace, app, spec)
    }

    /// The layers in this machine's records of images, by name and digest.
    pub fn own_image_records(&self) -> BTreeMap<(String, String), Vec<u64>> {
        let images = self.brain.index().images_in(self.namespace);
        let own = images.filter_map(|(name, holders)| Some((name, holders.get(&self.brain.me())?)));
        own.map(|(name, image)| ((name.into(), image.digest.clone()), image.layers.clone())).collect()
    }

    /// Other live peers that have a compressed layer, in any image of the namespace. `ring` is the start of the layer's digest. The
    /// order differs per peer, which spreads the load. Near peers come first.
    pub fn having_layer(&self, ring: u64) -> Vec<PeerId> {
        let me = self.brain.me();
        let images = self.brain.index().images_in(self.namespace).flat_map(|(_, holders)| holders);
        let holders =
            images.filter(|(peer, image)| **peer != me && image.layers.contains(&ring)).map(|(peer, _)| *peer);
        let alive: BTreeSet<PeerId> = holders.filter(|peer| self.brain.members().state(peer) == State::Alive).collect();
        self.near_first(ranked(alive, ring ^ me.ring(), usize::MAX)).into_iter().take(HOLDERS_MAX).collect()
    }

    /// The first `count` live peers for a key, by rendezvous hashing. Peers with the same membership view get the same
    /// result, except that a peer leaves itself out until its first contact.
    pub fn nearest(&self, ring: u64, count: usize) -> Vec<PeerId> {
        self.nearest_among(ring, count, |_| true)
    }

    /// Like [`View::nearest`], among the peers of this machine's site.
    pub fn nearest_in_site(&self, ring: u64, count: usize) -> Vec<PeerId> {
        self.nearest_among(ring, count, |peer| !self.is_far(peer))
    }

    fn nearest_among(&self, ring: u64, count: usize, is_wanted: impl Fn(&PeerId) -> bool) -> Vec<PeerId> {
        let env = &self.brain.env;
        let mut chosen = ranked(env.eligible_for(Duty::Pulls).filter(is_wanted), ring, count);
        chosen.retain(|peer| *peer != self.brain.me() || env.acts_as(Some(*peer), self.now.ms));
        chosen
    }

    /// Chooses `count` machines for copies in addition to those on `holders`. The copies span two sites, so that they
    /// survive the loss of one, and no more than two, so that they cross a slow link only once.
    pub(super) fn machines_for_copies(
        &self,
        holders: &[PeerId],
        candidates: impl IntoIterator<Item = PeerId>,
        ring: u64,
        count: usize,
    ) -> Vec<PeerId> {
        let index = self.brain.index();
        if !index.spreads_over_sites() {
            return ranked(candidates, ring, count);
        }
        let (mut rest, mut chosen) = (ranked(candidates, ring, usize::MAX), Vec::new());
        let mut sites: BTreeSet<&str> = holders.iter().map(|peer| index.site_of(peer)).collect();
        while chosen.len() < count && !rest.is_empty() {
            let is_best = |peer: &PeerId| sites.contains(index.site_of(peer)) == (sites.len() > 1);
            let peer = rest.remove(rest.iter().position(is_best).unwrap_or(0));
            sites.insert(index.site_of(&peer));
            chosen.push(peer);
        }
        chosen
    }
}

pub(super) fn ranked(peers: impl IntoIterator<Item = PeerId>, ring: u64, count: usize) -> Vec<PeerId> {
    let mut peers: Vec<PeerId> = peers.into_iter().collect();
    peers.order_by_cached_key(|peer| std::cmp::Reverse((rendezvous(ring, peer.ring()), *peer)));
    peers.truncate(count);
    peers
}
