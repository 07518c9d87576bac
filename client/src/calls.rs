//! The methods of [`Client`], one per API call.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::Frame;
use rialto_protocol::api::{
    App, AppEvent, AppEvents, Apps, Changed, DISK_FAULT, Dependents, DeployBody, DispatchBody, Doctor, Envelope,
    EventRow, Events, Explanation, Freed, History, ImageDetail, ImageRow, Images, ImagesBody, InviteBody, Invited,
    LockEntry, LockEntryBody, LockLine, LockQueue, LockQueues, LockSession, LockSessionBody, Locks, LogLine, LoginBody,
    LoginRow, Logins, Machines, ObjectKind, OutdatedSecrets, PullLine, Pulls, Rebalance, Resolved, RollbackBody,
    RolloutBody, Rollouts, RunBody, ScaleBody, SecretBody, SecretSet, Secrets, Stats, Status, TaskRow, Tasks,
    TypedHistory, TypedStatus, VolumeBody, VolumeRow, Volumes,
};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::AppSpec;
use rialto_protocol::view::snapshot::Snapshot;

use crate::transport::Call;
use crate::{Client, Error, Lines};

/// The extra timeout of calls that delete images on every machine.
const DELETING_MAX: Duration = Duration::from_secs(300);

/// The state that a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    Running,
    Finished,
}

impl Wait {
    fn word(self) -> &'static str {
        match self {
            Wait::Running => "running",
            Wait::Finished => "finished",
        }
    }
}

/// The range of a log to return. The default is the whole log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// Return at most this many past lines of each task.
    pub tail: Option<u32>,
    /// Return output from this time on, in Unix milliseconds.
    pub since: Option<u64>,
    /// Return output before this time, in Unix milliseconds.
    pub until: Option<u64>,
}

