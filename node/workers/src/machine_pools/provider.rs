//! Runs one call of a pool's provider as a system task.
//!
//! The request travels through an attach session, so an invitation enters neither the ledger nor a log.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_driver::clock;
use rialto_node_pools::{Call, EXIT_REFUSED, Output, OutputError};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame};
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::machine_pool::PoolSpec;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::provider_task::ProviderTask;
use rialto_protocol::model::system_task::SystemKind;
use tokio::time::timeout;

use crate::http::error::Problem;
use crate::session_client::SessionClient;
use crate::system_task::SystemTask;
use crate::{Context, Scoped};

pub(super) fn failure(reason: impl Display) -> Problem {
    Problem::new(ErrorCode::Conflict, reason.to_string())
}

/// Why a call has failed.
pub(super) enum CallError {
    /// The call has no effect: the provider never got the request, or says that it did nothing.
    Refused(Problem),
    /// The call may have taken effect, or may still.
    Uncertain(Problem),
}

impl From<CallError> for Problem {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused(problem) | CallError::Uncertain(problem) => problem,
        }
    }
}

/// A provider that runs and waits for its request. Dropping it removes its app.
pub(super) struct Task<'a> {
    task: SystemTask,
    pool: &'a PoolSpec,
}

impl<'a> Task<'a> {
    pub async fn start(context: &Arc<Context>, pool: &'a PoolSpec) -> Result<Self, Problem> {
        let scoped = Scoped::new(context, &pool.provider.namespace);
        let mut provider = Self { task: SystemTask::new(&scoped, SystemKind::Provider).await?, pool };
        let mut machine = None;
        let mut service = pool.provider.service.clone();
        let needs = service.clone();
        let takes_tasks = scoped.read(move |view| view.takes_tasks_of(&needs));
        if takes_tasks.await? && service.constraints.is_empty() {
            // The pool never deletes its controller.
            service.constraints = vec![Constraint { label: None, equal: true, values: vec![scoped.machine.clone()] }];
            machine = Some(scoped.machine.as_str());
        }
        let now = scoped.read(|view| view.cluster_time()).await?;
        let spec = ProviderTask::app(service, now, pool.provider.timeout_ms);
        let spec = scoped.host()?.resolve_provider(scoped.namespace(), &provider.task.app, spec).await?;
        match provider.task.start(spec, machine, provider.time_limit()).await? {
            Ok(_) => Ok(provider),
            Err(why) if why.has_ended => {
                Err(provider.with_log(format!("the provider ended before it read its request: {}", why.reason)))
            }
            Err(why) => Err(failure(format!("the provider did not start in time: {}", why.reason))),
        }
    }

    fn time_limit(&self) -> Duration {
        Duration::from_millis(self.pool.provider.timeout_ms)
    }

    fn with_log(&mut self, reason: impl Display) -> Problem {
        self.task.is_kept = true;
        failure(reason).hint(format!("see `{} logs {}`", cli_for(self.task.scoped.namespace()), self.task.app))
    }

    /// Passes the request, unless the monotonic time `start_by_ms` is over, and waits until the provider has succeeded.
    pub async fn call(mut self, call: Call<'_>, start_by_ms: Option<u64>) -> Result<Output, CallError> {
        let cluster = self.task.scoped.read(|view| view.cluster_id()).await.map_err(CallError::Refused)?;
        // The session that owns the input gets no output.
        let (mut reader, mut writer) = match self.attach().await {
            Ok(sessions) => sessions,
            Err(problem) => {
                let reason = format!("cannot pass the provider its request: {}", problem.body().message);
                return Err(CallError::Refused(self.with_log(reason)));
            }
        };
        let now = clock::now();
        if start_by_ms.is_some_and(|start_by_ms| now.ms >= start_by_ms) {
            return Err(CallError::Refused(failure("the provider did not start in time")));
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
        let ended = timeout(self.time_limit(), exchange).await.unwrap_or_else(|_| Err(late()));
        let (output, code) = ended.map_err(CallError::Uncertain)?;

        let problem = match output.check(code) {
            Ok(()) => return Ok(output),
            // The log of a creation could show the invitation.
            Err(error @ OutputError::Silent(_)) if !matches!(call, Call::Create { .. }) => self.with_log(error),
            Err(error) => failure(error),
        };
        Err(if code == EXIT_REFUSED { CallError::Refused(problem) } else { CallError::Uncertain(problem) })
    }

    /// Opens a session for the output, and then one for the input.
    async fn attach(&self) -> Result<(SessionClient, SessionClient), Problem> {
        Ok((self.task.attach(false).await?, self.task.attach(true).await?))
    }
}
