//! Keeps the output directories of jobs, in `DATA/executor/outputs/NAMESPACE/CLAIM`, and deletes them when they expire.
//!
//! Each is laid out like a volume. Its file `label.json` names the attempt, and `ending.json` says how that has ended.
//! While the task's own directory exists, a symlink in it leads here. Until an output is fetched, the empty file
//! `DATA/executor/unfetched/NAMESPACE.CLAIM` marks it, so that a machine pool keeps the machine.
//!
//! # Invariants
//!
//! - An output has no record of its own in the ledger and never affects placement. Each attempt starts with an empty one.
//! - An output is on disk before its ending is written, and stays while its task runs.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::unistd::syncfs;
use rialto_data::base::ids::{ClaimId, TaskId};
use rialto_data::model::TaskSpec;
use rialto_data::model::access::Role;
use rialto_data::model::namespace::namespace_fault;
use rialto_node_base::sys::process::wall_ms;
use rialto_storage::atomic_file::{self, Durability};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::dir::{Image, TaskDir};
use crate::disk_use::TASKS;
use crate::mounts::{Mounted, Source, clear};
use crate::volumes::DATA;

/// The format of the files.
const VERSION: u32 = 1;
const LABEL: &str = "label.json";
const ENDING: &str = "ending.json";
/// The name of the symlink in the task's directory.
const LINK: &str = "output";
/// A directory gets this extension before it is deleted, so that no reader finds a part of it.
const GOING: &str = "going";
/// An output is deleted this long after its task has ended.
const KEPT: Duration = Duration::from_secs(7 * 86_400);
/// The number of outputs of ended tasks that a namespace keeps on one machine. The oldest go first.
const OUTPUTS_MAX: usize = 20_000;

/// The attempt that an output belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    pub version: u32,
    pub task: TaskId,
    pub attempt: u32,
    /// The job's revision if a deploy has started the run, and otherwise 0.
    #[serde(default)]
    pub revision: u64,
    /// The number of tasks in the run.
    pub count: u32,
    /// That of the namespace. A new namespace with the same name does not own the output.
    pub incarnation: u32,
    /// The task's API role. A lower role may not read what the task has written.
    pub role: Option<Role>,
    /// The path in the container.
    pub path: String,
    /// In ms since the Unix epoch.
    pub created_at: u64,
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// `None` if the task was lost with its machine, or never ran.
    pub exit_code: Option<i32>,
    /// Whether the task was asked to stop.
    pub stopped: bool,
}

/// The outputs in a data directory.
#[derive(Clone, Debug)]
pub struct Outputs {
    root: PathBuf,
    tasks: PathBuf,
    marks: PathBuf,
}

/// The output of one attempt.
#[derive(Clone, Debug)]
pub struct Output {
    pub claim: ClaimId,
    dir: PathBuf,
    task: TaskDir,
    mark: PathBuf,
}

impl Outputs {
    /// Refers to the store in a data directory. It is created with its first output.
    pub fn at(data: &Path) -> Self {
        Self { root: data.join("executor/outputs"), tasks: data.join(TASKS), marks: data.join("executor/unfetched") }
    }

    pub fn exists(&self) -> bool {
        self.root.exists()
    }

    /// Creates the output directory of a task, if it has one, and returns its mount. The task's directory must exist.
    pub fn mount(&self, claim: ClaimId, task: &TaskSpec, image: &Image) -> io::Result<Option<Mounted>> {
        let of_image = match image {
            Image::Host => "",
            Image::Layers(layers) => layers.working_dir.as_str(),
        };
        let Some(path) = task.container.output_path(of_image) else { return Ok(None) };
        if let Some(fault) = namespace_fault(&task.task.app.namespace) {
            return Err(io::Error::other(fault));
        }

        // A start that is repeated finds the remains of the one before it.
        let output = self.of(&task.task.app.namespace, claim);
        let link = output.task.path().join(LINK);
        clear(&output.dir)?;
        clear(&link)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(output.data())?;
        // The task may run as any user.
        fs::set_permissions(output.data(), Permissions::from_mode(0o777))?;

        let label = Label {
            version: VERSION,
            task: task.task.clone(),
            attempt: task.attempt,
            revision: task.container.options().output_revision,
            count: task.environment.get("RIALTO_TASK_COUNT").and_then(|count| count.parse().ok()).unwrap_or(1),
            incarnation: task.container.options().namespace_incarnation,
            role: task.api,
            path: path.clone(),
            created_at: wall_ms(),
        };
        fs::write(output.dir.join(LABEL), serde_json::to_vec(&label)?)?;
        fs::create_dir_all(&self.marks)?;
        fs::write(&output.mark, "")?;
        // The symlink is relative, because the data directory may move.
        symlink(Path::new("../../outputs").join(&task.task.app.namespace).join(claim.hex()), link)?;
        Ok(Some(Mounted { from: output.data(), at: path, read_only: false, fill: false, source: Source::Volume }))
    }

