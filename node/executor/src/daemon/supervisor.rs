//! Supervises container tasks. Each task has one background job that prepares its image, starts its shim and follows
//! the shim until the task exits.

mod archive;
mod ending;
mod images;
mod launch;
mod network;
mod output;
mod start;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::TaskSpec;
use rialto_data::model::options::Tier;
use rialto_data::model::task::TaskReport;
use rialto_data::model::volume::Content;
use rialto_node_base::pool::{Permit, Pool};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::spare;
use rialto_node_images::{Fetch, Images, Lease};
use rialto_node_task::anonymous::AnonymousVolumes;
use rialto_node_task::control::{Request, Response, State, TEARDOWN_DELAY};
use rialto_node_task::dir::{Exit, Lease as TaskLease, TaskDir, VERSION};
use rialto_node_task::outputs::Ending;
use rialto_node_task::volumes::VolumeStore;
use rialto_node_task::{devices, mounts};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::images::TaskImages;
use super::block_volumes::BlockVolumes;
use super::config::Config;
use super::etc::HostEtc;
use super::fork_client::ForkClient;
use super::health::{self, Check, HealthStatus};
use super::logs::{LOG_BYTES_MAX, LogStore};
use super::messages::{Command, ExecutorEvent, NO_CONTAINER};
use super::parent_cgroups::ParentCgroups;
use super::port_readiness;
use super::shim_client::ShimClient;
use super::task_table::{Phase, StopRequest, TaskTable};

/// How long a task may outlive its grace period before its shim is considered stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the start of a task without ports or checks goes unreported. If the task exits meanwhile, one record covers
/// both events, and no machine adds the task to its load balancing.
const BRIEF: Duration = Duration::from_millis(10);

/// The directory of compiled seccomp profiles, relative to the data directory.
pub(super) const SECCOMP_CACHE: &str = "executor/seccomp";

/// The parent of the task directories, relative to the data directory.
const TASKS: &str = "executor/tasks";

/// The decrypted secrets of a task, keyed by their index in its list of files.
type SecretFiles = BTreeMap<usize, Vec<u8>>;

/// The state that all task jobs share.
pub(super) struct Supervisor {
    pub config: Config,
    pub images: Images,
    pub volumes: VolumeStore,
    pub anonymous: AnonymousVolumes,
    pub block_volumes: OnceLock<Box<dyn BlockVolumes>>,
    /// Notified when a start may have created a volume or found one missing.
    pub volumes_used: Notify,
    /// The devices assigned to each task. An assignment is recorded here before the task's plan is written.
    units: Mutex<BTreeMap<ClaimId, Vec<devices::Unit>>>,
    fetch: Arc<dyn Fetch>,
    reports: mpsc::Sender<ExecutorEvent>,
    pub table: Arc<TaskTable>,
    pub preparations: super::prepare::Jobs,
    pub sockets: super::workload::SocketQueue,
    pub siblings: super::name_files::Siblings,
    pub hierarchies: Arc<Hierarchies>,
    /// The cgroups that hold those of the ordinary tasks and of the spare tasks.
    pub cgroup_parents: [String; 2],
    pub parent_cgroups: ParentCgroups,
    pub memory_guard: super::memory_guard::MemoryGuard,
    pub resizes: super::resize::Resizes,
    archiving: archive::Archiving,
    /// Counts the tasks that have ended without having run.
    pub failed_starts: watch::Sender<u64>,
    pub etc: HostEtc,
    shims: ForkClient,
    /// Limits each namespace's concurrent starts. More would only compete for the same CPUs.
    starts: Pool,
    /// The same for spare tasks, which start slowly on a busy machine and must not hold up other tasks.
    spare_starts: Pool,
    /// Cancelled when the executor is dropped. Jobs end then, but containers keep running.
    pub quit: CancellationToken,
    /// Keeps the descriptor that `config.shim` refers to open.
    _program: Option<OwnedFd>,
    pub runtime: Handle,
}

