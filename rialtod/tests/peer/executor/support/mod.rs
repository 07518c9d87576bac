//! The test fixture: an executor with its own data directory and cgroup prefix. Any leftover fails the test.

pub mod session;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node::executor::deadlines::Deadlines;
use rialto_node::executor::images::{Fetch, Images};
pub use rialto_node::executor::logs::ANY_TIME;
use rialto_node::executor::logs::{Output, Stream};
use rialto_node::executor::userns::Remap;
use rialto_node::executor::{Command, Config, Executor, ExecutorEvent, HostResources, probe};
use rialto_protocol::base::ids::{AppId, ClaimId, TaskId};
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::TaskSpec;
use tokio::sync::mpsc;

pub const GRACE_MS: u64 = 5_000;
/// The limit on a wait that asserts no latency. It is generous, because other tests share the machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns whether containers can run here, and records a skip if not.
pub fn containers_run() -> bool {
    match probe() {
        Ok(()) => true,
        Err(reason) => {
            rialto_test_support::skip(reason);
            false
        }
    }
}

pub struct Peer {
    pub data: tempfile::TempDir,
    pub prefix: String,
    executor: Option<Executor>,
    events: mpsc::Receiver<ExecutorEvent>,
    /// Exit reports that arrived while waiting for another task.
    ended: HashMap<ClaimId, TaskReport>,
    fetch: Arc<dyn Fetch>,
    hide: Vec<PathBuf>,
    provisions: HostResources,
    remap: Option<Remap>,
    /// The lease deadlines of the tasks.
    pub deadlines: Deadlines,
}

impl Peer {
    pub async fn new() -> Self {
        Self::fetching(Arc::new(())).await
    }

    pub async fn fetching(fetch: Arc<dyn Fetch>) -> Self {
        Self::with(fetch, Vec::new(), HostResources::default(), None).await
    }

    pub async fn hiding(path: &Path) -> Self {
        Self::with(Arc::new(()), vec![path.to_owned()], HostResources::default(), None).await
    }

    pub async fn providing(provisions: HostResources) -> Self {
        Self::with(Arc::new(()), Vec::new(), provisions, None).await
    }

    /// Creates a peer that runs tasks in user namespaces.
    pub async fn remapping(remap: Remap, provisions: HostResources) -> Self {
        Self::with(Arc::new(()), Vec::new(), provisions, Some(remap)).await
    }

    /// Creates a peer whose ordinary and spare tasks share a top-level cgroup, as they do under systemd.
    pub async fn delegated() -> Self {
        let mut peer = Self::new().await;
        peer.prefix += "/rialto/peer";
        peer.restart().await;
        peer
    }

    /// Returns the top-level cgroup of the peer's tasks.
    pub fn top(&self) -> &str {
        self.prefix.split('/').next().unwrap()
    }

    /// Creates a peer whose data directory is inside `dir`.
    pub async fn within(dir: &Path) -> Self {
        Self::at(tempfile::tempdir_in(dir).unwrap(), Arc::new(()), Vec::new(), HostResources::default(), None).await
    }

    async fn with(fetch: Arc<dyn Fetch>, hide: Vec<PathBuf>, provisions: HostResources, remap: Option<Remap>) -> Self {
        Self::at(tempfile::tempdir().unwrap(), fetch, hide, provisions, remap).await
    }

    async fn at(
        data: tempfile::TempDir,
        fetch: Arc<dyn Fetch>,
        hide: Vec<PathBuf>,
        provisions: HostResources,
        remap: Option<Remap>,
    ) -> Self {
        let prefix = format!("rialto-test-{}", &uuid::Uuid::now_v7().simple().to_string()[16..]);
        let deadlines = Deadlines::default();
        let (executor, events) = executor(data.path(), &prefix, &hide, &provisions, remap, fetch.clone(), &deadlines);
        let ended = HashMap::new();
        let executor = Some(executor);
        let mut peer = Self { data, prefix, executor, events, ended, fetch, hide, provisions, remap, deadlines };
        assert_eq!(peer.next_event().await, ExecutorEvent::Found);
        peer
    }

    pub fn executor(&self) -> &Executor {
        self.executor.as_ref().unwrap()
    }

    pub fn images(&self) -> Images {
        self.executor().images().unwrap().clone()
    }

    /// Sets the user namespace mapping for the next restart.
    pub fn remap(&mut self, remap: Option<Remap>) {
        self.remap = remap;
    }

    /// Simulates the death of the daemon.
    pub fn die(&mut self) {
        self.executor = None;
    }

    /// Restarts the daemon and returns its reports about adopted tasks.
    pub async fn restart(&mut self) -> Vec<(ClaimId, TaskReport)> {
        self.executor = None;
        self.deadlines = Deadlines::default();
        let (data, fetch) = (self.data.path(), self.fetch.clone());
        let (executor, events) =
            executor(data, &self.prefix, &self.hide, &self.provisions, self.remap, fetch, &self.deadlines);
        self.executor = Some(executor);
        self.events = events;
        let mut found = Vec::new();
        loop {
            match self.next_event().await {
                ExecutorEvent::Found => return found,
                ExecutorEvent::Task { claim, report } => found.push((claim, report)),
            }
        }
    }