    /// Refers to an output, which need not exist. The name of the namespace must be valid.
    pub fn of(&self, namespace: &str, claim: ClaimId) -> Output {
        let dir = self.root.join(namespace).join(claim.hex());
        let mark = self.marks.join(format!("{namespace}.{}", claim.hex()));
        Output { claim, dir, task: TaskDir::at(self.tasks.join(claim.hex())), mark }
    }

    /// Whether an output's task runs, or has succeeded while nobody has fetched the output. It stops at the first such
    /// mark and deletes the others on its way, so a repeated call is cheap.
    pub fn has_unfetched(&self) -> bool {
        let marked = names_in(&self.marks).filter_map(|name| {
            let (namespace, claim) = name.rsplit_once('.')?;
            Some(self.of(namespace, ClaimId::from_hex(claim)?))
        });
        for output in marked {
            let may_succeed = output.ending().is_none_or(|ending| ending.exit_code == Some(0) && !ending.stopped);
            if may_succeed && output.label().is_some() {
                return true;
            }
            let _ = fs::remove_file(&output.mark);
        }
        false
    }

    /// The namespaces that have had outputs here.
    pub fn namespaces(&self) -> BTreeSet<String> {
        names_in(&self.root).collect()
    }

    /// The outputs of a namespace.
    pub fn list(&self, namespace: &str) -> Vec<Output> {
        let claims = names_in(&self.root.join(namespace)).filter_map(|name| ClaimId::from_hex(&name));
        claims.map(|claim| self.of(namespace, claim)).collect()
    }

    /// Deletes the outputs that are too old or too many. `incarnation_of` gives the current incarnation of a namespace
    /// that was removed at least once, and the outputs of its earlier ones are deleted too.
    pub fn sweep(&self, now: SystemTime, incarnation_of: impl Fn(&str) -> Option<u32>) -> io::Result<()> {
        for namespace in self.namespaces() {
            let place = self.root.join(&namespace);
            names_in(&place).filter(|name| name.ends_with(GOING)).try_for_each(|name| clear(&place.join(name)))?;

            let mut ended: Vec<(SystemTime, Output)> =
                self.list(&namespace).into_iter().filter_map(|output| Some((output.ended_at()?, output))).collect();
            ended.sort_by_key(|(at, _)| *at);

            let surplus = ended.len().saturating_sub(OUTPUTS_MAX);
            let current = incarnation_of(&namespace);
            for (rank, (at, output)) in ended.iter().enumerate() {
                let has_expired = now.duration_since(*at).is_ok_and(|age| age > KEPT);
                let is_orphan = current.is_some_and(|now| output.label().is_some_and(|label| label.incarnation < now));
                if rank < surplus || has_expired || is_orphan {
                    output.delete()?;
                }
            }
        }
        Ok(())
    }
}

impl Output {
    /// The directory that the task writes to.
    pub fn data(&self) -> PathBuf {
        self.dir.join(DATA)
    }

    /// `None` if the output does not exist, is damaged, or has a newer format.
    pub fn label(&self) -> Option<Label> {
        read::<Label>(&self.dir.join(LABEL)).filter(|label| label.version == VERSION)
    }

    /// `None` while the task runs.
    pub fn ending(&self) -> Option<Ending> {
        if let Some(ending) = read(&self.dir.join(ENDING)) {
            return Some(ending);
        }

        // The task may have ended while no daemon ran.
        match self.task.read_exit() {
            Ok(exit) => Some(Ending { exit_code: exit.exit_code, stopped: false }),
            Err(_) => (!self.task.path().exists()).then(Ending::default),
        }
    }

    /// Records that a user has received the output. That of a running task is still to change.
    pub fn note_fetch(&self) {
        if self.ending().is_some() {
            let _ = fs::remove_file(&self.mark);
        }
    }

    pub fn delete(&self) -> io::Result<()> {
        clear(&self.mark)?;
        let going = self.dir.with_extension(GOING);
        match fs::rename(&self.dir, &going) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed.and_then(|()| clear(&going)),
        }
    }

    /// When the ending was written, or else when the output was created if its task is gone.
    fn ended_at(&self) -> Option<SystemTime> {
        let modified = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
        modified(&self.dir.join(ENDING)).or_else(|| if self.task.path().exists() { None } else { modified(&self.dir) })
    }
}

