//! Runs one call of a pool's provider as a task.
//!
//! The request travels through an attach session, so an invitation enters neither the ledger nor a log.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_driver::clock;
use rialto_node_pools::{Call, Output, OutputError};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame, Open};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::machine_pool::{PoolSpec, Provider};
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::provider_task::ProviderTask;
use rialto_protocol::model::volume::Content;
use rialto_protocol::model::{AppSpec, Mode, Restart, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use tokio::time::{Instant, timeout, timeout_at};

use crate::apps::placement_error;
use crate::apps::validate::check_spec;
use crate::http::caller::Caller;
use crate::http::error::Problem;
use crate::tasks::progress::has_ended;
use crate::tasks::session_client::SessionClient;
use crate::tasks::sessions::open_attach;
use crate::{Api, Shared};

/// The author of the tasks in events. No user's name contains a space.
const USER: &str = "pool controller";

pub(super) fn failure(reason: impl Display) -> Problem {
    Problem::new(ErrorCode::Conflict, reason.to_string())
}

fn as_daemon(api: &Arc<Api>, namespace: &str) -> Shared {
    Shared::new(api.clone(), Arc::new(Caller::of_daemon(USER, namespace)))
}

/// Refuses a provider that could not run.
pub(super) async fn check(api: &Arc<Api>, provider: &Provider) -> Result<(), Problem> {
    let (api, service) = (as_daemon(api, &provider.namespace), &provider.service);
    let has_other_use = service.schedule.is_some() || service.autoscale.is_some() || service.mode != Mode::Replicated;
    let has_reservation =
        !service.reservations.0.is_empty() || !service.ports.is_empty() || service.container.gpus.is_some();
    if has_other_use || has_reservation || service.is_spare() {
        let message =
            "a provider runs once per call, so it has no schedule, mode, scaling, tier, reservations, ports or GPUs";
        return Err(Problem::invalid(message).at("provider.service"));
    }
    let once = ServiceSpec { replicas: 1, restart: Restart::No, ..service.clone() };
    check_spec(&AppSpec { services: [(ProviderTask::SERVICE.into(), once)].into(), single_run: true })?;
    let app = new_name();
    for file in &service.container.mounts.files {
        let Content::Sealed(secret) = &file.content else { continue };
        let name = secret.of(&app);
        let asked = name.clone();
        if !api.read(move |view| view.has_secret(&asked)).await? {
            let hint = format!("set it with `{} secret set {name} FILE`", cli_for(api.namespace()));
            return Err(Problem::not_found(format!("secret {name}")).at("provider.service").hint(hint));
        }
    }
    runnable(&api, &app, ProviderTask::app(service.clone(), 0, provider.timeout_ms)).await.map(drop)
}

/// Resolves the image as a run does, and refuses an app that the namespace or all machines forbid.
async fn runnable(api: &Shared, app: &str, spec: AppSpec) -> Result<AppSpec, Problem> {
    let (spec, _) = api.resolved(app, spec, false, &mut Default::default()).await?;
    let spec = api.with_architectures(app, spec).await?;
    api.read(move |view| placement_error(view, &spec).map_or(Ok(spec), Err)).await?
}

/// A provider that runs and waits for its request. Dropping it removes its app.
pub(super) struct Task<'a> {
    api: Shared,
    pool: &'a PoolSpec,
    app: String,
    claim: String,
    /// Whether the app stays for a while, because only its log explains its failure.
    is_kept: bool,
}

impl<'a> Task<'a> {
    pub async fn start(api: &Arc<Api>, pool: &'a PoolSpec) -> Result<Self, Problem> {
        let (api, app) = (as_daemon(api, &pool.provider.namespace), new_name());
        let (now, abandoned) = api.read(|view| (view.cluster_time(), view.abandoned_provider_tasks())).await?;
        for app in abandoned {
            remove(&api, app).await;
        }
        let mut service = pool.provider.service.clone();
        let takes_tasks = api
            .read(|view| view.machines().iter().any(|row| row.this && row.state != "draining" && row.reason.is_none()));
        if takes_tasks.await? && service.constraints.is_empty() {
            // The pool never deletes its controller.
            service.constraints = vec![Constraint { label: None, equal: true, values: vec![api.machine.clone()] }];
        }
        let spec = runnable(&api, &app, ProviderTask::app(service, now, pool.provider.timeout_ms)).await?;
        let mut task = Task { api: api.clone(), pool, app: app.clone(), claim: String::new(), is_kept: false };
        api.request(Request::Deploy { change: new_change(), author: api.user(), app, spec }).await?;
        task.claim = task.running_claim().await?;
        Ok(task)
    }

    fn time_limit(&self) -> Duration {
        Duration::from_millis(self.pool.provider.timeout_ms)
    }

