//! Finds out which containers this machine can run, by running them.
//!
//! Each test container has a process of its own; see `shim::trial`. Its directory lies among those of the tasks, so that
//! it is on their file system. The name is no claim, so nothing takes it for a task.

mod verdict;

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rialto_data::model::Container;
use rialto_data::model::fitness::Ability;
use rialto_node_base::host::is_disk_full;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::kernel::check_kernel;
use rialto_node_base::sys::probe::has_overlayfs;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_task::control::{TRIAL_FLAG, TRIAL_PREFIX};
use rialto_node_task::dir::{Image, Layers, Limits, Plan, TaskDir, VERSION};
use rialto_node_task::userns::{self, Remap};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::adopt::conclude;
use super::sessions::Sessions;
use super::supervisor::{SECCOMP_CACHE, Supervisor};

/// How long a test container may take. An emulated or overloaded machine needs seconds.
const TIME_MAX: Duration = Duration::from_secs(60);
/// How long the processes of a killed trial may take to exit.
const KILL_WAIT: Duration = Duration::from_secs(1);
/// The most bytes of a trial's standard error that are read.
const ERROR_BYTES_MAX: u64 = 16 << 10;

/// The result of each ability that was tried. An error names the missing piece and then its cure.
type Results = Vec<(Ability, Result<(), String>)>;

impl Sessions {
    /// Counts the tasks that have ended without having run.
    #[doc(hidden)]
    pub fn failed_starts(&self) -> watch::Receiver<u64> {
        self.0.failed_starts.subscribe()
    }

    /// Tries `Containers`, `Layers` and `UserNamespaces`, or only the last of them.
    ///
    /// Returns `None` while the disk is full, because a failure then says nothing about the machine.
    #[doc(hidden)]
    pub async fn try_containers(&self, only_user_namespaces: bool) -> Option<Results> {
        let supervisor = &self.0;
        if supervisor.lacks_space_for_trials().await {
            return None;
        }
        let results = match only_user_namespaces && supervisor.config.remap.is_none() {
            true => vec![(Ability::UserNamespaces, supervisor.try_remapped().await.map_err(verdict::user_namespaces))],
            false => supervisor.try_all().await,
        };
        let has_failed = results.iter().any(|(_, result)| result.is_err());
        let is_void = has_failed && supervisor.lacks_space_for_trials().await;
        (!is_void).then_some(results)
    }
}

impl Supervisor {
    async fn lacks_space_for_trials(&self) -> bool {
        let places = [self.tasks(), self.images.temporary_files()];
        self.runtime.spawn_blocking(move || places.iter().any(|place| is_disk_full(place))).await.unwrap_or(false)
    }

    /// A container from layers shows that one without them runs too, so a fit machine needs two containers at most.
    async fn try_all(&self) -> Results {
        if let Err(reason) = check_kernel() {
            return verdict::all(Err(reason));
        }

        let remap = self.config.remap;
        let (layers, remapped) = match remap {
            Some(_) => (self.try_twice(true, remap).await, Ok(())),
            None => tokio::join!(self.try_twice(true, None), self.try_remapped()),
        };
        let Err(of_layers) = layers else { return verdict::with_layers(remapped) };

        match self.try_twice(false, remap).await {
            Ok(()) => verdict::without_layers(of_layers, has_overlayfs(), remap.is_some()),
            Err(error) => verdict::without_containers(error, remap.is_some()),
        }
    }

    async fn try_remapped(&self) -> Result<(), String> {
        self.try_twice(true, Some(self.config.remap.unwrap_or(userns::DEFAULT))).await
    }

    /// One failure may be an accident, such as a killed process. A trial that hangs has had enough time.
    async fn try_twice(&self, has_layers: bool, remap: Option<Remap>) -> Result<(), String> {
        let began = Instant::now();
        match self.try_once(has_layers, remap).await {
            Err(_) if began.elapsed() < TIME_MAX => self.try_once(has_layers, remap).await,
            result => result,
        }
    }

