//! The broadcast tree: decides which links carry whole frames and which carry only announcements.
//!
//! Frames are pushed immediately over *eager* links. *Lazy* links carry only batched sequence numbers. A peer that
//! finds a frame missing requests it and makes the link eager again. All links start eager. Each peer counts the
//! duplicates per link, and both ends make a link lazy if it delivers too many. The eager links converge on little more
//! than a spanning tree that serves every sender.
//!
//! This is Plumtree (Leitão, Pereira and Rodrigues, *Epidemic Broadcast Trees*, 2007), with two changes. A link is
//! pruned for its share of duplicates instead of a single one, and the last two eager links are never pruned.
//! Concurrent pruning therefore does not partition the tree, and one lost message does not lose a frame.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;

/// Number of frames, over all links, between evaluations.
const EVALUATION_FRAMES: u32 = 64;
/// Minimum time between a graft or prune and the next evaluation, in ms. The change needs time to take effect.
const QUIET_MS: u64 = 1_000;
/// The same time for a peer with more than [`EAGER_FEW`] eager links. It receives each frame several times, and a wrong
/// prune is unlikely to cut it off.
const QUIET_MANY_MS: u64 = 100;
const EAGER_FEW: usize = 4;
/// How long a grafted link stays eager, in ms.
const GRAFTED_MS: u64 = 10_000;
/// A link that delivered fewer frames is not evaluated.
const ITEMS_MIN: u32 = 6;
/// Minimum number of eager links.
const EAGER_MIN: usize = 2;

/// The persistent connections, each eager or lazy.
#[derive(Debug, Default)]
pub(super) struct Tree {
    links: BTreeMap<PeerId, Link>,
    items: u32,
    /// The time of the last graft or prune.
    changed_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    lazy: bool,
    news: u32,
    again: u32,
    /// The time until which the link stays eager.
    kept_ms: u64,
}

impl Link {
    /// Whether more than a third of the link's frames were duplicates.
    fn is_useless(&self) -> bool {
        self.news + self.again >= ITEMS_MIN && 3 * self.again > self.news + self.again
    }
}

impl Tree {
    pub fn up(&mut self, peer: PeerId) {
        self.links.insert(peer, Link::default());
    }

    /// Removes a link. If too few eager links remain, grafts a lazy one and returns it.
    pub fn down(&mut self, now_ms: u64, peer: &PeerId) -> Option<PeerId> {
        self.links.remove(peer)?;
        if self.eager().count() >= EAGER_MIN {
            return None;
        }
        let spare = self.lazy().next()?;
        self.graft(now_ms, &spare);
        Some(spare)
    }

    /// All links, eager or lazy.
    pub fn links(&self) -> impl Iterator<Item = PeerId> {
        self.links.keys().copied()
    }

    pub fn eager(&self) -> impl Iterator<Item = PeerId> {
        self.links.iter().filter(|(_, link)| !link.lazy).map(|(peer, _)| *peer)
    }

    pub fn lazy(&self) -> impl Iterator<Item = PeerId> {
        self.links.iter().filter(|(_, link)| link.lazy).map(|(peer, _)| *peer)
    }

    /// Makes a link eager.
    pub fn graft(&mut self, now_ms: u64, peer: &PeerId) {
        if let Some(link) = self.links.get_mut(peer) {
            *link = Link { kept_ms: now_ms + GRAFTED_MS, ..Link::default() };
            self.changed_ms = Some(now_ms);
        }
    }

    /// Makes a link lazy at the other end's request. Returns `false` if too few eager links would remain.
    pub fn pruned(&mut self, now_ms: u64, peer: &PeerId) -> bool {
        let is_spare = self.eager().filter(|other| other != peer).count() >= EAGER_MIN;
        if is_spare {
            self.prune(now_ms, peer);
        }
        is_spare
    }

    fn prune(&mut self, now_ms: u64, peer: &PeerId) {
        if let Some(link) = self.links.get_mut(peer) {
            *link = Link { lazy: true, ..Link::default() };
            self.changed_ms = Some(now_ms);
        }
    }

    /// Whether the last graft or prune has had time to take effect.
    fn has_settled(&self, now_ms: u64) -> bool {
        let quiet_ms = if self.eager().count() > EAGER_FEW { QUIET_MANY_MS } else { QUIET_MS };
        self.changed_ms.is_none_or(|changed_ms| changed_ms + quiet_ms <= now_ms)
    }

    /// Counts a new or duplicate frame on a link. If an evaluation is due, prunes the least useful link and returns it.
    pub fn brought(&mut self, now_ms: u64, peer: &PeerId, is_news: bool) -> Option<PeerId> {
        let link = self.links.get_mut(peer)?;
        let count = if is_news { &mut link.news } else { &mut link.again };
        *count = count.saturating_add(1);
        self.items = self.items.saturating_add(1);
        if self.items < EVALUATION_FRAMES || !self.has_settled(now_ms) {
            return None;
        }
        self.items = 0;
        // A peer that pushes over a lazy link has missed the prune message, and gets it again.
        let is_spare = self.eager().count() > EAGER_MIN;
        let able = |link: &Link| link.lazy || is_spare && link.kept_ms <= now_ms;
        let judged = self.links.iter().filter(|(_, link)| link.is_useless() && able(link));
        let worst = judged.max_by_key(|(_, link)| link.again * 1000 / (link.news + link.again)).map(|(peer, _)| *peer);
        for link in self.links.values_mut() {
            (link.news, link.again) = (0, 0);
        }
        if let Some(peer) = &worst {
            self.prune(now_ms, peer);
        }
        worst
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u8) -> PeerId {
        PeerId([n; 32])
    }

    fn tree(links: u8) -> Tree {
        let mut tree = Tree::default();
        (1..=links).for_each(|n| tree.up(peer(n)));
        tree
    }

    #[test]
    fn redundant_links_are_pruned_until_two_remain() {
        let mut tree = tree(6);
        let mut pruned = Vec::new();
        for round in 0..1_000 {
            // The first link always delivers first, and the others deliver duplicates.
            let eager: Vec<PeerId> = tree.eager().collect();
            for link in eager {
                let first = link == peer(1);
                pruned.extend(tree.brought(round * 10, &link, first));
            }
        }
        assert_eq!(pruned.len(), 4);
        assert!(!pruned.contains(&peer(1)) && tree.eager().count() == 2 && tree.lazy().count() == 4);
    }

    #[test]
    fn link_with_mostly_new_frames_stays_eager() {
        let mut tree = tree(3);
        for n in 0..600u32 {
            let by = peer(1 + (n % 3) as u8);
            assert_eq!(tree.brought(u64::from(n) * 10, &by, n % 4 > 0), None);
        }
    }

    #[test]
    fn lost_eager_link_is_replaced() {
        let mut tree = tree(4);
        tree.prune(0, &peer(1));
        tree.prune(0, &peer(2));
        assert_eq!(tree.down(0, &peer(3)), Some(peer(1)));
        assert_eq!(tree.down(0, &peer(3)), None);
        assert_eq!(tree.down(0, &peer(2)), None);
        assert!(!tree.pruned(0, &peer(1)), "the last two eager links must stay");
        assert_eq!(tree.eager().collect::<Vec<_>>(), [peer(1), peer(4)]);
    }
}