    pub fn start(&self, spec: TaskSpec) -> ClaimId {
        self.start_as(ClaimId(*uuid::Uuid::now_v7().as_bytes()), spec)
    }

    pub fn start_as(&self, claim: ClaimId, spec: TaskSpec) -> ClaimId {
        self.executor().order(Command::Start { claim, spec: Arc::new(spec) });
        claim
    }

    pub fn stop(&self, claim: ClaimId, grace_ms: u64) {
        self.executor().order(Command::Stop { claim, grace_ms });
    }

    pub async fn next_event(&mut self) -> ExecutorEvent {
        tokio::time::timeout(PATIENCE, self.events.recv()).await.expect("in time").expect("an executor")
    }

    /// Waits for a matching report of `claim`. Other reports are skipped, but exits of other tasks are kept for later.
    pub async fn until(&mut self, claim: ClaimId, wanted: impl Fn(&TaskReport) -> bool) -> TaskReport {
        loop {
            let report = match self.ended.remove(&claim) {
                Some(report) => report,
                None => match self.next_event().await {
                    ExecutorEvent::Task { claim: of, report } if of == claim => report,
                    ExecutorEvent::Task { claim: other, report } if has_ended(&report) => {
                        self.ended.insert(other, report);
                        continue;
                    }
                    _ => continue,
                },
            };
            let is_end = has_ended(&report);
            if wanted(&report) {
                return report;
            }
            assert!(!is_end, "it ended with {report:?}");
        }
    }

    pub async fn running(&mut self, claim: ClaimId) -> TaskReport {
        self.until(claim, |report| matches!(report, TaskReport::Running { .. })).await
    }

    pub async fn ended(&mut self, claim: ClaimId) -> TaskReport {
        self.until(claim, has_ended).await
    }

    /// Runs a task and returns its exit code and output.
    pub async fn run(&mut self, spec: TaskSpec) -> (i32, String) {
        let claim = self.start(spec);
        let report = self.ended(claim).await;
        let text = self.output(claim).await;
        match report {
            TaskReport::Exited { exit_code, .. } => (exit_code, text),
            other => panic!("{other:?}, having written {text:?}"),
        }
    }

    /// Returns standard output followed by standard error. The log may interleave the two streams in any way.
    pub async fn output(&self, claim: ClaimId) -> String {
        let outputs = self.executor().logs().unwrap().read(claim, None, ANY_TIME).await.unwrap();
        text_of(&outputs, Stream::Stdout) + &text_of(&outputs, Stream::Stderr)
    }

    /// Waits for a line of a task, and then until the daemon knows that the task has started.
    pub async fn line(&self, claim: ClaimId, wanted: &str) {
        use futures::StreamExt;
        let follow = self.executor().logs().unwrap().follow(claim, None, ANY_TIME);
        let mut follow = std::pin::pin!(follow);
        let mut seen = String::new();
        while !seen.contains(wanted) {
            let next = tokio::time::timeout(PATIENCE, follow.next()).await;
            let output = next.expect("in time").unwrap_or_else(|| panic!("it wrote only {seen:?}"));
            seen += &text(&[output.unwrap()]);
        }
        // The shim logs the output before it reports the start. Until then, the daemon refuses sessions and has no usage.
        let sessions = self.executor().sessions().unwrap();
        let has_started = || sessions.network(claim).is_ok() || !self.dir(claim).join("control.sock").exists();
        eventually("the daemon learns of the start", has_started).await;
    }

    pub fn dir(&self, claim: ClaimId) -> PathBuf {
        self.data.path().join("executor/tasks").join(claim.hex())
    }

    /// Returns the path of `file` in a task's cgroup for `controller`.
    pub fn cgroup_file(&self, claim: ClaimId, controller: &str, file: &str) -> PathBuf {
        hierarchy(controller).join(&self.prefix).join(claim.hex()).join(file)
    }

    /// Waits for the last step of a shim whose task has ended.
    pub async fn shim_gone(&self, claim: ClaimId) {
        let gone = async {
            while self.dir(claim).join("control.sock").exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(PATIENCE, gone).await.expect("in time");
    }

    /// The process id of the shim of a running task.
    pub fn shim(&self, claim: ClaimId) -> i32 {
        self.pid(claim, "shim")
    }

    /// Sends a signal to the first process of a running task.
    pub fn signal(&self, claim: ClaimId, signal: nix::sys::signal::Signal) {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.pid(claim, "init")), signal).unwrap();
    }

    fn pid(&self, claim: ClaimId, process: &str) -> i32 {
        let life = std::fs::read(self.dir(claim).join("life.json")).unwrap();
        let life: serde_json::Value = serde_json::from_slice(&life).unwrap();
        life[process]["pid"].as_i64().unwrap() as i32
    }

    /// Returns the path of the container's OCI configuration.
    pub fn config_file(&self, claim: ClaimId) -> PathBuf {
        self.dir(claim).join("config.json")
    }

    /// Kills the shim of a running task.
    pub fn kill_shim(&self, claim: ClaimId) {
        let pid = self.shim(claim);
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).unwrap();
    }

    /// Stops all tasks and checks for leftovers.
    pub async fn close(mut self) {
        self.executor().stop_all(0).await;
        self.executor = None;
        let prefix = self.top().to_owned();
        let clean = || {
            let cgroups = hierarchies().iter().any(|root| root.join(&prefix).exists());
            let data = self.data.path().to_string_lossy().into_owned();
            let processes = list("/proc").iter().any(|process| {
                std::fs::read(process.join("cmdline")).is_ok_and(|line| String::from_utf8_lossy(&line).contains(&data))
            });
            let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap().contains(&data);
            (cgroups, processes, mounts)
        };
        // The shim cleans up after it has reported the exit.
        let began = Instant::now();
        while began.elapsed() < PATIENCE {
            if clean() == (false, false, false) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("left behind: (cgroups, processes, mounts) = {:?}", clean());
    }
}