    async fn running_claim(&mut self) -> Result<String, Problem> {
        let (deadline, mut watcher) = (Instant::now() + self.time_limit(), self.api.watch(&self.app).await?);
        loop {
            let seen = watcher.seen.clone();
            if let Some(claim) = seen.claims.iter().find(|claim| claim.row.state == "running") {
                return Ok(claim.claim.hex());
            }
            let reason = seen.rows.iter().find_map(|row| row.reason.clone());
            if seen.claims.iter().any(|claim| has_ended(&claim.row)) {
                let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
                return Err(self.with_log(format!("the provider ended before it read its request{reason}")));
            }
            match timeout_at(deadline, watcher.changed()).await {
                Ok(true) => {}
                Ok(false) => return Err(Problem::going_down()),
                Err(_) => {
                    let reason = self.obstacle().await.or(reason).unwrap_or_else(|| "it is still pending".into());
                    return Err(failure(format!("the provider did not start in time: {reason}")));
                }
            }
        }
    }

    /// The reason why a machine does not take the pending task, preferably this machine's.
    async fn obstacle(&self) -> Option<String> {
        let subject = Subject::of(&self.app);
        let explained = self.api.read(move |view| view.explain(&subject).ok()).await.ok()??;
        let reasons = explained.services.into_iter().flat_map(|service| service.machines);
        reasons.max_by_key(|reason| reason.machines.contains(&self.api.machine)).map(|reason| reason.text)
    }

    fn with_log(&mut self, reason: impl Display) -> Problem {
        self.is_kept = true;
        failure(reason).hint(format!("see `{} logs {}`", cli_for(self.api.namespace()), self.app))
    }

    /// Passes the request, unless the monotonic time `start_by_ms` is over, and waits until the provider has succeeded.
    pub async fn call(mut self, call: Call<'_>, start_by_ms: Option<u64>) -> Result<Output, Problem> {
        let cluster = self.api.read(|view| view.cluster_id()).await?;
        // The session that owns the input gets no output.
        let (mut reader, mut writer) = match self.attach().await {
            Ok(sessions) => sessions,
            Err(problem) => {
                return Err(self.with_log(format!("cannot pass the provider its request: {}", problem.body().message)));
            }
        };
        let now = clock::now();
        if start_by_ms.is_some_and(|start_by_ms| now.ms >= start_by_ms) {
            return Err(failure("the provider did not start in time"));
        }
        let request = call.request(cluster, self.pool, now.wall + self.pool.provider.timeout_ms);
        let exchange = async {
            let input = request.chunks(FRAME_BYTES_MAX).map(|part| Frame::Input(part.to_vec()));
            for frame in input.collect::<Vec<_>>().into_iter().chain([Frame::InputEnd]) {
                // The reader learns the cause.
                if writer.send(&frame).await.is_err() {
                    break;
                }
            }
            let mut output = Output::default();
            loop {
                match reader.receive().await? {
                    Frame::Output(bytes) => output.push(&bytes),
                    Frame::ErrorOutput(bytes) => output.push_error(&bytes),
                    Frame::Ended(code) => return Ok::<_, Problem>((output, code)),
                    _ => {}
                }
            }
        };
        let late = || failure("the provider did not finish in time").hint("raise the pool's --provider-timeout");
        let (output, code) = timeout(self.time_limit(), exchange).await.map_err(|_| late())??;
        match output.check(code) {
            Ok(()) => Ok(output),
            // The log of a creation could show the invitation.
            Err(error @ OutputError::Silent(_)) if !matches!(call, Call::Create { .. }) => Err(self.with_log(error)),
            Err(error) => Err(failure(error)),
        }
    }

    /// Opens a session for the output, and then one for the input.
    async fn attach(&self) -> Result<(SessionClient, SessionClient), Problem> {
        let mut reader = SessionClient::new(open_attach(&self.api, &self.claim).await?);
        reader.send(&Frame::Open(Open::Attach { input: false, size: None })).await?;
        let mut writer = SessionClient::new(open_attach(&self.api, &self.claim).await?);
        writer.send(&Frame::Open(Open::Attach { input: true, size: None })).await?;
        Ok((reader, writer))
    }
}

impl Drop for Task<'_> {
    fn drop(&mut self) {
        let (api, app) = (self.api.clone(), std::mem::take(&mut self.app));
        if let (false, Ok(runtime)) = (self.is_kept, tokio::runtime::Handle::try_current()) {
            runtime.spawn(async move { remove(&api, app).await });
        }
    }
}

/// Removes the app of a task. If that fails, the task still ends at its deadline, and a later call removes the app.
async fn remove(api: &Shared, app: String) {
    if let Err(problem) = api.request(Request::Remove { change: new_change(), author: api.user(), app }).await {
        tracing::debug!(error = %problem.body().message, "cannot remove the task of a provider");
    }
}

fn new_change() -> ChangeId {
    ChangeId(*uuid::Uuid::now_v7().as_bytes())
}

/// Builds a name from the random end of a change ID.
fn new_name() -> String {
    format!("pool-{}", &new_change().hex()[20..])
}
