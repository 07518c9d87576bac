//! How a full copy frees the space that the primary has discarded.
//!
//! A full copy follows no stream, so it misses the discards that would give it room. It therefore walks over its image,
//! asks the primary which blocks hold zeros, and discards those. An answer may be outdated when it arrives. That is
//! harmless, because a discard marks its region, and the resync compares it.
//!
//! The result is a state that the volume never had, so the copy first records that it is inconsistent. Its older state
//! would be the last resort if the primary were lost. A copy that still has one therefore counts in a first pass, and
//! gives it up only for enough space to begin the resync.

use std::ops::Range;

use rialto_data::base::ids::PeerId;

use crate::links::unexpected;
use crate::message::{Message, Regions, VERSION_HOLES};
use crate::mirror::{RETRY_MS, Trouble};
use crate::store::{self, BLOCK, Disk};
use crate::{InjectedBug, LinkId, Mirror};

/// The pause between two questions of a pass, which limits the load on the primary.
const PAUSE_MS: u64 = 100;

/// A full copy's pass over its image.
#[derive(Default)]
pub(crate) struct HoleSearch {
    /// Where the pass continues.
    offset: u64,
    /// The link on which the question about `offset` is unanswered.
    asked_on: Option<LinkId>,
    ask_at: u64,
    /// The bytes that the pass could have freed so far.
    counted: u64,
    /// Whether the previous pass has counted enough, so that this one frees it.
    has_enough: bool,
}

impl<D: Disk> Mirror<D> {
    /// Whether this is the primary, and another copy has a fault. If that is a full disk, a trim may give it room.
    pub fn wants_trim(&self) -> bool {
        self.primary.is_some() && self.sees_fault()
    }

    /// The primary that this copy may ask, and the link to it. `None` unless the copy is full and out of sync.
    fn hole_source(&self) -> Option<(PeerId, LinkId)> {
        let is_full = matches!(self.trouble, Some(Trouble::Full { .. }));
        // An in-sync copy may have to take over, and so may one whose own swap is under way.
        if !is_full || self.is_in_sync() || self.register.proposed().is_some() || self.is_leaving() {
            return None;
        }

        let primary = self.saved.register.as_ref()?.primary;
        let link = self.links.open.get(&primary)?;
        let status = link.status.as_ref()?;
        let is_current = status.is_primary && status.register == self.saved.register;
        (is_current && link.version >= VERSION_HOLES).then_some((primary, link.id))
    }

    /// The part of the image that a question about `offset` covers. It has at most 256 MiB in the standard layout.
    fn hole_window(&self, offset: u64) -> Range<u64> {
        let layout = self.store.layout();
        let end = offset.saturating_add(layout.region * layout.region_chunks());
        offset.min(self.store.size())..end.min(self.store.size())
    }

    /// Asks the primary about the next part of the image that occupies space, if that is due.
    pub(crate) fn search_holes(&mut self) -> store::Result<()> {
        if self.trouble.is_none() {
            self.holes = HoleSearch::default();
        }
        let Some((primary, link)) = self.hole_source() else { return Ok(()) };
        if self.holes.asked_on == Some(link) || self.now < self.holes.ask_at {
            return Ok(());
        }

        match self.store.next_data(self.holes.offset)?.filter(|start| *start < self.store.size()) {
            Some(start) => {
                self.holes.offset = start / BLOCK * BLOCK;
                self.holes.asked_on = Some(link);
                self.send(primary, &Message::FindHoles { offset: self.holes.offset });
            }
            None => self.holes = HoleSearch { ask_at: self.now + RETRY_MS, ..HoleSearch::default() },
        }
        Ok(())
    }

    /// Answers a full copy. Every question gets an answer, which names no block if the copy must keep its data.
    pub(crate) fn on_find_holes(&mut self, peer: PeerId, offset: u64) -> store::Result<()> {
        if !offset.is_multiple_of(BLOCK) {
            return Err(unexpected("offset"));
        }

        // A pending swap may name the copy as in sync without its knowledge.
        let may_free = self.primary.is_some() && self.saved.is_whole && !self.is_required(peer);
        let zeros = if may_free { self.store.zero_blocks(self.hole_window(offset))? } else { Default::default() };
        self.send(peer, &Message::Holes { offset, blocks: Regions::of(&zeros) });
        Ok(())
    }

    /// Counts or frees the blocks in which the primary has zeros.
    pub(crate) fn on_holes(&mut self, link: LinkId, offset: u64, blocks: &Regions) -> store::Result<()> {
        let was_asked = self.holes.asked_on.take_if(|asked_on| *asked_on == link).is_some();
        let is_from_source = self.hole_source().is_some_and(|(_, source)| source == link);
        if !was_asked || !is_from_source || offset != self.holes.offset {
            return Ok(());
        }

        let window = self.hole_window(offset);
        let ranges = self.store.freeable(offset, &blocks.to_set((window.end - window.start) / BLOCK))?;
        self.holes.offset = window.end;
        self.holes.ask_at = self.now + PAUSE_MS;
        if ranges.is_empty() {
            return Ok(());
        }

        if self.saved.has_data() && !self.holes.has_enough {
            self.holes.counted += ranges.iter().map(|range| range.end - range.start).sum::<u64>();
            if self.holes.counted >= self.store.missing_room()? || self.has_bug(InjectedBug::FreeInVain) {
                self.holes = HoleSearch { has_enough: true, ..HoleSearch::default() };
            }
            return Ok(());
        }

        if self.saved.has_data() && !self.has_bug(InjectedBug::OfferFreed) {
            self.saved.is_inconsistent = true;
            self.must_decide = true;
            self.save()?;
        }
        self.store.free(&ranges)
    }
}