/// Cleans up after a failed test.
impl Drop for Peer {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        self.executor = None;
        let tasks = self.data.path().join("executor/tasks");
        for claim in std::fs::read_dir(tasks).into_iter().flatten().flatten() {
            let name = claim.file_name().to_string_lossy().into_owned();
            if let Some(claim) = ClaimId::from_hex(&name)
                && self.dir(claim).join("control.sock").exists()
            {
                self.kill_shim(claim);
            }
        }
        for _ in 0..100 {
            let all = hierarchies().into_iter().map(|root| root.join(self.top()));
            let left: Vec<_> = all.filter(|cgroup| cgroup.exists()).collect();
            if left.is_empty() {
                return;
            }
            left.iter().for_each(|cgroup| remove_cgroup(cgroup));
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

fn executor(
    data: &Path,
    prefix: &str,
    hide: &[PathBuf],
    provisions: &HostResources,
    remap: Option<Remap>,
    fetch: Arc<dyn Fetch>,
    deadlines: &Deadlines,
) -> (Executor, mpsc::Receiver<ExecutorEvent>) {
    let (reports, events) = mpsc::channel(64);
    let config = Config {
        deadlines: deadlines.clone(),
        etcd: None,
        data: data.to_owned(),
        prefix: prefix.to_owned(),
        hide: hide.to_vec(),
        network: None,
        provisions: provisions.clone(),
        remap,
        shim: env!("CARGO_BIN_EXE_rialtod").into(),
    };
    let images = Images::open(data).unwrap();
    (Executor::container(config, images, fetch, reports).unwrap(), events)
}

pub fn has_ended(report: &TaskReport) -> bool {
    report.is_end()
}

pub fn exited(exit_code: i32) -> impl Fn(&TaskReport) -> bool {
    move |report| matches!(report, TaskReport::Exited { exit_code: code, .. } if *code == exit_code)
}

pub fn text(outputs: &[Output]) -> String {
    outputs.iter().map(|output| String::from_utf8_lossy(&output.bytes).into_owned()).collect()
}

pub fn text_of(outputs: &[Output], stream: Stream) -> String {
    text(&outputs.iter().filter(|output| output.stream == stream).cloned().collect::<Vec<_>>())
}

/// A task of the image `host`.
pub fn host(command: &[&str]) -> TaskSpec {
    of_image("host", command)
}

/// A shell script on the image `host`.
pub fn script(text: &str) -> TaskSpec {
    host(&["sh", "-c", text])
}

pub fn of_image(image: &str, command: &[&str]) -> TaskSpec {
    let app = AppId { namespace: "default".into(), name: "test".into(), generation: 1 };
    TaskSpec {
        task: TaskId { app, service: "main".into(), slot: "1".into() },
        attempt: 1,
        image: image.into(),
        command: command.iter().map(|word| word.to_string()).collect(),
        grace_ms: GRACE_MS,
        ..TaskSpec::default()
    }
}

/// Returns whether the host uses only cgroup v2.
pub fn is_unified() -> bool {
    Path::new(CGROUPS).join("cgroup.controllers").exists()
}

/// Returns the root of the hierarchy that has `controller`.
pub fn hierarchy(controller: &str) -> PathBuf {
    if is_unified() { CGROUPS.into() } else { Path::new(CGROUPS).join(controller) }
}

/// Waits until `is_met`, for at most a minute.
pub async fn eventually(what: &str, is_met: impl Fn() -> bool) {
    rialto_test_support::poll_async(PATIENCE, tokio::time::sleep, async || is_met().then_some(()).ok_or(what)).await;
}

/// Removes a cgroup and its descendants, unless they have processes.
fn remove_cgroup(cgroup: &Path) {
    let entries = std::fs::read_dir(cgroup).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).for_each(|child| remove_cgroup(&child));
    let _ = std::fs::remove_dir(cgroup);
}

/// Returns the root of each cgroup hierarchy.
fn hierarchies() -> Vec<PathBuf> {
    if is_unified() { vec![CGROUPS.into()] } else { list(CGROUPS) }
}

fn list(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path()).collect()
}