    async fn try_once(&self, has_layers: bool, remap: Option<Remap>) -> Result<(), String> {
        let name = format!("{TRIAL_PREFIX}{}", uuid::Uuid::now_v7().simple());
        let dir = TaskDir::at(self.tasks().join(&name));
        let plan = self.trial_plan(&name, has_layers, remap);

        let started = self.start_trial(&dir, &plan).await;
        let mut child = started.map_err(|error| verdict::accident(&format!("cannot start a trial: {error}")))?;
        let ended = timeout(TIME_MAX, child.wait()).await.ok().and_then(Result::ok);
        if ended.is_none() {
            let _ = child.start_kill();
        }

        let hierarchies = self.hierarchies.clone();
        let store = self.images.temporary_files().join(&name);
        let cleared = self.runtime.spawn_blocking(move || {
            clear(&dir, &hierarchies);
            let _ = remove_tree(&store);
        });
        let _ = cleared.await;

        // The same fault must have the same reason each time, or each trial would write to the ledger.
        outcome(ended, child).await.map_err(|error| error.replace(&name, "trial"))
    }

    async fn start_trial(&self, dir: &TaskDir, plan: &Plan) -> io::Result<Child> {
        let bytes = serde_json::to_vec(plan)?;
        let mut child = tokio::process::Command::new(&self.config.shim)
            .arg0("rialto-shim")
            .args(["shim", TRIAL_FLAG])
            .arg(dir.path())
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            // The plan fits into the pipe. If the process has died, its exit says so.
            let _ = input.write_all(&bytes).await;
        }
        Ok(child)
    }

    fn trial_plan(&self, name: &str, has_layers: bool, remap: Option<Remap>) -> Plan {
        let cgroup = format!("/{}/{name}", self.cgroup_parents[0]);
        // cgroup v1 refuses a quota above that of a parent.
        let cpu_millis = self.hierarchies.cpu_limit_above(&cgroup).map_or(1_000, |above| above.min(1_000));
        let limits = Limits {
            cpu_millis: Some(cpu_millis),
            memory_bytes: Some(128 << 20),
            pids: 64,
            reserved_cpu_millis: Some(1_000),
        };
        let layers = Layers {
            digest: String::new(),
            store: self.images.temporary_files().join(name),
            layers: vec!["top".into(), "bottom".into()],
            entrypoint: Vec::new(),
            command: Vec::new(),
            environment: Vec::new(),
            working_dir: String::new(),
            user: String::new(),
            volumes: Vec::new(),
            stop_signal: None,
            health: None,
        };

        Plan {
            version: VERSION,
            claim: name.into(),
            task: None,
            cgroup,
            hostname: "trial".into(),
            image: if has_layers { Image::Layers(Box::new(layers)) } else { Image::Host },
            step_images: Vec::new(),
            command: vec!["true".into()],
            environment: Default::default(),
            limits,
            container: Container::default(),
            mounts: Vec::new(),
            units: Vec::new(),
            cdi: Default::default(),
            etc: self.etc.path.clone(),
            names: None,
            host_network: true,
            bench: self.bench(),
            seccomp_cache: Some(self.config.data.join(SECCOMP_CACHE)),
            remap,
            hide: self.config.hide.clone(),
            log_bytes_max: 64 << 10,
            archives_log: false,
            listens: Vec::new(),
            leased: false,
            workload: None,
            docker_api: None,
        }
    }
}

/// Converts the end of a trial's process. `ended` is `None` if it had to be killed.
async fn outcome(ended: Option<ExitStatus>, mut child: Child) -> Result<(), String> {
    let Some(status) = ended else { return Err(verdict::accident("the test container hangs")) };
    if status.success() {
        return Ok(());
    }
    if status.code().is_none() {
        return Err(verdict::accident("the test container was killed"));
    }

    let mut bytes = Vec::new();
    if let Some(errors) = child.stderr.take() {
        let _ = timeout(KILL_WAIT, errors.take(ERROR_BYTES_MAX).read_to_end(&mut bytes)).await;
    }
    let text = String::from_utf8_lossy(&bytes);
    Err(text.trim().lines().last().map_or_else(|| format!("the trial ended with {status}"), str::to_owned))
}

/// Removes the processes, the cgroup and the directory of a trial that could not do that itself.
///
/// While a process hangs, the directory stays, so that the next start tries again.
pub(super) fn clear(dir: &TaskDir, hierarchies: &Hierarchies) {
    if dir.path().exists() && conclude(dir, hierarchies, Instant::now() + KILL_WAIT).is_some() {
        let _ = dir.remove();
    }
}
