//! Warnings about machines whose hardware has changed.

use super::{FOR_ADMINS, View};
use crate::base::ids::PeerId;

impl View<'_> {
    /// The identifier of a machine's hardware that changed, such as `MAC address`, while the change is not confirmed.
    pub fn unconfirmed_hardware(&self, peer: &PeerId) -> Option<String> {
        match *peer == self.brain.me() {
            true => self.brain.env.changed_hardware().map(String::from),
            false => self.brain.state().hardware_of(peer)?.changed,
        }
    }

    pub(super) fn hardware_warnings(&self) -> Vec<String> {
        let members = self.brain.index().machines.keys().filter(|peer| !self.has_departed(peer));
        let warning = |peer: &PeerId| {
            let (changed, name) = (self.unconfirmed_hardware(peer)?, self.name_of(peer));
            Some(format!(
                "the {changed} of {name} changed, so it may be a clone and starts no task with a volume; if it \
                 replaces the original machine, run `rialto machine confirm {name}`{FOR_ADMINS}"
            ))
        };
        members.filter_map(warning).collect()
    }
}
