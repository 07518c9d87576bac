//! The capacity that this machine holds for a starving service.

use super::Bidder;
use crate::base::ids::AppId;
use crate::model::Resources;
use crate::model::namespace::quota_amounts;
use crate::placement::holds::set_aside;
use crate::placement::shares::times;

/// This machine's part of the hold that it follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalHold {
    pub app: AppId,
    pub service: String,
    /// The resources of one task on this machine.
    pub need: Resources,
    pub copies: u32,
}

impl LocalHold {
    pub fn is_for(&self, app: &AppId, service: &str) -> bool {
        self.app == *app && self.service == service
    }

    /// What the hold counts against the limit of its namespace.
    pub fn amounts(&self) -> Resources {
        times(&quota_amounts(&self.need), self.copies)
    }
}

impl Bidder {
    /// The resources that the hold keeps from other tasks.
    pub(crate) fn held(&self) -> Option<Resources> {
        self.hold.as_ref().map(|hold| set_aside(&self.capacity, &self.used_for(&hold.need), &hold.need, hold.copies))
    }

    /// Reduces the hold by the tasks that this machine has accepted for it, so that they do not count twice.
    pub(super) fn fill_hold(&mut self, app: &AppId, service: &str, tasks: usize) {
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.is_for(app, service)) {
            hold.copies = hold.copies.saturating_sub(tasks as u32);
        }
    }
}
