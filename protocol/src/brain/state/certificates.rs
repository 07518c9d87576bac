//! Applies the records about the certificates of routes.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::checked;
use super::cluster_backups::put;
use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::certificate::{AcmeSetting, ChallengeTypes, Orders, is_host};

impl State {
    pub(super) fn read_certificates(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let (all, id) = (Arc::make_mut(&mut self.index.certificates), &*key.id);
        match key.kind {
            Kind::ACME_SETTING => {
                let is_valid = |one: &AcmeSetting| id.is_empty() && one.policy.iter().all(|it| it.fault().is_none());
                put(&mut all.settings, owner, checked(cx, owner, value, is_valid)?);
            }
            Kind::CHALLENGE_TYPES => {
                put(&mut all.challenge_types, owner, checked(cx, owner, value, |_: &ChallengeTypes| id.is_empty())?);
            }
            _ => {
                let is_valid = |one: &Orders| is_host(id) && one.is_valid();
                put(&mut all.orders, (id.into(), owner), checked(cx, owner, value, is_valid)?);
            }
        }
        Some(Applied::Certificates)
    }
}
