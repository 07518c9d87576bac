//! Arguments of `rialto run`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{ArgAction, Args as Group, Command};
use rialto_protocol::compose;
use rialto_protocol::model::access::Role;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::gpus::GpuSelection;
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::resources::GPUS_MAX;
use rialto_protocol::model::{NetworkMode, PortSpec};

use super::batch::{HIDDEN_NAMES, RunBatch};
use super::images::image;
use super::{Variable, variable};
use crate::human;

/// Run a one-off command on any machine.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto run host true                          # one of the machine's own programs, in a container
  rialto run host -- sh -c 'echo hello'         # everything after -- is the command
  rialto run --memory 512m -e N=5 web:1 work    # an imported image
  rialto run -it --rm -v data:/data web:1 sh    # a shell with a volume
  rialto run -d host sleep 1h                   # print the task's name and return
  rialto run --service shop.web -- ./migrate    # with a service's image, secrets, volumes and networks
  rialto run -d --name sweep --project . --count 40 --output-dir out python:3.12 python train.py

The command prints the task's output and exits with its exit code. Ctrl-C or SIGTERM stops the task
and waits for it; a second signal exits at once. The task is also stopped when stdout is closed.")]
pub struct Run {
    /// Run with the settings of this service instead of an image; the other flags override them.
    ///
    /// The task publishes no port and gets none of the service's traffic. It reads standard input, and has a terminal
    /// if you have one. A slot selects the replica whose volumes it mounts.
    #[arg(long, value_name = "APP.SERVICE[.SLOT]")]
    pub service: Option<String>,
    /// Pass standard input and allocate no terminal, as in Compose.
    #[arg(short = 'T', long, conflicts_with = "tty")]
    pub no_tty: bool,
    /// Name of the run [default: `run-` and a random suffix].
    #[arg(long)]
    pub name: Option<String>,
    /// CPU cores to reserve, which is also the limit, such as `0.5` or `2`.
    ///
    /// Without this flag, 0.1 cores are reserved and there is no limit.
    #[arg(long, value_name = "N", value_parser = compose::cpus_limit)]
    pub cpus: Option<u64>,
    /// Memory to reserve, which is also the limit, such as `512m` or `2g`.
    ///
    /// Without this flag, 64 MiB are reserved and there is no limit.
    #[arg(long, value_name = "SIZE", value_parser = compose::memory_limit)]
    pub memory: Option<u64>,
    /// Set an environment variable; a name without a value copies it from your environment.
    #[arg(short, long, value_name = "K=V", action = ArgAction::Append, value_parser = variable)]
    pub env: Vec<Variable>,
    /// Publish a port, such as `80`, `8080:80`, `127.0.0.1:8080:80` or `5353:53/udp`.
    #[arg(short, long, value_name = "PORT", action = ArgAction::Append, value_parser = compose::port)]
    pub publish: Vec<PortSpec>,
    /// Network mode; `host` shares the machine's network namespace.
    #[arg(long, value_name = "bridge|host", value_parser = compose::network_mode)]
    pub network: Option<NetworkMode>,
    /// Stop the task and exit with 125 this long after the command starts.
    ///
    /// The task then has its grace period of ten seconds to end.
    #[arg(long, value_name = "TIME", value_parser = human::duration, conflicts_with = "detach")]
    pub timeout: Option<Duration>,
    /// Start the task again up to N times if its machine is lost.
    ///
    /// Use this only if the command is safe to run twice. It also allows tasks of a higher priority to preempt the run.
    /// Without retries, a lost machine gives exit code 125. With `--count`, the default is no limit.
    #[arg(long, value_name = "N", default_value = "0", default_value_if("count", ArgPredicate::IsPresent, None))]
    pub retries: Option<u32>,
    /// With `spare`, run in CPU and memory that other tasks do not use [default: ordinary].
    ///
    /// The machine evicts a spare task when other tasks need its capacity, and the task starts again from the
    /// beginning. It therefore needs `--retries`, although an eviction uses none of them.
    #[arg(long, value_name = "ordinary|spare")]
    pub tier: Option<Tier>,
    /// Give the task the API at `RIALTO_SOCKET` with this role: `viewer`, `deployer` or `admin`.
    #[arg(long, value_name = "ROLE")]
    pub api_role: Option<Role>,
    #[command(flatten)]
    pub container: RunContainer,
    #[command(flatten)]
    pub batch: RunBatch,
    /// Remove the run when the task ends; `rialto logs --all` keeps its output [default: one hour later].
    #[arg(long, conflicts_with = "detach")]
    pub rm: bool,
    /// Print the task's name, or that of an array, and return without waiting.
    #[arg(short, long)]
    pub detach: bool,
    /// Imported or registry image, or `host` for the machine's own programs, read-only.
    #[arg(value_parser = image, required_unless_present = "service", conflicts_with = "service")]
    pub image: Option<String>,
    /// Command and arguments [default: the image's or the service's command].
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// Adapts the grammar to `--service`: the first positional argument begins the command.
pub(super) fn without_image(grammar: Command) -> Command {
    grammar.mut_subcommand("run", |run| {
        run.mut_arg("image", |image| image.long("image").hide(true))
            .mut_arg("command", |command| command.allow_hyphen_values(false))
    })
}

/// Adapts the grammar to an image. After it, the flags for a service are arguments of the command, so this gives them
/// names that nobody types.
pub(super) fn without_service(grammar: Command) -> Command {
    grammar.mut_subcommand("run", |run| {
        run.mut_arg("service", |flag| flag.long("service ").hide(true))
            .mut_arg("no_tty", |flag| flag.short(None::<char>).long("no-tty ").hide(true))
    })
}

/// Like [`without_service`], and also leaves the flags for batch work after the image to the command. Released versions
/// lack them.
pub(super) fn without_batch(grammar: Command) -> Command {
    let hide =
        |run: Command, (id, name): (&'static str, &'static str)| run.mut_arg(id, |flag| flag.long(name).hide(true));
    without_service(grammar).mut_subcommand("run", |run| HIDDEN_NAMES.into_iter().fold(run, hide))
}

/// Like [`without_batch`], and does the same for `--tier`, which the first releases lack.
pub(super) fn as_released(grammar: Command) -> Command {
    without_batch(grammar).mut_subcommand("run", |run| run.mut_arg("tier", |flag| flag.long("tier ").hide(true)))
}

// The options that configure the container. A doc comment here would replace the description of the command.
#[derive(Debug, Group)]
pub struct RunContainer {
    /// Pass standard input to the task.
    #[arg(short, long, conflicts_with = "retries")]
    pub interactive: bool,
    /// Allocate a terminal; with `-i`, Ctrl-P Ctrl-Q detaches from it.
    #[arg(short, long)]
    pub tty: bool,
    /// Mount a volume or a path, such as `data:/data` or `./conf:/etc/app:ro`.
    ///
    /// A name is a volume of the namespace, which is created if it is missing. An absolute path is on the task's machine,
    /// which must allow it. A path that starts with `.` or `~` is copied from this machine, as in an app file.
    #[arg(short, long, value_name = "[SOURCE:]PATH[:OPTIONS]", action = ArgAction::Append)]
    pub volume: Vec<String>,
    /// GPUs to use: `all`, a number of whole GPUs, or `device=0,1`.
    #[arg(long, value_name = "GPUS", value_parser = gpus)]
    pub gpus: Option<Gpus>,
    /// User to run as [default: the image's].
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Working directory [default: the image's].
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// Program that replaces the image's entrypoint; an empty value removes the entrypoint.
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// Read variables from a file of `NAME=VALUE` lines; `--env` overrides them.
    ///
    /// As with `docker run`, values are literal: quotes and `$` have no special meaning.
    #[arg(long, value_name = "FILE", action = ArgAction::Append)]
    pub env_file: Vec<PathBuf>,
    /// Run only on a machine that meets this condition, such as `node.labels.zone==a`.
    #[arg(long, value_name = "CONDITION", action = ArgAction::Append)]
    pub constraint: Vec<Constraint>,
}

/// The value of `--gpus`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Gpus {
    /// Any whole GPUs.
    Count(u64),
    Selected(GpuSelection),
}

fn gpus(text: &str) -> Result<Gpus, String> {
    // Docker needs quotes around a list of devices.
    let text = text.trim_matches('"');
    if let Some(ids) = text.strip_prefix("device=") {
        return GpuSelection::of(ids.split(',')).map(Gpus::Selected);
    }
    match text.strip_prefix("count=").unwrap_or(text) {
        "all" | "-1" => Ok(Gpus::Selected(GpuSelection::All)),
        count => {
            let count = count.parse::<u64>().ok().filter(|count| (1..=GPUS_MAX as u64).contains(count));
            count
                .map(Gpus::Count)
                .ok_or_else(|| format!("expected all, a number from 1 to {GPUS_MAX}, or device=ID,ID"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_written_as_for_docker() {
        assert_eq!(gpus("all"), Ok(Gpus::Selected(GpuSelection::All)));
        assert_eq!((gpus("2"), gpus("count=2")), (Ok(Gpus::Count(2)), Ok(Gpus::Count(2))));
        assert_eq!(gpus("\"device=0,2\""), Ok(Gpus::Selected(GpuSelection::Ids(vec!["0".into(), "2".into()]))));
        for invalid in ["", "0", "65", "some", "device=", "device=a/b"] {
            assert!(gpus(invalid).is_err(), "{invalid}");
        }
    }
}
