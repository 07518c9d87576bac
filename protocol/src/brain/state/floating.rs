//! Applies the records of floating addresses.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::{checked, unreadable};
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::index::set_by_owner;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::floating::{Listing, Report, parse_address};

impl State {
    pub(super) fn read_floating(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let address = parse_address(&key.id).ok().or_else(|| unreadable(cx, owner))?;
        let all = Arc::make_mut(&mut self.index.floating);
        if key.kind == Kind::FLOATING_ADDRESS {
            set_by_owner(&mut all.listings, address, owner, checked(cx, owner, value, |_: &Listing| true)?);
        } else {
            set_by_owner(&mut all.reports, address, owner, checked(cx, owner, value, |_: &Report| true)?);
        }
        Some(Applied::Floating)
    }
}
