//! The event log of an app, as rows of the API.

use std::sync::Arc;

use super::View;
use crate::api::AppEvent;
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::model::event_log::EventRecord;

impl View<'_> {
    /// The qualifier in the subjects of this namespace's [notes](crate::effect::Note). A namespace that is removed and
    /// created again gets a new one.
    pub fn event_source(&self) -> String {
        self.brain.env.event_source(self.namespace)
    }

    /// The events of an app, oldest first. A [`Cursor`](crate::view::cursor::Cursor) selects the unread ones.
    pub fn events(&self, app: &str) -> Vec<AppEvent> {
        let log = self.brain.index().happenings.get(&self.brain.env.log_name(self.namespace, app));
        let mut all: Vec<_> = log.into_iter().flatten().collect();
        all.order_by_key(|((owner, _), one)| (one.at, *owner, one.number));
        let row = |((owner, _), one): (&(PeerId, u64), &Arc<EventRecord>)| AppEvent {
            id: format!("{:013}-{}-{:08}", one.at, &owner.hex()[..8], one.number),
            at: rfc3339(one.at),
            machine: self.brain.state().machine_name(owner),
            what: one.what.clone(),
            subject: one.subject.clone(),
            text: one.text.clone(),
            next: None,
        };
        all.into_iter().map(row).collect()
    }
}