impl Supervisor {
    pub fn new(
        mut config: Config,
        images: Images,
        fetch: Arc<dyn Fetch>,
        reports: mpsc::Sender<ExecutorEvent>,
    ) -> io::Result<Self> {
        config.data = std::path::absolute(&config.data)?;
        config.hide.push(config.data.clone());
        // A task can run `/proc/self/exe` and must not be able to modify the host's binary through it. If the read-only
        // mount fails, shims start from the original path.
        let program = mounts::detached::read_only(&config.shim)
            .inspect_err(
                |error| warn!(%error, "cannot mount the rialtod binary read-only; tasks may be able to modify it"),
            )
            .ok();
        if let Some(program) = &program {
            config.shim = format!("/proc/self/fd/{}", program.as_raw_fd()).into();
        }
        for name in ["tasks", "bench"] {
            TaskDir::at(config.data.join("executor").join(name)).create()?;
        }
        // Another build may have compiled the cached profiles. Tasks also start without the directory.
        let cache = TaskDir::at(config.data.join(SECCOMP_CACHE));
        if let Err(error) = cache.remove().and_then(|()| cache.create()) {
            warn!(%error, "cannot reset the cache of seccomp profiles; tasks may start more slowly");
        }
        let etc = HostEtc::at(config.data.join("executor/etc"));
        etc.update(std::time::Instant::now());
        let volumes = VolumeStore::open(&config.data)?;
        let hierarchies = Arc::new(Hierarchies::find()?);
        let (counting, parents) = (hierarchies.clone(), config.prefix.clone());
        Handle::current().spawn_blocking(move || counting.count_disks(&parents));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let quit = CancellationToken::new();
        let cgroup_parents = [config.prefix.trim_matches('/').to_owned(), spare::parent_beside(&config.prefix)];
        Ok(Self {
            etc,
            anonymous: AnonymousVolumes::at(&config.data),
            block_volumes: OnceLock::new(),
            volumes_used: Notify::new(),
            parent_cgroups: ParentCgroups::new(hierarchies.clone(), &cgroup_parents),
            cgroup_parents,
            memory_guard: Default::default(),
            resizes: Default::default(),
            archiving: Default::default(),
            failed_starts: watch::Sender::new(0),
            shims: ForkClient::new(config.shim.clone(), &config.data.join(TASKS), quit.clone()),
            config,
            images,
            volumes,
            units: Mutex::default(),
            fetch,
            reports,
            table: Arc::default(),
            preparations: Default::default(),
            sockets: Default::default(),
            siblings: Default::default(),
            hierarchies,
            starts: Pool::new((2 * cores).max(4)),
            spare_starts: Pool::new((2 * cores).max(4)),
            quit,
            _program: program,
            runtime: Handle::current(),
        })
    }

    pub fn dir(&self, claim: ClaimId) -> TaskDir {
        TaskDir::at(self.tasks().join(claim.hex()))
    }

    pub fn tasks(&self) -> PathBuf {
        self.config.data.join(TASKS)
    }

    /// The cgroup of a task, from the root of a hierarchy.
    pub fn cgroup(&self, claim: ClaimId, spec: &TaskSpec) -> String {
        let [ordinary, spare] = &self.cgroup_parents;
        format!("/{}/{}", if is_spare(spec) { spare } else { ordinary }, claim.hex())
    }

    /// Waits until the task may start.
    pub async fn start_permit(&self, spec: &TaskSpec) -> Permit {
        let pool = if is_spare(spec) { &self.spare_starts } else { &self.starts };
        pool.take(&spec.task.app.namespace).await
    }

    pub fn bench(&self) -> PathBuf {
        self.config.data.join("executor/bench")
    }

    pub fn logs(&self) -> LogStore {
        LogStore { tasks: self.tasks(), table: self.table.clone(), archive: self.archiving.archive.clone() }
    }

    pub fn order(self: &Arc<Self>, order: Command) {
        match order {
            Command::Start { claim, spec } => match self.table.enter(claim, Phase::Starting, TaskReport::Starting) {
                Ok(stop_requests) => self.job(self.clone().begin(claim, spec, stop_requests)),
                Err(last) => {
                    // The previous daemon may have ended before it had resized the task.
                    self.resize(claim, spec.reserved_cpu_millis, &spec.limits);
                    self.repeat(claim, last);
                }
            },
            Command::Stop { claim, grace_ms } => {
                if let Err(last) = self.table.request_stop(claim, after(grace_ms), false) {
                    self.repeat(claim, last.unwrap_or_else(|| TaskReport::Failed { reason: NO_CONTAINER.into() }));
                }
            }
            Command::Forget { claim } => {
                if self.table.request_stop(claim, Instant::now(), true).is_err() {
                    self.archive_and_forget(claim);
                }
            }
        }
    }

    pub async fn stop_all(&self, stop_by: Instant) {
        for claim in self.table.alive() {
            let phase = self.table.watch(claim);
            // An error means that the task has already ended.
            let _ = self.table.request_stop(claim, stop_by, false);
            if let Some(mut phase) = phase {
                let _ = phase.wait_for(|phase| *phase == Phase::Ended).await;
            }
        }
    }

