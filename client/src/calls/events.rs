//! The calls for events.

use rialto_protocol::api::{AppEvent, AppEvents, Envelope, EventRow, Events};

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error, Lines};

impl Client {
    /// Returns the connected peer's events, starting after the ID `after` (`GET /v1/events`).
    pub async fn events(&self, after: Option<u64>) -> Result<Envelope<Events>, Error> {
        let mut query = Query::new("/v1/events");
        query.add("after", after.map(|id| id.to_string()).as_deref());
        self.call_json(Call::get(query.0)).await
    }

    /// Returns an app's events from all peers, starting after the cursor `after` (`GET /v1/apps/{app}/events`).
    pub async fn app_events(&self, app: &str, after: Option<&str>) -> Result<Envelope<AppEvents>, Error> {
        let mut query = Query::new(format!("/v1/apps/{}/events", escaped(app)));
        query.add("after", after);
        self.call_json(Call::get(query.0)).await
    }

    /// Like [`Client::app_events`], and then streams new events as the peer receives them.
    pub async fn follow_app_events(&self, app: &str, after: Option<&str>) -> Result<Lines<AppEvent>, Error> {
        let mut query = Query::new(format!("/v1/apps/{}/events", escaped(app)));
        query.add("follow", Some("true"));
        query.add("after", after);
        self.follow(Call::get(query.0)).await
    }

    /// Like [`Client::events`], and then streams new events as they occur.
    pub async fn follow_events(&self, after: Option<u64>) -> Result<Lines<EventRow>, Error> {
        let mut query = Query::new("/v1/events");
        query.add("follow", Some("true"));
        query.add("after", after.map(|id| id.to_string()).as_deref());
        self.follow(Call::get(query.0)).await
    }
}