/// How to name an imported image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming<'a> {
    As(&'a str),
    /// Use the name in the archive, or else this fallback. The import is rejected if there is neither.
    OwnOr(Option<&'a str>),
}

impl Client {
    /// Returns a summary of the cluster (`GET /v1/status`).
    pub async fn status(&self) -> Result<Envelope<Status>, Error> {
        self.call_json(Call::get("/v1/status")).await
    }

    /// Like [`Client::status`], and also identifies the warning about held replacements.
    pub async fn typed_status(&self) -> Result<Envelope<TypedStatus>, Error> {
        self.call_json(Call::get("/v1/status")).await
    }

    /// Returns the peer's version (`GET /v1/version`).
    pub async fn version(&self) -> Result<serde_json::Value, Error> {
        self.call_json(Call::get("/v1/version")).await
    }

    /// Returns the peer's message if its disk is full or stalled (`GET /v1/healthz`).
    pub async fn disk_fault(&self) -> Result<Option<String>, Error> {
        match self.fetch(Call::get("/v1/healthz")).await {
            Err(Error::Refused(body)) if body.place.as_deref() == Some(DISK_FAULT) => Ok(Some(body.message)),
            other => other.map(|_| None),
        }
    }

    /// Runs the peer's checks of its own machine (`GET /v1/doctor`).
    pub async fn doctor(&self) -> Result<Envelope<Doctor>, Error> {
        self.call_json(Call::get("/v1/doctor")).await
    }

    /// Returns the peer's view of the lock group (`GET /v1/locks`).
    pub async fn locks(&self) -> Result<Envelope<Locks>, Error> {
        self.call_json(Call::get("/v1/locks")).await
    }

    /// Recreates the lock group from this peer's state, which may lose leases (`POST /v1/locks/force-new-group`).
    pub async fn force_new_lock_group(&self) -> Result<(), Error> {
        let path = "/v1/locks/force-new-group?lose_leases=true";
        let _: serde_json::Value = self.call_json(Call::bare(Method::POST, path)).await?;
        Ok(())
    }

    /// Creates a lease for acquiring locks (`POST /v1/locks/sessions`).
    pub async fn lock_session(&self, ttl_seconds: u32) -> Result<Envelope<LockSession>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/locks/sessions", &LockSessionBody { ttl_seconds })).await
    }

    /// Resets a lease to its full TTL (`POST /v1/locks/sessions/{session}/renew`).
    pub async fn renew_lock_session(&self, session: &str) -> Result<Envelope<LockSession>, Error> {
        let path = format!("/v1/locks/sessions/{}/renew", escaped(session));
        self.call_json(Call::bare(Method::POST, path)).await
    }

    /// Revokes a lease and releases everything attached to it (`DELETE /v1/locks/sessions/{session}`).
    pub async fn end_lock_session(&self, session: &str) -> Result<(), Error> {
        let path = format!("/v1/locks/sessions/{}", escaped(session));
        let _: serde_json::Value = self.call_json(Call::bare(Method::DELETE, path)).await?;
        Ok(())
    }

    /// Queues for a lock or a leadership (`POST /v1/locks/queues/{name}`).
    ///
    /// Dropping the stream before its last line leaves the queue.
    pub async fn wait_for_lock(&self, name: &str, body: &LockEntryBody) -> Result<Lines<LockLine>, Error> {
        self.follow(Call::with(Method::POST, format!("/v1/locks/queues/{}", escaped(name)), body)).await
    }

    /// Lists the locks and elections that have a holder or a queue (`GET /v1/locks/queues`).
    pub async fn lock_queues(&self) -> Result<Envelope<LockQueues>, Error> {
        self.call_json(Call::get("/v1/locks/queues")).await
    }

    /// Returns the holder and the queue of a lock (`GET /v1/locks/queues/{name}`).
    pub async fn lock_queue(&self, name: &str) -> Result<Envelope<LockQueue>, Error> {
        self.call_json(Call::get(format!("/v1/locks/queues/{}", escaped(name)))).await
    }

    /// Streams a lock's current state and every change to it (`GET /v1/locks/queues/{name}?follow=true`).
    pub async fn follow_lock_queue(&self, name: &str) -> Result<Lines<LockQueue>, Error> {
        self.follow(Call::get(format!("/v1/locks/queues/{}?follow=true", escaped(name)))).await
    }

    /// Revokes the lease of the holder that has this fencing token (`DELETE /v1/locks/queues/{name}`).
    pub async fn break_lock(&self, name: &str, token: i64) -> Result<Envelope<LockEntry>, Error> {
        let path = format!("/v1/locks/queues/{}?token={token}", escaped(name));
        self.call_json(Call::bare(Method::DELETE, path)).await
    }

    /// Lists the machines (`GET /v1/machines`).
    pub async fn machines(&self) -> Result<Envelope<Machines>, Error> {
        self.call_json(Call::get("/v1/machines")).await
    }

    /// Drains a machine, or undrains it if `on` is false (`POST /v1/machines/{machine}/drain` or `undrain`).
    pub async fn drain(&self, machine: &str, on: bool) -> Result<(), Error> {
        let verb = if on { "drain" } else { "undrain" };
        let path = format!("/v1/machines/{}/{verb}", escaped(machine));
        let _: serde_json::Value = self.call_json(Call::bare(Method::POST, path)).await?;
        Ok(())
    }

    /// Confirms that a machine with changed hardware replaces the original (`POST /v1/machines/{machine}/confirm`).
    /// The field `changed` of the response is false if there was nothing to confirm.
    pub async fn confirm_machine(&self, machine: &str) -> Result<serde_json::Value, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/machines/{}/confirm", escaped(machine)))).await
    }

    /// Removes a machine from the cluster (`DELETE /v1/machines/{machine}`).
    ///
    /// `force` removes it even if it is up. `last` is for a stolen key: peers ignore the machine's records with a
    /// higher sequence number.
    pub async fn remove_machine(
        &self,
        machine: &str,
        force: bool,
        last: Option<u64>,
    ) -> Result<serde_json::Value, Error> {
        let mut query = Query::new(format!("/v1/machines/{}", escaped(machine)));
        query.add("force", force.then_some("true"));
        query.add("last", last.map(|last| last.to_string()).as_deref());
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }

    /// Lists the users of an object (`GET /v1/dependents`). `machine` selects among volumes of one name, and `force`
    /// resolves a machine's name as a forced removal does.
    pub async fn dependents(
        &self,
        kind: ObjectKind,
        name: &str,
        machine: Option<&str>,
        force: bool,
    ) -> Result<Envelope<Dependents>, Error> {
        let mut query = Query::new("/v1/dependents");
        query.add("kind", Some(kind.name()));
        query.add("name", Some(name));
        query.add("machine", machine);
        query.add("force", force.then_some("true"));
        self.call_json(Call::get(query.0)).await
    }

    /// Releases the replacements that are held back after a mass failure (`POST /v1/machines/unfreeze`).
    pub async fn unfreeze(&self) -> Result<serde_json::Value, Error> {
        self.call_json(Call::bare(Method::POST, "/v1/machines/unfreeze")).await
    }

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

    /// Returns the moves that would even out load (`GET /v1/rebalance`). With `begin`, also starts them (`POST`).
    pub async fn rebalance(&self, begin: bool) -> Result<Envelope<Rebalance>, Error> {
        let method = if begin { Method::POST } else { Method::GET };
        self.call_json(Call::bare(method, "/v1/rebalance")).await
    }

    /// Downloads the peer's copy of the ledger (`GET /v1/ledger`).
    pub async fn ledger(&self) -> Result<Snapshot, Error> {
        let (peer, bytes) = self.fetch(Call::get("/v1/ledger")).await?;
        Snapshot::from_bytes(&bytes).map_err(|error| Error::Unreadable { peer, why: error.to_string() })
    }

    /// Creates a join token (`POST /v1/invitations`).
    pub async fn invite(&self, ttl: Duration, uses: u32) -> Result<Envelope<Invited>, Error> {
        let body = InviteBody { ttl_seconds: ttl.as_secs(), uses };
        self.call_json(Call::with(Method::POST, "/v1/invitations", &body)).await
    }

    /// Lists tasks (`GET /v1/tasks`).
    ///
    /// `name` selects `app`, `app.service` or `app.service.slot`. `all` includes every retained finished task instead
    /// of the last 100.
    pub async fn tasks(&self, name: Option<&str>, all: bool) -> Result<Envelope<Tasks>, Error> {
        let mut query = Query::new("/v1/tasks");
        for (key, part) in
            ["app", "service", "slot"].into_iter().zip(name.into_iter().flat_map(|name| name.splitn(3, '.')))
        {
            query.add(key, Some(part));
        }
        query.add("all", all.then_some("true"));
        self.call_json(Call::get(query.0)).await
    }

    /// Returns the task `app.service.slot` (`GET /v1/tasks/{task}`).
    ///
    /// With `wait`, the call returns once the task reaches that state. If the duration passes first, it fails with
    /// [`Error::Refused`] and the code `timed_out`.
    pub async fn task(&self, task: &str, wait: Option<(Wait, Duration)>) -> Result<Envelope<TaskRow>, Error> {
        let mut query = Query::new(format!("/v1/tasks/{}", escaped(task)));
        let mut extra = Duration::ZERO;
        if let Some((wait, at_most)) = wait {
            query.add("wait", Some(wait.word()));
            query.add("timeout_ms", Some(&at_most.as_millis().to_string()));
            extra = at_most;
        }
        self.call_json(Call::get(query.0).waiting(extra)).await
    }

    /// Lists the apps (`GET /v1/apps`).
    pub async fn apps(&self) -> Result<Envelope<Apps>, Error> {
        self.call_json(Call::get("/v1/apps")).await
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
        self.call_json(Call::with(Method::PUT, format!("/v1/apps/{}", escaped(app)), &body)).await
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

    /// Resolves the images in `spec` as a deploy would (`POST /v1/apps/{app}/images`).
    ///
    /// `resolve` resolves image tags again, even those that the app already uses.
    pub async fn image_digests(&self, app: &str, spec: AppSpec, resolve: bool) -> Result<Envelope<Resolved>, Error> {
        let path = format!("/v1/apps/{}/images", escaped(app));
        self.call_json(Call::with(Method::POST, path, &ImagesBody { spec, resolve })).await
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
        let mut query = Query::new(format!("/v1/apps/{}/restart", escaped(app)));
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
        self.follow(Call::with(Method::POST, "/v1/runs?follow=true", body)).await
    }

    /// Starts a one-off run and returns once it is accepted (`POST /v1/runs`).
    pub async fn start(&self, body: &RunBody) -> Result<Envelope<Changed>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/runs", body)).await
    }

    /// Streams the output of a task, a service or an app (`GET /v1/logs/{name}`).
    ///
    /// With `follow`, the stream continues while the tasks run, and an output line without data marks the end of each
    /// task's backlog.
    pub async fn logs(&self, name: &str, follow: bool, part: Part) -> Result<Lines<LogLine>, Error> {
        self.logs_with(name, follow.then_some("follow"), part).await
    }

    /// Streams the output of the attempt before the current one of each task (`GET /v1/logs/{name}?previous=true`).
    pub async fn previous_logs(&self, name: &str, part: Part) -> Result<Lines<LogLine>, Error> {
        self.logs_with(name, Some("previous"), part).await
    }

    async fn logs_with(&self, name: &str, switch: Option<&str>, part: Part) -> Result<Lines<LogLine>, Error> {
        let mut query = Query::new(format!("/v1/logs/{}", escaped(name)));
        if let Some(switch) = switch {
            query.add(switch, Some("true"));
        }
        for (key, value) in [("tail", part.tail.map(u64::from)), ("since", part.since), ("until", part.until)] {
            query.add(key, value.map(|value| value.to_string()).as_deref());
        }
        self.follow(Call::get(query.0)).await
    }

    /// Returns the resource usage of running tasks, optionally of one app or service (`GET /v1/stats`).
    pub async fn stats(&self, app: Option<&str>, service: Option<&str>) -> Result<Envelope<Stats>, Error> {
        let mut query = Query::new("/v1/stats");
        query.add("app", app);
        query.add("service", service);
        self.call_json(Call::get(query.0)).await
    }

    /// Lists the images (`GET /v1/images`).
    pub async fn images(&self) -> Result<Envelope<Images>, Error> {
        self.call_json(Call::get("/v1/images")).await
    }

    /// Returns an image and its configuration (`GET /v1/images/{name}`).
    pub async fn image(&self, name: &str) -> Result<Envelope<ImageDetail>, Error> {
        self.call_json(Call::get(format!("/v1/images/{}", escaped(name)))).await
    }

    /// Uploads a tar archive of an OCI image layout or from `docker save` (`POST /v1/images`).
    ///
    /// The archive is streamed, so the request goes to one peer and is not retried.
    pub async fn import<S>(&self, name: Naming<'_>, archive: S) -> Result<Envelope<ImageRow>, Error>
    where
        S: Stream<Item = io::Result<Bytes>> + Send + 'static,
    {
        let mut query = Query::new("/v1/images");
        match name {
            Naming::As(name) => query.add("name", Some(name)),
            Naming::OwnOr(name) => query.add("fallback", name),
        }
        let body = StreamBody::new(archive.map_ok(Frame::data)).boxed_unsync();
        self.send(&query.0, body).await
    }

    /// Pulls an image from its registry and streams the progress (`POST /v1/images/{name}/pull`).
    ///
    /// The last line is [`PullLine::Pulled`] or [`PullLine::Failed`].
    pub async fn pull(&self, name: &str) -> Result<Lines<PullLine>, Error> {
        let path = format!("/v1/images/{}/pull", escaped(name));
        self.follow(Call::bare(Method::POST, path)).await
    }

    /// Returns the progress of the pulls that an app's tasks are waiting for (`GET /v1/pulls`).
    pub async fn pulls(&self, app: &str) -> Result<Envelope<Pulls>, Error> {
        let mut query = Query::new("/v1/pulls");
        query.add("app", Some(app));
        self.call_json(Call::get(query.0)).await
    }

    /// Removes an image from all machines (`DELETE /v1/images/{name}`). `force` removes it even if an app uses it.
    pub async fn remove_image(&self, name: &str, force: bool) -> Result<Envelope<Freed>, Error> {
        let mut query = Query::new(format!("/v1/images/{}", escaped(name)));
        query.add("force", force.then_some("true"));
        self.call_json(Call::bare(Method::DELETE, query.0).waiting(DELETING_MAX)).await
    }

    /// Deletes unreferenced layers on all machines (`POST /v1/blobs/gc`).
    ///
    /// `unused_for` also deletes images that can be pulled again and that no task has used for that long.
    pub async fn collect_images(&self, unused_for: Option<Duration>) -> Result<Envelope<Freed>, Error> {
        let mut query = Query::new("/v1/blobs/gc");
        query.add("unused_ms", unused_for.map(|time| time.as_millis().to_string()).as_deref());
        self.call_json(Call::bare(Method::POST, query.0).waiting(DELETING_MAX)).await
    }

    /// Lists the volumes (`GET /v1/volumes`).
    pub async fn volumes(&self) -> Result<Envelope<Volumes>, Error> {
        self.call_json(Call::get("/v1/volumes")).await
    }

    /// Returns the active volume of this name, or the copy on `machine` (`GET /v1/volumes/{name}`).
    pub async fn volume(&self, name: &str, machine: Option<&str>) -> Result<Envelope<VolumeRow>, Error> {
        let mut query = Query::new(format!("/v1/volumes/{}", escaped(name)));
        query.add("machine", machine);
        self.call_json(Call::get(query.0)).await
    }

    /// Creates a volume on `machine`, by default on the connected peer's (`POST /v1/volumes`).
    pub async fn make_volume(&self, name: &str, machine: Option<&str>) -> Result<Envelope<VolumeRow>, Error> {
        let body = VolumeBody { name: name.into(), machine: machine.map(Into::into) };
        self.call_json(Call::with(Method::POST, "/v1/volumes", &body)).await
    }

    /// Deletes a volume and its data (`DELETE /v1/volumes/{name}`). `force` deletes it even if an app refers to it.
    pub async fn remove_volume(
        &self,
        name: &str,
        machine: Option<&str>,
        force: bool,
    ) -> Result<Envelope<VolumeRow>, Error> {
        let mut query = Query::new(format!("/v1/volumes/{}", escaped(name)));
        query.add("machine", machine);
        query.add("force", force.then_some("true"));
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }

    /// Abandons a volume whose machine is down (`POST /v1/volumes/{name}/release`).
    pub async fn release_volume(&self, name: &str) -> Result<Envelope<VolumeRow>, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/volumes/{}/release", escaped(name)))).await
    }

    /// Restarts one task and returns the attempt that is being stopped (`POST /v1/tasks/{task}/restart`).
    pub async fn restart(&self, task: &str) -> Result<Envelope<TaskRow>, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/tasks/{}/restart", escaped(task)))).await
    }

    /// Lists the registries that have stored credentials (`GET /v1/logins`).
    pub async fn logins(&self) -> Result<Envelope<Logins>, Error> {
        self.call_json(Call::get("/v1/logins")).await
    }

    /// Stores registry credentials (`PUT /v1/logins/{registry}`). `unchecked` skips verifying them with the registry.
    pub async fn log_in(
        &self,
        registry: &str,
        login: &LoginBody,
        unchecked: bool,
    ) -> Result<Envelope<SecretSet>, Error> {
        let mut query = Query::new(format!("/v1/logins/{}", escaped(registry)));
        query.add("unchecked", unchecked.then_some("true"));
        self.call_json(Call::with(Method::PUT, query.0, login)).await
    }

    /// Removes registry credentials (`DELETE /v1/logins/{registry}`).
    pub async fn log_out(&self, registry: &str) -> Result<Envelope<LoginRow>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/logins/{}", escaped(registry)))).await
    }

    /// Lists the secrets without their values (`GET /v1/secrets`).
    pub async fn secrets(&self) -> Result<Envelope<Secrets>, Error> {
        self.call_json(Call::get("/v1/secrets")).await
    }

    /// Sets a secret (`PUT /v1/secrets/{name}`).
    pub async fn set_secret(&self, name: &str, value: &[u8]) -> Result<Envelope<SecretSet>, Error> {
        let body = SecretBody::of(value);
        self.call_json(Call::with(Method::PUT, format!("/v1/secrets/{}", escaped(name)), &body)).await
    }

    /// Reports whether setting a secret to this value would change it (`POST /v1/secrets/{name}/compare`).
    pub async fn compare_secret(&self, name: &str, value: &[u8]) -> Result<Envelope<SecretSet>, Error> {
        let path = format!("/v1/secrets/{}/compare", escaped(name));
        self.call_json(Call::with(Method::POST, path, &SecretBody::of(value))).await
    }

    /// Lists the secrets that changed after an app's services were rolled out (`GET /v1/apps/{app}/secrets`).
    pub async fn outdated_secrets(&self, app: &str) -> Result<Envelope<OutdatedSecrets>, Error> {
        self.call_json(Call::get(format!("/v1/apps/{}/secrets", escaped(app)))).await
    }

    /// Removes a secret (`DELETE /v1/secrets/{name}`).
    pub async fn remove_secret(&self, name: &str) -> Result<Envelope<SecretSet>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/secrets/{}", escaped(name)))).await
    }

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

fn history_call(app: &str, all: bool) -> Call {
    let mut query = Query::new(format!("/v1/apps/{}/history", escaped(app)));
    query.add("all", all.then_some("true"));
    Call::get(query.0)
}

/// Builds a path with a query string.
pub(crate) struct Query(pub String);

impl Query {
    pub fn new(path: impl Into<String>) -> Self {
        Self(path.into())
    }

    pub fn add(&mut self, key: &str, value: Option<&str>) {
        if let Some(value) = value {
            let mark = if self.0.contains('?') { '&' } else { '?' };
            self.0 += &format!("{mark}{key}={}", escaped(value));
        }
    }
}

/// Percent-encodes everything but the unreserved characters (RFC 3986, 2.3).
pub(crate) fn escaped(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
            other => format!("%{other:02X}"),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_input_stays_within_one_segment_or_value() {
        let mut query = Query::new(format!("/v1/logs/{}", escaped("a/b?c")));
        query.add("tail", Some("1&2"));
        query.add("none", None);
        query.add("name", Some("é"));
        assert_eq!(query.0, "/v1/logs/a%2Fb%3Fc?tail=1%262&name=%C3%A9");
    }
}