    /// Runs a job until it is done or the executor is dropped.
    pub fn job(&self, job: impl Future<Output = ()> + Send + 'static) {
        let quit = self.quit.clone();
        self.runtime.spawn(async move {
            // A job takes no further step after the cancellation, even if that step is ready.
            tokio::select! {
                biased;
                () = quit.cancelled() => {}
                () = job => {}
            }
        });
    }

    fn repeat(self: &Arc<Self>, claim: ClaimId, report: TaskReport) {
        let supervisor = self.clone();
        self.job(async move { supervisor.emit(ExecutorEvent::Task { claim, report }).await });
    }

    pub async fn emit(&self, event: ExecutorEvent) {
        // The receiver is gone only when the peer is shutting down.
        let _ = self.reports.send(event).await;
    }

    async fn report_change(&self, claim: ClaimId, phase: Phase, report: TaskReport) {
        if self.table.record(claim, phase, &report) {
            self.emit(ExecutorEvent::Task { claim, report }).await;
        }
    }

    /// Obtains the image, the secrets and a start permit for a task.
    pub async fn prepare(&self, spec: &TaskSpec) -> Result<(TaskImages, Vec<Lease>, SecretFiles, Permit), String> {
        let secrets = self.open_secrets(spec).await?;
        self.images.ensure_shipped(spec, self.fetch.as_ref()).await?;
        let (images, leases) = self.obtain_images(spec).await?;
        if let Some(network) = self.config.network.as_ref().filter(|_| spec.address.is_some()) {
            network.wait_until_set_up().await;
        }
        let permit = self.start_permit(spec).await;
        Ok((images, leases, secrets, permit))
    }

    /// Decrypts the secret files of a task.
    async fn open_secrets(&self, spec: &TaskSpec) -> Result<SecretFiles, String> {
        let mut files = SecretFiles::new();
        for (number, file) in spec.container.mounts.files.iter().enumerate() {
            let Content::Sealed(name) = &file.content else { continue };
            let (stored, name) = (name.stored(&spec.task.app), name.of(&spec.task.app.name));
            let none = || format!("secret {name}: secrets are not available on this machine");
            let secrets = self.config.provisions.secrets.as_ref().ok_or_else(none)?;
            files.insert(number, secrets.unseal(&stored).await.map_err(|reason| format!("secret {name}: {reason}"))?);
        }
        rialto_node_task::secret_variables::check(spec, &files)?;
        Ok(files)
    }

    /// Follows the shim of an adopted task, and reports the task's end.
    pub async fn supervise(
        self: &Arc<Self>,
        claim: ClaimId,
        mut shim: ShimClient,
        mut stop_requests: watch::Receiver<StopRequest>,
    ) {
        let _watch = self.parent_cgroups.watch();
        let exit = self.follow(claim, &mut shim, &mut stop_requests, None).await;
        self.end(claim, &exit, &stop_requests).await;
        wait_for_close(&mut shim).await;
    }

