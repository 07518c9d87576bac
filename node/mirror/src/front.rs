//! When the primary formats, mounts and unmounts the volume, and how it fences its tasks.

use rialto_data::model::copies::Intent;

use crate::mirror::RETRY_MS;
use crate::store::{self, Disk};
use crate::{Failure, InjectedBug, Mirror, Output, Step};

/// How often an unmount is repeated while the volume is in use.
const UNMOUNT_RETRY_MS: u64 = 250;

#[derive(Default)]
pub(crate) struct Front {
    /// Whether the device's requests are served. Only the primary's are.
    pub is_open: bool,
    /// Why the last format or mount has failed.
    pub error: Option<String>,
    step: Option<Step>,
    /// The size of the mounted device.
    mounted: Option<u64>,
    eviction: Option<Eviction>,
    retry_at: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    Killing,
    Killed,
}

impl Front {
    pub fn is_attached(&self) -> bool {
        self.mounted.is_some() || self.step.is_some() || self.is_killing()
    }

    pub fn is_killing(&self) -> bool {
        self.eviction == Some(Eviction::Killing)
    }
}

impl<D: Disk> Mirror<D> {
    /// Kills the tasks and unmounts. The file system can still finish its writes.
    pub(crate) fn evict(&mut self) {
        if self.front.is_attached() && self.front.eviction.is_none() {
            self.front.eviction = Some(Eviction::Killing);
            self.out.push(Output::Kill);
        }
    }

    /// Kills the tasks, and then fails their I/O.
    pub(crate) fn fence(&mut self, failure: Failure) {
        self.must_decide = true;
        self.front.is_open = false;
        self.requests.refuse_all(&failure);
        self.evict();
    }

    pub(crate) fn on_killed(&mut self) {
        if self.front.is_killing() {
            self.front.eviction = Some(Eviction::Killed);
        }
    }

    pub(crate) fn on_stepped(&mut self, result: Result<(), String>) -> store::Result<()> {
        let Some(step) = self.front.step.take() else { return Ok(()) };
        match (step, result) {
            (Step::Mount { size }, Ok(())) => (self.front.mounted, self.front.error) = (Some(size), None),
            (Step::Grow { size }, _) => self.front.mounted = Some(size),
            (Step::Unmount { .. }, Err(_)) => self.front.retry_at = self.now + UNMOUNT_RETRY_MS,
            (Step::Unmount { .. }, Ok(())) => {
                self.front.mounted = None;
                self.front.is_open = false;
                if self.primary.is_some() {
                    self.begin_flush();
                    self.checkpoints.wind_down(self.now);
                }
            }
            (Step::Format { .. }, Ok(())) if self.front.is_open => {
                self.front.error = None;
                self.front.is_open = false;
                self.store.settle()?;
                self.saved.is_whole = true;
                self.save()?;
                // The first epoch only formats. The next one serves.
                self.step_down();
            }
            (Step::Format { .. } | Step::Mount { .. }, result) => {
                (self.front.error, self.front.retry_at) = (result.err(), self.now + RETRY_MS);
                self.front.is_open = false;
            }
        }
        Ok(())
    }

    /// Whether tasks may start.
    pub(crate) fn is_serving(&self) -> bool {
        let is_staying = self.front.eviction.is_none() && !matches!(self.front.step, Some(Step::Unmount { .. }));
        self.front.mounted.is_some() && is_staying && self.wants_device()
    }

    fn wants_device(&self) -> bool {
        self.primary.is_some() && self.trouble.is_none() && !self.is_leaving() && !self.is_handing_over()
    }

    pub(crate) fn drive_front(&mut self) -> store::Result<()> {
        if matches!(self.order.intent, Intent::Delete { .. }) {
            // The unmount must not wait for copies that have already been deleted.
            self.fence(Failure::NotServing);
        } else if self.trouble.is_some() {
            self.evict();
        }
        if !self.front.is_attached() {
            self.front.eviction = None;
        }
        if self.front.step.is_some() || self.front.is_killing() || self.now < self.front.retry_at {
            return Ok(());
        }
        let (size, is_forced) = (self.store.size(), self.front.eviction.is_some());
        let step = match self.front.mounted {
            Some(_) if is_forced || !self.wants_device() => Step::Unmount { is_forced },
            Some(mounted) if mounted < size => Step::Grow { size },
            Some(_) => return Ok(()),
            // The last flush waits for the resync of every in-sync copy.
            None if !self.wants_device()
                || self.flushed() < self.flushes.last && !self.has_bug(InjectedBug::MountEarly) =>
            {
                return Ok(());
            }
            None if self.saved.is_whole => Step::Mount { size },
            None => {
                // An earlier attempt may have left a part of a file system.
                self.store.discard(0, size)?;
                Step::Format { size }
            }
        };
        self.front.is_open |= self.front.mounted.is_none();
        self.front.step = Some(step);
        self.out.push(Output::Step(step));
        Ok(())
    }
}
