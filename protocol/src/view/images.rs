//! Images: what their names mean, and who has what they are made of.

use std::collections::{BTreeMap, BTreeSet};

use super::View;
use crate::base::ids::{PeerId, rendezvous};
use crate::membership::State;
use crate::model::AppSpec;

/// The most machines that are named for one layer.
const HOLDERS_MAX: usize = 4;

impl View<'_> {
    /// Whether any machine has an image of this name.
    pub fn has_image(&self, name: &str) -> bool {
        self.brain.index().image_name(name).is_some()
    }

    /// Names of images that a registry is to be asked for before an app is deployed so; `anew`: also those that it has.
    pub fn names_to_ask(&self, app: &str, spec: &AppSpec, anew: bool) -> BTreeSet<String> {
        self.brain.names_to_resolve(app, spec, anew)
    }

    /// The app with the digests that registries `told`, by the names of images. A service without one keeps what it has.
    pub fn with_told(&self, app: &str, spec: AppSpec, anew: bool, told: &BTreeMap<String, String>) -> AppSpec {
        self.brain.with_resolved(app, spec, anew, told)
    }

    /// Other machines that have a packed layer, whatever image it is in there; `ring` begins its digest. Each machine asks
    /// others first.
    pub fn having_layer(&self, ring: u64) -> Vec<PeerId> {
        let me = self.brain.me();
        let images = self.brain.index().images.values().flatten();
        let holders =
            images.filter(|(peer, image)| **peer != me && image.layers.contains(&ring)).map(|(peer, _)| *peer);
        let alive: BTreeSet<PeerId> = holders.filter(|peer| self.brain.members().state(peer) == State::Alive).collect();
        ranked(alive, ring ^ me.ring(), HOLDERS_MAX)
    }

    /// The first `count` live machines for a place on the ring: all that see the same machines reckon the same.
    pub fn nearest(&self, ring: u64, count: usize) -> Vec<PeerId> {
        ranked(self.brain.members().live(), ring, count)
    }
}

fn ranked(peers: impl IntoIterator<Item = PeerId>, ring: u64, count: usize) -> Vec<PeerId> {
    let mut peers: Vec<PeerId> = peers.into_iter().collect();
    peers.sort_by_cached_key(|peer| std::cmp::Reverse((rendezvous(ring, peer.ring()), *peer)));
    peers.truncate(count);
    peers
}