    /// Follows a shim until its task has ended. Passes stop requests and lease renewals on to it.
    async fn follow(
        self: &Arc<Self>,
        claim: ClaimId,
        shim: &mut ShimClient,
        stop_requests: &mut watch::Receiver<StopRequest>,
        mut permit: Option<Permit>,
    ) -> Exit {
        // When the shim counts as stuck, or `None` before the first stop request.
        let mut stuck_at: Option<Instant> = None;
        let plan = self.dir(claim).read_plan().ok();

        // Steps and file servers may take long, and must not hold up the starts of other tasks.
        let is_slow =
            plan.iter().any(|plan| !plan.step_images.is_empty() || !plan.container.mounts.filesystems.is_empty());
        if is_slow {
            permit = None;
        }

        let spare_cgroup = plan.as_ref().filter(|plan| plan.is_spare()).map(|plan| plan.cgroup.clone());
        if let Some(cgroup) = spare_cgroup.clone() {
            self.guard_against(claim, cgroup);
        }

        let check = plan.as_ref().and_then(Check::of);
        let mut deadline = plan.as_ref().filter(|plan| plan.leased).map(|_| self.config.deadlines.of(claim));
        // Deliver a deadline that was set before the shim started.
        deadline.iter_mut().for_each(watch::Receiver::mark_changed);

        let mut health: Option<watch::Receiver<HealthStatus>> = None;
        // The last report of the running task, or `None` before it has started.
        let mut runs: Option<TaskReport> = None;
        // When a start that has been recorded but not yet reported must be reported.
        let mut report_at: Option<Instant> = None;
        // Fires when the pre-stop command has finished.
        let mut preparing: Option<oneshot::Receiver<()>> = None;
        let mut archiving = None;
        let mut log_end = 0;

        let growth = plan.as_ref().filter(|plan| plan.log_bytes_max == LOG_BYTES_MAX).map(|_| archive::next_step(0));
        for request in [Request::Hello { version: VERSION }, Request::Watch].into_iter().chain(growth) {
            // A dead shim is detected by the read below.
            let _ = shim.send(&request).await;
        }

        // Deliver a stop request that arrived before the shim started.
        stop_requests.mark_changed();

        // The loop yields `None` if the shim has died or is stuck, and so cannot say how the task ended.
        let exit = loop {
            tokio::select! {
                received = shim.receive() => match received {
                    Ok(Some(Response::State { state: State::Ended { exit } })) => break Some(exit),
                    Ok(Some(Response::State { state: State::Starting })) => {}
                    Ok(Some(Response::State { state: State::Running { started_at, digest } })) => {
                        // Only a task that this daemon has started holds a permit.
                        let is_new = permit.take().is_some();
                        health = match (health, &plan) {
                            (None, Some(plan)) => {
                                let start = |check: Check| health::watch(self, claim, plan.clone(), check, started_at);
                                port_readiness::watch(self, claim, plan, started_at, check.clone().map(start))
                            }
                            (known, _) => known,
                        };

                        let now = health.as_ref().map(|health| health.borrow().clone()).unwrap_or_default();
                        let HealthStatus { health, ailment } = now;
                        let report = TaskReport::Running { image_digest: digest, started_at, health, ailment };
                        runs = Some(report.clone());

                        if is_new && check.is_none() && plan.as_ref().is_some_and(|plan| plan.listens.is_empty()) {
                            self.table.record(claim, Phase::Live, &report);
                            report_at = Some(Instant::now() + BRIEF);
                        } else {
                            self.report_change(claim, Phase::Live, report).await;
                        }
                    }
                    Ok(Some(Response::Output { end })) => {
                        archiving = Some(self.archive_closed_files(claim));
                        log_end = end;
                    }
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => break None,
                },
                () = sleep_until(report_at.unwrap_or_else(Instant::now)), if report_at.is_some() => {
                    self.report_start(claim, &mut report_at, &runs).await;
                }
                Some(now) = next_health(&mut health) => {
                    if let Some(TaskReport::Running { health, ailment, .. }) = &mut runs {
                        *health = now.health;
                        *ailment = now.ailment;
                    }
                    if let Some(report) = runs.clone() {
                        self.report_change(claim, Phase::Live, report).await;
                    }
                }
                Ok(()) = stop_requests.changed() => {
                    let stop_by = stop_requests.borrow_and_update().stop_by;
                    if let Some(stop_by) = stop_by {
                        if spare_cgroup.is_some() && runs.is_some() && stop_by <= Instant::now() {
                            // An eviction must free the memory at once, even if the task gets no CPU time.
                            let supervisor = self.clone();
                            let _ = self.runtime.spawn_blocking(move || supervisor.kill_spare(claim)).await;
                        }

                        // Run the pre-stop command only for a running task's first stop request. A second request skips
                        // it.
                        let is_first_request = stuck_at.is_none();
                        let pre_stop = match &plan {
                            Some(plan) if is_first_request && runs.is_some() => plan.container.pre_stop.clone(),
                            _ => None,
                        };
                        match pre_stop {
                            Some(command) => preparing = Some(self.prepare_stop(claim, command, stop_by)),
                            None => stop(shim, stop_by).await,
                        }
                        stuck_at = Some(stop_by + STUCK_TIMEOUT);
                    }
                }
                until_ms = next_deadline(&mut deadline) => {
                    let dir = self.dir(claim);
                    let lease = dir.read_lease().map(|lease| TaskLease { until_ms, ..lease });
                    if let Err(error) = lease.and_then(|lease| dir.write_lease(&lease)) {
                        warn!(%claim, %error, "cannot record the task's lease");
                    }
                    // A dead shim is detected by the next read.
                    let _ = shim.send(&Request::Renew { until_ms }).await;
                }
                () = finished(&mut archiving) => {
                    archiving = None;
                    // A dead shim is detected by the next read.
                    let _ = shim.send(&archive::next_step(log_end)).await;
                }
                () = finished(&mut preparing) => {
                    preparing = None;
                    let stop_by = stop_requests.borrow().stop_by;
                    if let Some(stop_by) = stop_by {
                        stop(shim, stop_by).await;
                    }
                }
                () = sleep_until(stuck_at.unwrap_or_else(Instant::now)), if stuck_at.is_some() => {
                    warn!(%claim, "the shim did not stop its task in time; killing the shim");
                    break None;
                }
            }
        };

        drop(permit);
        let exit = match exit {
            Some(exit) => exit,
            None => self.conclude(claim, runs.clone()).await,
        };

        self.memory_guard.forget(claim);
        self.report_start(claim, &mut report_at, &runs).await;
        if runs.is_none() && exit.exit_code.is_some() {
            self.report_missed_start(claim).await;
        }
        exit
    }

