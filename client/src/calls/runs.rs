//! The calls for the runs of jobs.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::{CancelBody, Changed, Envelope, JobRuns};
use rialto_protocol::base::ids::ChangeId;

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Returns the runs that a name means (`GET /v1/apps/{app}/runs`).
    ///
    /// `APP` and `APP.SERVICE` mean the latest run of each job, and with `all` every run that the peer knows.
    /// `APP.SERVICE.RUN` means one run. The name of a task means its run, reduced to that task.
    pub async fn runs(&self, name: &str, all: bool) -> Result<Envelope<JobRuns>, Error> {
        let mut query = runs_query(name);
        query.add("all", all.then_some("true"));
        self.call_json(Call::get(query.0)).await
    }

    /// Like [`Client::runs`], once each run has ended or is blocked. Some are still open if `wait` has passed.
    pub async fn wait_for_runs(&self, name: &str, wait: Duration) -> Result<Envelope<JobRuns>, Error> {
        let mut query = runs_query(name);
        query.add("timeout_ms", Some(&wait.as_millis().to_string()));
        self.call_json(Call::get(query.0).waiting(wait)).await
    }

    /// Cancels a run, one of its tasks, or the unfinished runs of a job or an app (`POST /v1/apps/{app}/cancel`).
    pub async fn cancel(&self, name: &str, change: ChangeId) -> Result<Envelope<Changed>, Error> {
        let (app, rest) = split(name);
        let mut body = CancelBody::default();
        (body.change, body.name) = (change.hex(), rest.map(Into::into));
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/cancel", escaped(app)), &body)).await
    }
}

fn split(name: &str) -> (&str, Option<&str>) {
    name.split_once('.').map_or((name, None), |(app, rest)| (app, Some(rest)))
}

fn runs_query(name: &str) -> Query {
    let (app, rest) = split(name);
    let mut query = Query::new(format!("/v1/apps/{}/runs", escaped(app)));
    query.add("name", rest);
    query
}
