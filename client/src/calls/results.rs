//! The calls for the results of changes.

use std::time::Duration;

use rialto_protocol::api::{ChangeResult, Envelope};
use rialto_protocol::base::ids::ChangeId;

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Waits for the result of the change with this ID, which may be abbreviated (`GET /v1/changes/{change}`).
    ///
    /// The result is still open if `wait` has passed, or if the change waits only for a user.
    pub async fn change_result(&self, id: &str, wait: Duration) -> Result<Envelope<ChangeResult>, Error> {
        self.wait_for_result(Query::new(format!("/v1/changes/{}", escaped(id))), wait).await
    }

    /// Like [`Client::change_result`], for the present definition of these services, or of all if there are none
    /// (`GET /v1/apps/{app}/result`).
    ///
    /// `watch` is a [new ID](crate::new_change) for one wait. The calls that repeat it are about the definition at the
    /// first one.
    pub async fn app_result(
        &self,
        app: &str,
        services: &[String],
        watch: ChangeId,
        wait: Duration,
    ) -> Result<Envelope<ChangeResult>, Error> {
        let names = services.join(",");
        let mut query = Query::new(format!("/v1/apps/{}/result", escaped(app)));
        query.add("services", Some(names.as_str()).filter(|names| !names.is_empty()));
        query.add("watch", Some(&watch.hex()));
        self.wait_for_result(query, wait).await
    }

    /// Like [`Client::app_result`], for the restart of the task `APP.SERVICE.SLOT`, which has stopped `after_claim`.
    pub async fn task_result(
        &self,
        task: &str,
        after_claim: &str,
        wait: Duration,
    ) -> Result<Envelope<ChangeResult>, Error> {
        let (app, task) = task.split_once('.').unwrap_or((task, ""));
        let mut query = Query::new(format!("/v1/apps/{}/result", escaped(app)));
        query.add("task", Some(task));
        query.add("after", Some(after_claim));
        self.wait_for_result(query, wait).await
    }

    async fn wait_for_result(&self, mut query: Query, wait: Duration) -> Result<Envelope<ChangeResult>, Error> {
        query.add("timeout_ms", Some(&wait.as_millis().to_string()));
        self.call_json(Call::get(query.0).waiting(wait)).await
    }
}