    /// Sends the report of a task's start, if it has been delayed.
    async fn report_start(&self, claim: ClaimId, report_at: &mut Option<Instant>, runs: &Option<TaskReport>) {
        if let Some(report) = report_at.take().and_then(|_| runs.clone()) {
            self.emit(ExecutorEvent::Task { claim, report }).await;
        }
    }

    /// Runs the pre-stop command. The returned channel closes when it has finished.
    fn prepare_stop(self: &Arc<Self>, claim: ClaimId, command: Vec<String>, stop_by: Instant) -> oneshot::Receiver<()> {
        let (done, prepared) = oneshot::channel();
        let supervisor = self.clone();
        self.job(async move {
            let grace = stop_by.saturating_duration_since(Instant::now());
            health::pre_stop(&supervisor, claim, command, grace).await;
            drop(done);
        });
        prepared
    }

    pub async fn end(self: &Arc<Self>, claim: ClaimId, exit: &Exit, stop_requests: &watch::Receiver<StopRequest>) {
        if exit.exit_code.is_none() {
            self.failed_starts.send_modify(|count| *count += 1);
        }
        let stopped = stop_requests.borrow().stop_by.is_some();
        self.finish_output(claim, Ending { exit_code: exit.exit_code, stopped }).await;
        self.report_change(claim, Phase::Ended, exit.report()).await;
        self.config.deadlines.forget(&claim);
        if let Some(network) = self.config.network.clone() {
            sleep(TEARDOWN_DELAY).await;
            self.job(async move { network.retire(claim).await });
        }
        if stop_requests.borrow().forget {
            self.archive_and_forget(claim);
        }
    }

    fn forget(&self, claim: ClaimId) {
        self.finish_missed_output(claim);
        if let Err(error) = rialto_node_task::forwarding::hand_over(&self.dir(claim)) {
            warn!(%claim, %error, "cannot keep the task's log for forwarding");
        }
        if let Err(error) = self.dir(claim).remove() {
            warn!(%claim, %error, "cannot remove the task's directory");
        }
        self.table.remove(claim);
    }
}

fn is_spare(spec: &TaskSpec) -> bool {
    spec.container.options().tier == Tier::Spare
}

/// Waits until a shim has cleaned up after its task. Returns `false` if it is stuck.
///
/// While this connection is open, the shim leaves the parent cgroups to the daemon.
async fn wait_for_close(shim: &mut ShimClient) -> bool {
    timeout(STUCK_TIMEOUT, async { while let Ok(Some(_)) = shim.receive().await {} }).await.is_ok()
}

async fn stop(shim: &mut ShimClient, stop_by: Instant) {
    let grace = stop_by.saturating_duration_since(Instant::now());
    // A dead shim is detected by the next read.
    let _ = shim.send(&Request::Stop { grace_ms: grace.as_millis() as u64 }).await;
}

/// Waits for the next change of health. Never completes for a task without checks.
async fn next_health(health: &mut Option<watch::Receiver<HealthStatus>>) -> Option<HealthStatus> {
    let receiver = match health {
        Some(receiver) => receiver,
        None => std::future::pending().await,
    };
    match receiver.changed().await {
        Ok(()) => Some(receiver.borrow_and_update().clone()),
        Err(_) => std::future::pending().await,
    }
}

/// Waits for the next lease deadline. Never completes for a task without a lease.
async fn next_deadline(deadline: &mut Option<watch::Receiver<Option<u64>>>) -> u64 {
    if let Some(receiver) = deadline {
        while receiver.changed().await.is_ok() {
            if let Some(until_ms) = *receiver.borrow_and_update() {
                return until_ms;
            }
        }
    }
    std::future::pending().await
}

/// Waits for a background job. Never completes if none is running.
async fn finished(job: &mut Option<oneshot::Receiver<()>>) {
    match job {
        Some(job) => drop(job.await),
        None => std::future::pending().await,
    }
}

fn after(grace_ms: u64) -> Instant {
    // Cap the grace period at one year, which is effectively unlimited.
    const YEAR_MS: u64 = 365 * 86_400_000;
    Instant::now() + Duration::from_millis(grace_ms.min(YEAR_MS))
}
