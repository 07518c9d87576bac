//! Exposes the local event log to the API.

use std::sync::Arc;

use rialto_protocol::api::EventRow;

use crate::api;
use crate::events::{EVENTS_MAX, EventLog};

impl api::Events for EventLog {
    fn after(&self, id: u64) -> Vec<EventRow> {
        let row = |event: Arc<crate::events::LoggedEvent>| EventRow {
            id: event.id,
            at: rialto_protocol::base::time::rfc3339(event.at),
            what: event.what.clone(),
            subject: event.subject.clone(),
            text: event.text.clone(),
        };
        self.after(id, EVENTS_MAX).into_iter().map(row).collect()
    }

    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.changes()
    }
}
