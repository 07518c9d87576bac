//! The arguments of `rialto run` for batch work, and those of the commands for its outputs.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, value_parser};
use rialto_protocol::compose;
use rialto_protocol::model::limits::REPLICAS_MAX;

use crate::human;

/// The IDs of the flags below, each with a name that nobody types.
pub(super) const HIDDEN_NAMES: [(&str, &str); 8] = [
    ("count", "count "),
    ("parallelism", "parallelism "),
    ("deadline", "deadline "),
    ("priority", "priority "),
    ("shm_size", "shm-size "),
    ("project", "project "),
    ("pip", "pip "),
    ("output_dir", "output-dir "),
];

// A doc comment here would replace the description of the command.
#[derive(Debug, Group)]
pub struct RunBatch {
    /// Run an array of N tasks, each with its number from 1 in `RIALTO_TASK_INDEX`.
    ///
    /// The command exits with 1 unless all tasks succeed. A task that is lost with its machine or preempted starts
    /// again, unless `--retries` limits that.
    #[arg(long, value_name = "N", conflicts_with_all = ["interactive", "tty"])]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    pub count: Option<u32>,
    /// With `--count`, run at most N tasks at once.
    #[arg(long, value_name = "N", requires = "count", value_parser = value_parser!(u32).range(1..))]
    pub parallelism: Option<u32>,
    /// Stop each task that has run for this long, with the exit code 124; also with `--detach`.
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub deadline: Option<Duration>,
    /// Priority in the queue; a task can preempt those that are at least 10 lower [default: 0].
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Size of `/dev/shm`, such as `1g` [default: 64m].
    #[arg(long, value_name = "SIZE", value_parser = compose::memory)]
    pub shm_size: Option<u64>,
    /// Ship this directory without its ignored files, as the read-only working directory `/project`.
    ///
    /// It leaves out `.git`, virtual environments, and what `.rialtoignore` or else `.gitignore` lists.
    #[arg(long, value_name = "DIR")]
    pub project: Option<PathBuf>,
    /// Install the Python packages in this requirements file of the project, once on each machine.
    #[arg(long, value_name = "FILE", requires = "project")]
    pub pip: Option<PathBuf>,
    /// Keep what each task writes to this directory for a week, for `rialto job fetch`.
    #[arg(long, value_name = "DIR")]
    pub output_dir: Option<String>,
}

#[derive(Debug, Group)]
pub struct Fetch {
    /// Run or task. A service stands for its latest run.
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Directory that gets one directory for each task [default: the name of the output directory].
    #[arg(value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Also fetch what failed and cancelled tasks have written.
    #[arg(long)]
    pub partial: bool,
}
