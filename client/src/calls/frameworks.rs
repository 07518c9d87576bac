//! The calls for frameworks: programs that manage their own tasks.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::{
    AckEvents, Envelope, FrameworkDetail, FrameworkEvent, FrameworkReceipt, Frameworks, GroupRequest, NamedTask,
    OpenFramework,
};
use serde::Serialize;

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error, Lines};

/// The events of a framework to return. The default is all that are not acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventRange {
    /// Start after this cursor.
    pub after: Option<String>,
    /// Continue with new events until the framework is closed.
    pub follow: bool,
    /// End with an error once an epoch above this one exists.
    pub epoch: Option<u64>,
}

impl EventRange {
    /// The events after a cursor and all future ones, for as long as `epoch` is current.
    pub fn following(epoch: u64, after: Option<String>) -> Self {
        Self { after, follow: true, epoch: Some(epoch) }
    }
}

type Receipt = Result<Envelope<FrameworkReceipt>, Error>;

impl Client {
    /// Lists the open frameworks (`GET /v1/frameworks`).
    pub async fn frameworks(&self) -> Result<Envelope<Frameworks>, Error> {
        self.call_json(Call::get("/v1/frameworks")).await
    }

    /// Returns a framework with its tasks, and keeps it alive (`GET /v1/frameworks/{framework}`).
    pub async fn framework(&self, name: &str) -> Result<Envelope<FrameworkDetail>, Error> {
        self.call_json(Call::get(path(name, ""))).await
    }

    /// Like [`Client::framework`], for an observer. It does not keep the framework alive.
    pub async fn inspect_framework(&self, name: &str) -> Result<Envelope<FrameworkDetail>, Error> {
        self.call_json(Call::get(path(name, "?passive=true"))).await
    }

    /// Opens a framework, takes it over or renews it (`PUT /v1/frameworks/{framework}`).
    pub async fn open_framework(&self, name: &str, settings: &OpenFramework) -> Receipt {
        self.call_json(Call::with(Method::PUT, path(name, ""), settings)).await
    }

    /// Closes a framework and stops its tasks (`DELETE /v1/frameworks/{framework}`).
    pub async fn close_framework(&self, name: &str, epoch: Option<u64>) -> Receipt {
        let mut query = Query::new(path(name, ""));
        query.add("epoch", epoch.map(|epoch| epoch.to_string()).as_deref());
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }

    /// Creates or changes a group of workers (`PUT /v1/frameworks/{framework}/groups/{group}`).
    pub async fn set_group(&self, name: &str, group: &str, request: &GroupRequest) -> Receipt {
        self.call_json(Call::with(Method::PUT, path(name, &format!("/groups/{}", escaped(group))), request)).await
    }

    /// Adds named tasks (`POST /v1/frameworks/{framework}/tasks`). An id that is not acknowledged yet is ignored.
    pub async fn submit_tasks(&self, name: &str, epoch: u64, tasks: &[NamedTask]) -> Receipt {
        #[derive(Serialize)]
        struct Batch<'a> {
            epoch: u64,
            tasks: &'a [NamedTask],
        }
        self.call_often(Call::with(Method::POST, path(name, "/tasks"), &Batch { epoch, tasks })).await
    }

    /// Stops or cancels a task (`DELETE /v1/frameworks/{framework}/tasks/{id}`).
    pub async fn kill_task(&self, name: &str, id: &str, epoch: Option<u64>, grace: Option<Duration>) -> Receipt {
        let mut query = Query::new(path(name, &format!("/tasks/{}", escaped(id))));
        query.add("epoch", epoch.map(|epoch| epoch.to_string()).as_deref());
        query.add("grace", grace.map(|grace| grace.as_secs_f64().to_string()).as_deref());
        self.call_often(Call::bare(Method::DELETE, query.0)).await
    }

    /// Streams a framework's events (`GET /v1/frameworks/{framework}/events`). An open stream keeps it alive.
    pub async fn framework_events(&self, name: &str, range: &EventRange) -> Result<Lines<FrameworkEvent>, Error> {
        let mut query = Query::new(path(name, "/events"));
        query.add("after", range.after.as_deref());
        query.add("follow", range.follow.then_some("true"));
        query.add("epoch", range.epoch.map(|epoch| epoch.to_string()).as_deref());
        self.follow(Call::get(query.0)).await
    }

    /// Lets the cluster drop the tasks that had finished at a cursor (`POST /v1/frameworks/{framework}/ack`).
    pub async fn ack_events(&self, name: &str, epoch: u64, cursor: &str) -> Receipt {
        let mut body = AckEvents::default();
        (body.epoch, body.cursor) = (epoch, cursor.into());
        self.call_often(Call::with(Method::POST, path(name, "/ack"), &body)).await
    }

    /// Makes a call that a framework may make a thousand times a second.
    async fn call_often(&self, call: Call) -> Receipt {
        self.call_json(Call { reuses_connections: true, ..call }).await
    }
}

fn path(framework: &str, rest: &str) -> String {
    format!("/v1/frameworks/{}{rest}", escaped(framework))
}
