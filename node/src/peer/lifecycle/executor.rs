//! Starts the configured executor, or a stub that reports why this machine cannot run tasks.

use std::net::SocketAddr;
use std::sync::Arc;

use rialto_node_base::sys::delegation::parent_cgroup;
use rialto_node_base::sys::probe::probe;
use rialto_node_driver::ports::TaskPort;
use rialto_node_executor as executor;
use rialto_node_executor::deadlines::Deadlines;
use rialto_node_executor::logs::LogStore;
use rialto_node_executor::{Executor, ExecutorEvent, HostResources, Sessions};
use rialto_node_images::{Fetch, Images, Logins, Settings};
use rialto_node_network as network;
use rialto_node_network::Network;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_node_task::host_image::exposed_directory;
use rialto_protocol::base::ids::{ClaimId, PeerId};
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::{Executor as Described, Resources, TaskSpec};
use rialto_protocol::{Event, Input};
use tokio::sync::{mpsc, oneshot};

use crate::config::{Config, ExecutorKind};
use crate::peer::adapters::task_port::ExecutorPort;
use crate::peer::context::Context;
use crate::peer::services::secrets::SecretManager;
use crate::peer::services::trials::FirstTrial;
use crate::peer::warnings::{Warnings, warn};

/// Maximum number of executor reports queued for the brain.
const REPORTS_QUEUED_MAX: usize = 1_024;

/// The started executor and the handles that the rest of the peer uses.
pub struct ExecutorSetup {
    pub tasks: Arc<dyn TaskPort>,
    pub described: Described,
    /// Present if the machine runs containers.
    pub images: Option<Images>,
    /// Present if the machine runs containers.
    pub logs: Option<LogStore>,
    /// Present if tasks have their own addresses.
    pub network: Option<Network>,
    /// Returns whether no task is running here.
    pub is_idle: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Present if the machine runs containers.
    pub sessions: Option<Sessions>,
    /// The executor's reports.
    pub reports: mpsc::Receiver<ExecutorEvent>,
}

/// The executor's dependencies on the rest of the peer.
pub struct ExecutorDeps {
    /// The lease deadlines until which tasks may run.
    pub deadlines: Deadlines,
    /// The address of the etcd API.
    pub etcd: Option<SocketAddr>,
}

/// Starts the configured executor, if this process has the required privileges. Its reports queue up in `reports`.
pub fn start(
    cx: &Context,
    config: &Config,
    fetch: Arc<dyn Fetch>,
    secrets: Arc<SecretManager>,
    deps: ExecutorDeps,
) -> ExecutorSetup {
    let (reports_tx, reports) = mpsc::channel(REPORTS_QUEUED_MAX);
    let (executor, described, network) = match config.executor {
        ExecutorKind::Null => (Executor::null(reports_tx), Described::Null, None),
        ExecutorKind::Container => match containers(cx, config, fetch, secrets, reports_tx.clone(), deps) {
            Ok((executor, network)) => (executor, Described::Container, network),
            Err(reason) => {
                tracing::warn!("this machine cannot run tasks and offers no capacity: {reason}");
                let tasks = Arc::new(NoTasks { reason: reason.clone(), reports_tx: reports_tx.clone() });
                let _ = reports_tx.try_send(ExecutorEvent::Found);
                return ExecutorSetup {
                    tasks,
                    described: Described::None(reason),
                    images: None,
                    logs: None,
                    network: None,
                    sessions: None,
                    is_idle: Arc::new(|| true),
                    reports,
                };
            }
        },
    };
    let (images, logs, sessions) = (executor.images().cloned(), executor.logs(), executor.sessions());
    if let Some(sessions) = &sessions {
        sessions.offer_memory(crate::machine::capacity(config).get(MEMORY_BYTES));
    }
    let executor = Arc::new(executor);
    let looked_at = Arc::downgrade(&executor);
    let is_idle = Arc::new(move || looked_at.upgrade().is_none_or(|executor| executor.is_idle()));
    let tasks = Arc::new(ExecutorPort(executor));
    ExecutorSetup { tasks, described, images, logs, network, sessions, is_idle, reports }
}

fn containers(
    cx: &Context,
    config: &Config,
    fetch: Arc<dyn Fetch>,
    secrets: Arc<SecretManager>,
    reports_tx: mpsc::Sender<ExecutorEvent>,
    deps: ExecutorDeps,
) -> Result<(Executor, Option<Network>), String> {
    probe()?;
    let logins: Arc<dyn Logins> = secrets.clone();
    let settings = Settings {
        registries: config.registries.clone(),
        logins: Some(logins),
        bytes_max: config.image_bytes_max,
        free_bytes_min: config.evict_images_below_bytes,
        ..Default::default()
    };
    let images =
        Images::of_peer(&cx.data, settings).map_err(|error| format!("cannot open the image store: {error}"))?;
    let network = network(config, cx.me, &cx.warnings);
    let (allows, devices) = (config.allow.clone(), config.devices.clone());
    let provisions = HostResources { allows, devices, gpus: config.cdi_gpus.clone(), secrets: Some(secrets) };
    // The socket makes its user an administrator, and the key lets its reader pose as the peer.
    let private = config.api_tls_files.iter().map(|files| &files.key).chain([&config.socket]);
    let config = executor::Config {
        data: cx.data.clone(),
        prefix: cgroup_prefix(cx.me),
        hide: private.filter_map(|file| exposed_directory(file)).collect(),
        network: network.clone(),
        provisions,
        remap: config.userns_remap,
        deadlines: deps.deadlines,
        etcd: deps.etcd,
        shim: "/proc/self/exe".into(),
    };
    let executor = Executor::container(config, images, fetch, reports_tx);
    Ok((executor.map_err(|error| format!("cannot start the executor: {error}"))?, network))
}

