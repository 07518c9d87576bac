//! Arguments of the commands that access running containers: `exec`, `attach`, `cp`, `port` and `stats`.

use clap::{ArgAction, Args as Group};

use super::{Variable, variable};

/// Run a command in the container of a running task.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto exec web sh                         # a shell in a service of the Compose file here
  rialto exec -T db psql < dump              # forward stdin
  rialto exec shop.web.1 -- ls -l /
  rialto exec -u root -e A=1 shop.web id     # the slot is optional if the service has one task

Typed at a terminal without redirections, the command gets that terminal. In a script, it gets a
terminal only with -it, and input only with -i or -T. Rialto warns of input that it leaves unread.

The task may be on any machine. The command runs with the container's user, limits and
capabilities, and `rialto` exits with its exit code: 126 if it could not be started, 127 if it was
not found.")]
pub struct Exec {
    /// Forward stdin to the command.
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-terminal.
    #[arg(short, long)]
    pub tty: bool,
    /// Forward stdin and allocate no terminal, as in Compose.
    #[arg(short = 'T', long, alias = "no-TTY", conflicts_with = "tty")]
    pub no_tty: bool,
    /// Run as `USER[:GROUP]`, given as names in the container or as numeric IDs.
    #[arg(short, long, value_name = "USER")]
    pub user: Option<String>,
    /// Working directory in the container.
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// Set an environment variable; a name without a value copies it from your environment.
    #[arg(short, long, value_name = "K=V", action = ArgAction::Append, value_parser = variable)]
    pub env: Vec<Variable>,
    /// Task, such as `shop.web.1`.
    #[arg(value_name = "TASK")]
    pub task: String,
    /// Command and arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// Attach to the input and output of a running task.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto attach shop.web.1
  rialto attach --no-stdin shop.web.1    # output only

Output is shown from the time of attaching. Input reaches only services with `stdin_open: true`.
With `tty: true`, your terminal is connected to the task's; press Ctrl-P Ctrl-Q to detach. Signals
are forwarded to the task. If `rialto` ends in any other way, the task keeps running.

The exit code is the task's, or 0 after detaching.")]
pub struct Attach {
    /// Do not forward stdin.
    #[arg(long)]
    pub no_stdin: bool,
    /// Task, such as `shop.web.1`.
    #[arg(value_name = "TASK")]
    pub task: String,
}

/// Copy files between a container and the local machine.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto cp shop.web.1:/etc/hosts .
  rialto cp site shop.web.1:/srv            # copy the directory site into /srv
  rialto cp shop.db.1:/data - > data.tar    # write a tar archive to stdout

Exactly one side must be `TASK:PATH`. Write a local path that contains a colon as `./PATH`. Hard
links and the extended attributes `user.*` and `security.capability` are preserved.")]
pub struct Cp {
    /// Source: a local path, `TASK:PATH`, or `-` for a tar archive on stdin.
    #[arg(value_name = "FROM")]
    pub from: String,
    /// Destination: a local path, `TASK:PATH`, or `-` for a tar archive on stdout.
    #[arg(value_name = "TO")]
    pub to: String,
    /// Preserve the owners and times in the archive.
    ///
    /// Without this flag, files copied into a container belong to root, and files copied out belong to you.
    #[arg(short, long)]
    pub archive: bool,
}

/// List the published ports of running tasks.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto port shop.web.1
  rialto port shop.web 80
  rialto port shop.dns 53/udp")]
pub struct Port {
    /// App, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: String,
    /// Show only this container port.
    #[arg(value_name = "PORT[/udp]", value_parser = number)]
    pub port: Option<ContainerPort>,
}

/// A port number and protocol inside a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerPort {
    pub number: u16,
    pub protocol: String,
}

fn number(text: &str) -> Result<ContainerPort, String> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    match (number.parse(), protocol) {
        (Ok(number), "tcp" | "udp") => Ok(ContainerPort { number, protocol: protocol.into() }),
        _ => Err(format!("'{text}' is not a port; expected a value such as 80 or 53/udp")),
    }
}

/// Show the CPU, memory, disk and network usage of tasks.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto stats                       # all tasks in the cluster, until Ctrl-C
  rialto stats shop.web --no-stream
  rialto stats -o json --no-stream")]
pub struct Stats {
    /// Show only this app, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: Option<String>,
    /// Print one sample and exit.
    #[arg(long)]
    pub no_stream: bool,
}
