//! Queries about the options and the snapshots of volumes.

use super::View;
use crate::model::options::DeclaredVolume;

impl View<'_> {
    /// What the deployed apps say about the volume with this stored name. `None` if they say nothing.
    pub fn declared_volume(&self, stored: &str) -> Option<DeclaredVolume> {
        self.brain.state().declared_volume(stored)
    }
}
