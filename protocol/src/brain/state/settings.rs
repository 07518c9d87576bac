//! Applies the records of settings and reports.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::port_report;
use crate::model::setting::Entry;

impl State {
    pub(super) fn read_setting(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let entry = checked(cx, owner, value, Entry::is_valid)?;
        let all = if key.kind == Kind::SETTING { &mut self.index.settings } else { &mut self.index.reports };
        Arc::make_mut(all).apply(owner, &key.id, entry);
        // Each deploy of a port brings some of these, and no peer should review all its apps for them.
        if key.kind == Kind::REPORT && port_report::is_key(&key.id) {
            return None;
        }
        let restore = if key.kind == Kind::SETTING { self.read_restore(&key.id) } else { None };
        restore.or(Some(Applied::Setting))
    }
}