/// The parent of the cgroups of this peer's tasks and copies.
pub fn cgroup_prefix(me: PeerId) -> String {
    format!("{}/{}", parent_cgroup(), &me.hex()[..12])
}

/// Opens the task network, if it is configured and the host supports it.
fn network(config: &Config, me: PeerId, warnings: &Warnings) -> Option<Network> {
    let settings = network::Settings { me, range: config.task_range?, overlay: config.overlay };
    match Network::open(settings) {
        Ok(network) => Some(network),
        Err(error) => {
            let next_step = "install nftables, run `modprobe nf_tables` and restart the peer, \
                             or pass --task-range none if this is intended";
            warn(
                warnings,
                format!("cannot set up the task network, so tasks use the host network: {error}; {next_step}"),
            );
            None
        }
    }
}

/// Forwards the executor's reports to the brain. `logs` is `None` if the machine keeps none.
pub fn forward_reports(
    cx: &Context,
    queue: mpsc::Receiver<ExecutorEvent>,
    logs: Option<LogStore>,
    sessions: Option<Sessions>,
    trial: Option<FirstTrial>,
) {
    let reports = Reports { queue, unsent: None, logs, sessions, trial };
    cx.lasting().supervise(Name::TaskReports, reports, |cx, reports| Box::pin(carry(cx, reports)));
}

struct Reports {
    queue: mpsc::Receiver<ExecutorEvent>,
    /// The report that waits for room in the brain's queue. The inputs that precede it are safe to repeat.
    unsent: Option<ExecutorEvent>,
    logs: Option<LogStore>,
    sessions: Option<Sessions>,
    /// Present if the machine runs containers.
    trial: Option<FirstTrial>,
}

async fn carry(cx: &Context, Reports { queue, unsent, logs, sessions, trial }: &mut Reports) -> Result<(), Failure> {
    loop {
        succeeded();
        if unsent.is_none() {
            *unsent = queue.recv().await;
        }
        let report = unsent.clone().or_closed()?;
        // A task that has succeeded just before its eviction needs no second run, unless it has lost a process.
        if let ExecutorEvent::Task { claim, report } = &report
            && report.is_end()
            && !matches!(report, TaskReport::Exited { exit_code: 0, oom_killed: false, .. })
            && sessions.as_ref().is_some_and(|sessions| sessions.was_evicted(*claim))
        {
            // The brain must have this before the exit.
            cx.send(Input::KilledForShortage(*claim)).await?;
            cx.flush().await?;
        }
        if let ExecutorEvent::Task { claim, report: TaskReport::Exited { .. } } = report
            && logs.as_ref().is_none_or(|logs| logs.is_empty(claim))
        {
            cx.events.send(Event::Silent { claim }).await.or_closed()?;
        }
        // The brain bids once it has all tasks, so it must know by then what this machine lacks.
        if let Some(trial) = trial.as_mut().filter(|_| report == ExecutorEvent::Found) {
            trial.reported().await;
        }
        let event = match report {
            ExecutorEvent::Task { claim, report } => Event::Task { claim, report },
            ExecutorEvent::Found => Event::TasksFound,
        };
        cx.events.send(event).await.or_closed()?;
        *unsent = None;
    }
}

/// A stub executor that fails every task. The machine offers no capacity, so this affects only claims from an earlier
/// run that had a working executor.
struct NoTasks {
    reason: String,
    reports_tx: mpsc::Sender<ExecutorEvent>,
}

impl NoTasks {
    fn fail(&self, claim: ClaimId) {
        let report = TaskReport::Failed { reason: format!("this machine cannot run tasks: {}", self.reason) };
        let _ = self.reports_tx.try_send(ExecutorEvent::Task { claim, report });
    }
}

impl TaskPort for NoTasks {
    fn start(&self, claim: ClaimId, _: Arc<TaskSpec>) {
        self.fail(claim);
    }

    fn stop(&self, claim: ClaimId, _: u64) {
        self.fail(claim);
    }

    fn forget(&self, _: ClaimId) {}

    fn prepare(&self, _: ClaimId, _: Arc<TaskSpec>) -> Option<oneshot::Receiver<Result<(), String>>> {
        None
    }

    fn discard(&self, _: ClaimId) {}

    fn resize(&self, _: ClaimId, _: u64, _: Resources) {}

    fn await_requests(&self, _: ClaimId, _: Vec<u16>) -> Option<oneshot::Receiver<()>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::context::tests::{context, restart};

    #[tokio::test(start_paused = true)]
    async fn reports_that_wait_for_a_busy_brain_survive_a_restart_in_order() {
        let (cx, _, mut events) = context();
        let (reports_tx, reports) = mpsc::channel(REPORTS_QUEUED_MAX);
        let executor = NoTasks { reason: "it is a test".into(), reports_tx };
        let claims = [1, 2, 3].map(|byte| ClaimId([byte; 16]));
        claims.iter().for_each(|claim| executor.fail(*claim));
        forward_reports(&cx, reports, None, None, None);
        for expected in claims {
            restart(Name::TaskReports).await;
            assert!(matches!(events.try_recv(), Ok(Event::Task { claim, .. }) if claim == expected));
        }
        restart(Name::TaskReports).await;
        assert!(events.is_empty());
    }
}
