//! The outside client. It asks the app at its published port, and reads the host's processes and files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rialto_chaos::netns::Lab;

use super::PEERS;
use super::release::{PORT, WEB};

/// Three replicas get a request each, except once in 60,000 rounds.
const REQUESTS: usize = 30;
/// A round ends early after this time, because each lost request waits for its timeout.
const ROUND_MAX: Duration = Duration::from_secs(3);

/// The directory in which the migrations leave their files.
pub fn migrated(lab: &Lab) -> PathBuf {
    lab.folder().join("migrated")
}

/// A task, as the process `sleep` of `task.sh` shows it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Task {
    role: String,
    pub version: u32,
    pub machine: usize,
    pid: i32,
}

impl Task {
    /// `None` for another process, or one that has ended.
    fn read(machine: usize, pid: i32) -> Option<Self> {
        let file = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        if !file("cmdline")?.contains("86400") {
            return None;
        }
        let variables = file("environ")?;
        let value = |prefix: &str| variables.split('\0').find_map(|entry| entry.strip_prefix(prefix));
        Some(Self { role: value("ROLE=")?.into(), version: value("VERSION=")?.parse().ok()?, machine, pid })
    }
}

/// The processes and the files at one moment.
pub struct Sight {
    pub tasks: BTreeSet<Task>,
    migrations: BTreeSet<u32>,
}

impl Sight {
    pub fn take(lab: &Lab) -> Self {
        let mut tasks = BTreeSet::new();
        for machine in 0..PEERS {
            let pids = lab.machine(machine).processes_named("sleep");
            tasks.extend(pids.into_iter().filter_map(|pid| Task::read(machine, pid)));
        }
        let files = fs::read_dir(migrated(lab)).into_iter().flatten().flatten();
        let migrations = files.filter_map(|file| file.file_name().to_str()?.parse().ok()).collect();
        Self { tasks, migrations }
    }

    /// The tasks of a role that have one of these versions.
    pub fn of(&self, role: &str, versions: &[u32]) -> Vec<&Task> {
        self.tasks.iter().filter(|task| task.role == role && versions.contains(&task.version)).collect()
    }

    fn count(&self, role: &str) -> usize {
        self.tasks.iter().filter(|task| task.role == role).count()
    }
}

impl fmt::Display for Sight {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |task: &Task| format!("{} v{} on m{}", task.role, task.version, task.machine + 1);
        write!(formatter, "[{}]", self.tasks.iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}

/// How often each page, or `error`, was the answer.
pub type Answers = BTreeMap<String, usize>;

/// Sends a round of requests to the published port of one machine.
pub fn ask(lab: &Lab, entry: usize) -> Answers {
    let began = Instant::now();
    let address = (lab.machine(entry).address(), PORT).into();
    let mut answers = Answers::new();
    for _ in 0..REQUESTS {
        let page = lab.machine(PEERS).fetch(address, "/").unwrap_or_else(|_| "error".into());
        *answers.entry(page.trim().to_owned()).or_default() += 1;
        if began.elapsed() > ROUND_MAX {
            break;
        }
    }
    answers
}

/// What the client has seen of one command.
pub struct Evidence<'a> {
    pub before: &'a Sight,
    pub at_exit: &'a Sight,
    /// This and the answers date from some seconds after the exit.
    pub later: &'a Sight,
    pub answers: &'a Answers,
}

/// A part of what the exit code 0 promises.
#[derive(Debug)]
pub enum Promise {
    /// A role has exactly `count` tasks, and they have these versions. No other version answers.
    Only { role: &'static str, versions: Vec<u32>, count: usize },
    /// The server has at least `count` tasks of these versions, and the client reaches them.
    AtLeast { versions: Vec<u32>, count: usize },
    /// The command has started at least `count` tasks of these versions.
    Started { role: &'static str, versions: Vec<u32>, count: usize },
    /// The server has no task.
    Stopped,
    /// This machine has no task.
    Empty(usize),
    /// The migration of this version has finished.
    Migrated(u32),
}

impl Promise {
    pub fn holds(&self, evidence: &Evidence<'_>) -> bool {
        let Evidence { before, at_exit, later, answers } = *evidence;

        // A task counts only if it ran when the command exited, and has survived since.
        let lasting = |role: &str, versions: &[u32]| {
            let mut tasks = at_exit.of(role, versions);
            tasks.retain(|task| later.tasks.contains(*task));
            tasks
        };
        let is_of = |page: &str, versions: &[u32]| versions.iter().any(|version| page == format!("v{version}"));

        match self {
            Self::Only { role, versions, count } => {
                let is_served = *role != WEB || answers.keys().all(|page| is_of(page, versions));
                lasting(role, versions).len() == *count && later.count(role) == *count && is_served
            }
            Self::AtLeast { versions, count } => {
                lasting(WEB, versions).len() >= *count && answers.keys().any(|page| is_of(page, versions))
            }
            Self::Started { role, versions, count } => {
                lasting(role, versions).into_iter().filter(|task| !before.tasks.contains(*task)).count() >= *count
            }
            Self::Stopped => at_exit.count(WEB) == 0 && later.count(WEB) == 0,
            Self::Empty(machine) => at_exit.tasks.iter().all(|task| task.machine != *machine),
            Self::Migrated(version) => at_exit.migrations.contains(version),
        }
    }
}
