//! The calls for apps, their revisions and one-off runs.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::plan::WordedPlan;
use rialto_protocol::api::{
    App, AppList, Apps, Changed, DeployBody, DeployCheck, DeployCheckBody, DispatchBody, Envelope, Explanation,
    History, ImagesBody, LogLine, Resolved, RollbackBody, RolloutBody, Rollouts, RunBody, ScaleBody, ScheduleList,
    SecretDeployBody, Tasks, TypedHistory,
};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::AppSpec;
use serde::Deserialize;

use super::{Query, Wait, escaped};
use crate::transport::Call;
use crate::{Client, Error, Lines};

/// The time that a peer may take to look up one image, and the number of images that it looks up at once.
const LOOKUP_MAX: Duration = Duration::from_secs(30);
const CONCURRENT_LOOKUPS: usize = 16;

/// The time that a peer may take to look up the images of a spec, beyond the usual timeout.
fn lookup_time(spec: &AppSpec) -> Duration {
    let images = spec.services.values().filter(|service| service.image != "host" && service.image_digest.is_none());
    let batches = images.count().div_ceil(CONCURRENT_LOOKUPS) as u32;

    // Short names are looked up before the others.
    LOOKUP_MAX * 2 * batches
}

impl Client {
    /// Lists an app's revisions (`GET /v1/apps/{app}/history`).
    ///
    /// `all` includes earlier generations and the steward's records of finished work.
    pub async fn history(&self, app: &str, all: bool) -> Result<Envelope<History>, Error> {
        self.call_json(history_call(app, all)).await
    }

    /// Like [`Client::history`], and also classifies each revision.
    pub async fn typed_history(&self, app: &str, all: bool) -> Result<Envelope<TypedHistory>, Error> {
        self.call_json(history_call(app, all)).await
    }

    /// Returns the changes that a rollback to the revision with this full ID would make
    /// (`GET /v1/apps/{app}/history/{revision}`).
    pub async fn rollback_plan(&self, app: &str, revision: &str) -> Result<WordedPlan, Error> {
        #[derive(Deserialize)]
        struct Detail {
            rollback: WordedPlan,
        }
        let call = Call::get(format!("/v1/apps/{}/history/{}", escaped(app), escaped(revision)));
        let detail: Envelope<Detail> = self.call_json(call).await?;
        Ok(detail.data.rollback)
    }

    /// Restores an app to the revision `to` (`POST /v1/apps/{app}/rollback`).
    pub async fn rollback(&self, app: &str, to: &str, change: ChangeId) -> Result<Envelope<Changed>, Error> {
        let body = RollbackBody { change: change.hex(), to: to.into() };
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/rollback", escaped(app)), &body)).await
    }

    /// Returns the latest rollout of each service (`GET /v1/apps/{app}/rollout`).
    pub async fn rollouts(&self, app: &str) -> Result<Envelope<Rollouts>, Error> {
        self.call_json(Call::get(format!("/v1/apps/{}/rollout", escaped(app)))).await
    }

    /// Controls a rollout (`POST /v1/apps/{app}/rollout`). `action` is `pause`, `resume`, `promote` or `rollback`.
    pub async fn order_rollout(
        &self,
        app: &str,
        service: Option<&str>,
        action: &str,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        let body = RolloutBody { change: change.hex(), service: service.map(Into::into), action: action.into() };
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/rollout", escaped(app)), &body)).await
    }

    /// Runs a batch or scheduled service once (`POST /v1/apps/{app}/run`).
    pub async fn dispatch(&self, app: &str, service: &str, change: ChangeId) -> Result<Envelope<Changed>, Error> {
        let body = DispatchBody { change: change.hex(), service: service.into() };
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/run", escaped(app)), &body)).await
    }

    /// Explains why the tasks of an app or a service, or one task, are pending (`GET /v1/explain/{name}`).
    pub async fn explain(&self, name: &str) -> Result<Envelope<Explanation>, Error> {
        self.call_json(Call::get(format!("/v1/explain/{}", escaped(name)))).await
    }

    /// Lists the apps (`GET /v1/apps`).
    pub async fn apps(&self) -> Result<Envelope<Apps>, Error> {
        self.call_json(Call::get("/v1/apps")).await
    }

    /// Like [`Client::apps`], and also lists the schedules whose latest run has failed.
    pub async fn app_list(&self) -> Result<Envelope<AppList>, Error> {
        self.call_json(Call::get("/v1/apps")).await
    }

    /// Lists the scheduled services with their last and next runs (`GET /v1/schedules`).
    pub async fn schedules(&self) -> Result<Envelope<ScheduleList>, Error> {
        self.call_json(Call::get("/v1/schedules")).await
    }

    /// Returns an app and its spec (`GET /v1/apps/{app}`).
    pub async fn app(&self, app: &str) -> Result<Envelope<App>, Error> {
        self.call_json(Call::get(format!("/v1/apps/{}", escaped(app)))).await
    }

    /// Creates an app or replaces its spec (`PUT /v1/apps/{app}`).
    ///
    /// `resolve` resolves image tags again, even those that the app already uses.
    pub async fn deploy(
        &self,
        app: &str,
        spec: AppSpec,
        resolve: bool,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        let body = DeployBody { change: change.hex(), spec, resolve, asked: false };
        let call = Call::with(Method::PUT, format!("/v1/apps/{}", escaped(app)), &body);
        self.call_json(call.waiting(lookup_time(&body.spec))).await
    }

    /// Like [`Client::deploy`], but uses the digests from [`Client::image_digests`] without querying a registry.
    pub async fn deploy_as_planned(
        &self,
        app: &str,
        spec: AppSpec,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        let body = DeployBody { change: change.hex(), spec, resolve: false, asked: true };
        self.call_json(Call::with(Method::PUT, format!("/v1/apps/{}", escaped(app)), &body)).await
    }

