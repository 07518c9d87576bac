//! Applies the records that hold capacity for starving tasks.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::{checked, unreadable};
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::model::hold::HoldRecord;

impl State {
    pub(super) fn read_hold(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let app = AppId::from_text(id).or_else(|| unreadable(cx, owner))?;
        match checked(cx, owner, value, HoldRecord::is_valid)? {
            Some(record) => self.index.holds.insert((owner, app.clone()), Arc::new(record)),
            None => self.index.holds.remove(&(owner, app.clone())),
        };
        Some(Applied::Status { app })
    }
}
