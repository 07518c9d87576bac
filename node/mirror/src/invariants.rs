//! Checks the copy's invariants in debug builds.
//!
//! A copy with an injected bug checks nothing, because the simulator must notice that bug by its effects.

use rialto_data::model::register::Register;

use crate::Mirror;
use crate::roles::FORMAT_EPOCH;
use crate::store::Disk;

impl<D: Disk> Mirror<D> {
    /// Checks what holds between two inputs.
    pub(crate) fn assert_state(&self) {
        if self.bug.is_some() {
            return;
        }

        if let Some(following) = &self.following {
            let link = self.links.open.get(&following.primary).map(|link| link.id);
            debug_assert_eq!(link, Some(following.link), "a stream ends with its link");
        }

        let Some(primary) = &self.primary else {
            debug_assert!(!self.front.is_open, "only the primary serves the device");
            debug_assert!(self.streams().next().is_none(), "only the primary has streams");
            return;
        };

        debug_assert!(self.following.is_none(), "the primary follows no other copy");
        debug_assert!(!self.saved.is_inconsistent, "the primary holds a state that once existed");
        debug_assert!(!self.has_failed(), "a copy whose store has failed is not the primary");

        let named = self.saved.register.as_ref().map(|known| (known.primary, known.epoch));
        debug_assert_eq!(named, Some((self.me, primary.epoch)), "the newest known register names the acting primary");

        if let Some(next) = self.register.proposed() {
            debug_assert!(
                next.in_sync.iter().all(|peer| *peer == self.me || self.is_required(*peer)),
                "flushes wait for every copy that a pending swap names as in sync"
            );
        }
    }

    /// Checks a flush that is about to return.
    pub(crate) fn assert_durable(&self, number: u64) {
        if self.bug.is_some() {
            return;
        }

        let has_synced = |peer| self.stream(peer).is_some_and(|stream| stream.flushed >= number);
        debug_assert!(self.flushes.synced >= number, "a flush returns only after the primary has synced it");
        debug_assert!(
            self.primary.as_ref().is_some_and(|primary| primary.required.keys().copied().all(has_synced)),
            "a flush returns only after every in-sync copy has synced it"
        );
    }

    /// Checks a value that this copy is about to swap into the register.
    pub(crate) fn assert_proposal(&self, next: &Register) {
        let is_promotion = self.primary.is_none() && next.primary == self.me;
        if is_promotion && self.bug.is_none() {
            debug_assert!(
                self.saved.has_data() || next.epoch == FORMAT_EPOCH,
                "a copy without data becomes the primary only to format the volume"
            );
        }
    }
}