    /// Like [`Client::deploy_as_planned`], and also sets secrets unless the deploy is refused
    /// (`POST /v1/apps/{app}/deploy`).
    pub async fn deploy_with_secrets(&self, app: &str, body: &SecretDeployBody) -> Result<Envelope<Changed>, Error> {
        // The peer writes the secrets one by one, within the namespace's share of its writes.
        let writing = std::time::Duration::from_millis(250 * body.secrets.len() as u64);
        // Before that, it tries those of backups on their repositories.
        let writing = if body.secrets.is_empty() { writing } else { writing + crate::session::REPOSITORY_TIME };
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/deploy", escaped(app)), body).waiting(writing))
            .await
    }

    /// Checks a deploy without changing anything (`POST /v1/apps/{app}/check`).
    pub async fn check_deploy(&self, app: &str, body: &DeployCheckBody) -> Result<Envelope<DeployCheck>, Error> {
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/check", escaped(app)), body)).await
    }

    /// Resolves the images in `spec` as a deploy would (`POST /v1/apps/{app}/images`).
    ///
    /// `resolve` resolves image tags again, even those that the app already uses.
    pub async fn image_digests(&self, app: &str, spec: AppSpec, resolve: bool) -> Result<Envelope<Resolved>, Error> {
        let path = format!("/v1/apps/{}/images", escaped(app));
        let lookups = lookup_time(&spec);
        self.call_json(Call::with(Method::POST, path, &ImagesBody { spec, resolve }).waiting(lookups)).await
    }

    /// Fails if a deploy of the resolved `spec` would be rejected because a registry does not have one of its images
    /// (`POST /v1/apps/{app}/images?check=true`).
    pub async fn check_images(&self, app: &str, spec: AppSpec) -> Result<(), Error> {
        let path = format!("/v1/apps/{}/images?check=true", escaped(app));
        let call = Call::with(Method::POST, path, &ImagesBody { spec, resolve: false });
        self.call_json::<Envelope<Resolved>>(call).await.map(drop)
    }

    /// Removes an app, which ends its generation and stops its tasks (`DELETE /v1/apps/{app}`).
    pub async fn remove(&self, app: &str, change: ChangeId) -> Result<Envelope<Changed>, Error> {
        let path = format!("/v1/apps/{}?change={}", escaped(app), change.hex());
        self.call_json(Call::bare(Method::DELETE, path)).await
    }

    /// Sets the replica count of one service, or of all (`POST /v1/apps/{app}/scale`).
    pub async fn scale(
        &self,
        app: &str,
        service: Option<&str>,
        replicas: u32,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        let body = ScaleBody { change: change.hex(), service: service.map(Into::into), replicas };
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/scale", escaped(app)), &body)).await
    }

    /// Restarts the tasks of one service, or of all (`POST /v1/apps/{app}/restart`).
    pub async fn restart_app(
        &self,
        app: &str,
        service: Option<&str>,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        self.command_services("restart", app, service, change).await
    }

    /// Stops one service of an app, or all (`POST /v1/apps/{app}/stop`).
    pub async fn stop_app(
        &self,
        app: &str,
        service: Option<&str>,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        self.command_services("stop", app, service, change).await
    }

    /// Undoes the stop of one service of an app, or of all (`POST /v1/apps/{app}/start`).
    pub async fn start_app(
        &self,
        app: &str,
        service: Option<&str>,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        self.command_services("start", app, service, change).await
    }

    async fn command_services(
        &self,
        command: &str,
        app: &str,
        service: Option<&str>,
        change: ChangeId,
    ) -> Result<Envelope<Changed>, Error> {
        let mut query = Query::new(format!("/v1/apps/{}/{command}", escaped(app)));
        query.add("change", Some(&change.hex()));
        query.add("service", service);
        self.call_json(Call::bare(Method::POST, query.0)).await
    }

    /// Waits until `app` or `app.service` reaches a state (`GET /v1/apps/{app}/wait`).
    ///
    /// Fails with the code `timed_out` after `at_most`, or with `unplaceable` if no machine could ever run it.
    pub async fn wait(&self, name: &str, until: Wait, at_most: Duration) -> Result<Envelope<Tasks>, Error> {
        let (app, service) = name.split_once('.').map_or((name, None), |(app, service)| (app, Some(service)));
        let mut query = Query::new(format!("/v1/apps/{}/wait", escaped(app)));
        query.add("service", service);
        query.add("until", Some(until.word()));
        query.add("timeout_ms", Some(&at_most.as_millis().to_string()));
        self.call_json(Call::get(query.0).waiting(at_most)).await
    }

    /// Starts a one-off run and streams its output until it ends (`POST /v1/runs?follow=true`).
    pub async fn run(&self, body: &RunBody) -> Result<Lines<LogLine>, Error> {
        // The response starts once the run is stored on as many peers as are available.
        let call = Call::with(Method::POST, "/v1/runs?follow=true", body).waiting(lookup_time(&body.spec));
        self.follow(Call { reuses_connections: true, ..call }).await
    }

    /// Starts a one-off run and returns once it is accepted (`POST /v1/runs`).
    pub async fn start(&self, body: &RunBody) -> Result<Envelope<Changed>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/runs", body).waiting(lookup_time(&body.spec))).await
    }
}

fn history_call(app: &str, all: bool) -> Call {
    let mut query = Query::new(format!("/v1/apps/{}/history", escaped(app)));
    query.add("all", all.then_some("true"));
    Call::get(query.0)
}
