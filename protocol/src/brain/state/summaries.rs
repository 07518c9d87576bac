//! Applies the summaries of services' use, and derives recommendations from them.

use std::sync::Arc;

use rialto_sizing::{Recommendation, Summary};

use super::State;
use super::applied::Applied;
use super::apply::{checked, unreadable};
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::ledger::index::summaries::Summaries;

impl State {
    pub(super) fn read_summary(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let key = Summaries::service_of(id).or_else(|| unreadable(cx, owner))?;
        let record = checked(cx, owner, value, Summary::is_valid)?;
        Arc::make_mut(&mut self.index.summaries).take(owner, key, record);
        None
    }

    /// Whether the use of a service is summarised. Single runs and frameworks do not last long enough.
    pub(crate) fn is_summarised(&self, app: &AppId, service: &str) -> bool {
        let document = self.documents.get(app).filter(|document| !document.deleted && !document.spec.single_run);
        !app.is_framework() && document.is_some_and(|document| document.spec.services.contains_key(service))
    }

    /// What one task of a service should reserve. `None` while there is too little data. `wall_ms` is the time by the
    /// majority of the clocks.
    pub(crate) fn recommendation(&self, app: &AppId, service: &str, wall_ms: u64) -> Option<Recommendation> {
        self.index.summaries.merged(&(app.clone(), service.into()), wall_ms).recommend_so_far(wall_ms)
    }

    /// The most bytes that a task of a service had when it was killed for memory. It is known without any measurement.
    pub(crate) fn killed_with(&self, app: &AppId, service: &str, wall_ms: u64) -> Option<u64> {
        self.index.summaries.merged(&(app.clone(), service.into()), wall_ms).killed_with()
    }
}
