//! Applies the records that say which services sleep, and answers that question.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::{checked, unreadable};
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::model::sleep::SleepRecord;

impl State {
    pub(super) fn read_sleep(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let app = AppId::from_text(id).or_else(|| unreadable(cx, owner))?;
        let record = checked(cx, owner, value, |_: &SleepRecord| true)?;
        Arc::make_mut(&mut self.index.sleep).take(owner, &app, record);
        Some(Applied::Sleep { app })
    }

    /// Whether a service of an existing app sleeps while it is idle.
    pub(crate) fn can_sleep(&self, app: &AppId, service: &str) -> bool {
        self.documents.get(app).is_some_and(|document| !document.deleted && document.spec.can_sleep(service))
    }

    /// Whether a service sleeps, alone or with its owner.
    pub(crate) fn sleeps(&self, app: &AppId, service: &str) -> bool {
        let Some(record) = self.index.sleep.latest(app) else { return false };
        let Some(document) = self.documents.get(app).filter(|document| !document.deleted) else { return false };
        let name = document.spec.leader(service);
        document.spec.can_sleep(name) && record.services.get(name) == document.revisions.get(name)
    }
}