/// Whether a task has an output whose ending is still to be written. For other tasks, this is one system call.
pub fn awaits_ending(task: &TaskDir) -> bool {
    let link = task.path().join(LINK);
    link.exists() && !link.join(ENDING).exists()
}

/// Writes a task's output to disk, and then how the task has ended. Blocks.
pub fn finish(task: &TaskDir, ending: Ending) -> io::Result<()> {
    // After a power failure, empty files must not pass for the result of a task that has succeeded.
    let dir = task.path().join(LINK);
    syncfs(File::open(&dir)?)?;
    atomic_file::replace(&dir.join(ENDING), &dir.join("ending.new"), &serde_json::to_vec(&ending)?, Durability::Durable)
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn names_in(dir: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

#[cfg(test)]
mod tests {
    use rialto_data::model::disk_use::DiskTargets;

    use super::*;
    use crate::disk_use::measure;

    /// Starts an attempt in the namespace `team`.
    fn start(outputs: &Outputs, number: u8) -> Output {
        let mut task = TaskSpec::default();
        task.task.app.namespace = "team".into();
        let mut options = task.container.options().clone();
        options.output_dir = Some("out".into());
        task.container.set_options(options);

        let output = outputs.of("team", ClaimId([number; 16]));
        output.task.create().unwrap();
        assert!(!awaits_ending(&output.task));
        assert_eq!(outputs.mount(output.claim, &task, &Image::Host).unwrap().unwrap().at, "/out");
        output
    }

    #[test]
    fn an_output_outlives_its_task_for_a_week() {
        let data = tempfile::tempdir().unwrap();
        let outputs = Outputs::at(data.path());
        let running = start(&outputs, 1);
        let ended = start(&outputs, 2);
        let ending = Ending { exit_code: Some(3), stopped: true };

        assert!(awaits_ending(&ended.task));
        finish(&ended.task, ending).unwrap();
        assert!(!awaits_ending(&ended.task));
        ended.task.remove().unwrap();
        outputs.sweep(SystemTime::now() + KEPT / 2, |_| None).unwrap();
        assert_eq!((running.ending(), ended.ending()), (None, Some(ending)));
        assert!(outputs.list("other").is_empty());

        outputs.sweep(SystemTime::now() + 2 * KEPT, |_| None).unwrap();
        assert!(running.label().is_some() && ended.label().is_none());

        // The namespace was removed.
        running.task.remove().unwrap();
        outputs.sweep(SystemTime::now(), |_| Some(1)).unwrap();
        assert!(outputs.list("team").is_empty());
    }

    #[test]
    fn only_a_possible_result_waits_for_a_fetch() {
        let data = tempfile::tempdir().unwrap();
        let outputs = Outputs::at(data.path());
        let [fetched, failed, discarded] = [1, 2, 3].map(|number| start(&outputs, number));
        for (output, code) in [(&failed, 3), (&discarded, 0)] {
            finish(&output.task, Ending { exit_code: Some(code), stopped: false }).unwrap();
        }
        discarded.delete().unwrap();

        fetched.note_fetch();
        finish(&fetched.task, Ending { exit_code: Some(0), stopped: false }).unwrap();
        assert!(outputs.has_unfetched(), "it was fetched before its end");

        fetched.note_fetch();
        assert!(!outputs.has_unfetched());
    }

    #[test]
    fn an_output_counts_against_its_running_task_and_then_its_namespace() {
        let data = tempfile::tempdir().unwrap();
        let output = start(&Outputs::at(data.path()), 1);
        let mut noise = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        fs::write(output.data().join("model"), noise).unwrap();
        File::open(output.data().join("model")).unwrap().sync_all().unwrap();

        let mut targets = DiskTargets::default();
        assert_eq!(measure(data.path(), "team", &targets).bytes() >> 20, 1);
        assert_eq!(measure(data.path(), "other", &targets).bytes(), 0);

        targets.tasks.insert(output.claim);
        let measured = measure(data.path(), "team", &targets);
        assert_eq!((measured.tasks[&output.claim] >> 20, measured.bytes() >> 20), (1, 1));
    }

    #[test]
    fn the_files_of_format_1_are_read() {
        let label = r#"{"version":1,"task":{"app":{"namespace":"team","name":"sweep","generation":1},"service":"run",
            "slot":"7"},"attempt":2,"count":40,"incarnation":0,"role":null,"path":"/out","created_at":5}"#;
        assert_eq!(serde_json::from_str::<Label>(label).unwrap().task.to_string(), "sweep.run.7");
        assert_eq!(serde_json::from_str::<Ending>(r#"{"exit_code":0,"stopped":false}"#).unwrap().exit_code, Some(0));
    }
}
