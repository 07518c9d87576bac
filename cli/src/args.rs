//! The command-line grammar.
//!
//! Doc comments on these types are the help text and the source of `docs/reference/cli-reference.md`.
//! This file defines the global options and the most common commands. `help` groups the commands under headings, and
//! `reference` generates the reference page. `regular` completes the tree by the rules that all commands share, and `traps`
//! has the hints for released spellings that mislead. The other submodules each define a family of commands.
//!
//! A released spelling never goes away. It becomes a hidden alias or a hidden command, and `regular::tests` checks the rest.

mod addresses;
mod app_backups;
mod apps;
mod audit;
mod backup;
mod check;
mod containers;
mod contexts;
mod forwarding;
mod frameworks;
mod frequent;
mod help;
mod images;
mod inspect;
mod locks;
mod logins;
mod machines;
mod man;
#[cfg(test)]
mod manual;
mod namespaces;
mod notify;
mod pools;
#[cfg(test)]
mod reference;
mod regular;
mod rollouts;
mod routes;
mod run;
mod scheduling;
mod sign_on;
mod snapshots;
mod sources;
mod tokens;
mod top;
mod traps;
mod ui;
mod upgrade;
mod volumes;
mod waiting;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Parser, Subcommand, ValueEnum};
use rialto_protocol::compose;

use crate::human;
pub use addresses::Address;
pub use app_backups::{BackupPlace, Drill, RestoreApp};
pub use apps::{AppFiles, Deploy, Down, Plan, Restart, Start, Until, Wait};
pub use audit::{Audit, AuditCommand};
pub use backup::{Backup, Backups, BackupsOf, EnableBackups};
pub use check::Check;
pub use containers::{Attach, Cp, Exec, Port, Stats};
pub use contexts::{ConnectOptions, Context};
pub use forwarding::{LogReceiver, PortForward};
pub use frameworks::Framework;
pub use help::parse;
#[cfg(test)]
pub use help::parse_words;
pub use images::Image;
pub use inspect::{App, Inspect, InspectKind};
pub use locks::{Elect, Lock, Locks};
pub use logins::{Login, Logout, Registry};
pub use machines::{AddMachine, Invitation, Invite, InviteAction, Machine};
pub use man::write_man_pages;
pub use namespaces::{Namespace, NamespaceSettings};
pub use notify::{Notify, NotifyAdd};
pub use pools::{Pool, PoolSettings};
use regular::grammar;
pub use regular::visible_grammar;
pub use rollouts::{Job, Rollout, RolloutStatus};
pub use routes::{AcmeAccount, AcmeAction, Route, RouteConfig};
pub use run::{Gpus, Run};
pub use scheduling::{Advise, Explain, Forecast, ForecastAction, Foresee, Rebalance, Usage};
pub use sign_on::{AddProvider, AddRule, SignIn, Sso, SsoRule};
pub use snapshots::Snapshot;
pub use sources::{Source, SourceSettings, SourceWait};
pub use tokens::{Token, TokenCreate, Whoami};
pub use top::{Top, TopOrder};
pub use traps::{misspelt_group, trap};
pub use ui::Ui;
pub use upgrade::{Upgrade, UpgradeAction};
pub use volumes::{MoveVolume, OneVolume, PromoteVolume, Secret, SecretValue, Volume};
pub use waiting::Waiting;

pub type Args = Root<CliCommand>;

/// Run containers on a masterless cluster. Every command works through any peer.
#[derive(Debug, Parser)]
#[command(name = "rialto", version, max_term_width = 100, disable_help_subcommand = true)]
pub struct Root<C: Subcommand> {
    #[command(flatten)]
    pub endpoint: EndpointArgs,
    /// Act on this namespace [default: `default`].
    #[arg(long, global = true, display_order = 100, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Output format of the data on stdout.
    #[arg(short, long, global = true, display_order = 100, value_enum, default_value_t, value_name = "FORMAT")]
    pub output: Format,
    #[command(subcommand)]
    pub subcommand: C,
}

/// The options that select the peer to connect to.
#[derive(Debug, Group)]
pub struct EndpointArgs {
    /// Connect to the peer at `http://HOST:PORT` or `https://HOST:PORT`; requires `RIALTO_API_TOKEN`.
    #[arg(long, global = true, display_order = 100, value_name = "URL", conflicts_with = "socket")]
    pub api: Option<String>,
    /// Connect to the peer at this Unix socket [default: the local peer].
    #[arg(long, global = true, display_order = 100, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Connect through this context [default: the current context].
    #[arg(long, global = true, display_order = 100, value_name = "NAME")]
    pub context: Option<String>,
    /// Trust the certificates in this PEM file for `--api https://…` [default: the system's].
    #[arg(long = "api-ca", alias = "ca-cert", global = true, display_order = 100, value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    #[default]
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    Run(Box<Run>),
    Deploy(Deploy),
    Plan(Plan),
    Check(Box<Check>),
    Ps(Ps),
    #[command(subcommand)]
    App(App),
    Inspect(Inspect),
    Logs(Logs),
    Exec(Exec),
    Attach(Attach),
    Cp(Cp),
    Port(Port),
    PortForward(PortForward),
    #[command(subcommand)]
    LogReceiver(LogReceiver),
    Stats(Stats),
    Top(Top),
    Wait(Wait),
    Restart(Restart),
    Stop(Stop),
    Start(Start),
    Rm(Rm),
    Down(Down),
    Scale(Scale),
    History(History),
    Rollback(Rollback),
    #[command(subcommand)]
    Rollout(Rollout),
    #[command(subcommand)]
    Source(Box<Source>),
    #[command(subcommand)]
    Job(Job),
    #[command(subcommand)]
    Framework(Framework),
    Status(Status),
    Usage(Usage),
    Advise(Advise),
    Explain(Explain),
    #[command(name = "simulate", alias = "foresee")]
    Foresee(Foresee),
    Forecast(Forecast),
    Rebalance(Rebalance),
    #[command(hide = true)]
    Lock(Lock),
    Elect(Elect),
    #[command(subcommand)]
    Locks(Locks),
    #[command(subcommand)]
    Machine(Machine),
    #[command(subcommand)]
    Pool(Box<Pool>),
    #[command(subcommand)]
    Notify(Notify),
    #[command(subcommand)]
    Address(Address),
    Invite(Invite),
    Upgrade(Upgrade),
    #[command(subcommand)]
    Token(Token),
    #[command(subcommand)]
    Sso(Sso),
    Whoami(Whoami),
    Audit(Audit),
    #[command(hide = true)]
    Backup(Backup),
    #[command(subcommand)]
    Backups(Backups),
    #[command(subcommand)]
    Namespace(Box<Namespace>),
    #[command(subcommand)]
    Image(Image),
    #[command(subcommand)]
    Registry(Registry),
    #[command(hide = true)]
    Login(Login),
    #[command(hide = true)]
    Logout(Logout),
    #[command(subcommand)]
    Volume(Volume),
    #[command(subcommand)]
    Snapshot(Snapshot),
    #[command(subcommand)]
    Secret(Secret),
    #[command(subcommand)]
    Route(Route),
    Events(Events),
    Doctor(Doctor),
    Ui(Ui),
    #[command(subcommand)]
    Context(Context),
    Version(Version),
    Completion(Completion),
    #[command(hide = true)]
    Man(Man),
}

impl CliCommand {
    /// Whether the command passes on the exit code of a program.
    pub fn runs_program(&self) -> bool {
        matches!(self, Self::Run(_) | Self::Exec(_) | Self::Lock(_) | Self::Locks(Locks::Run(_)) | Self::Elect(_))
    }
}

/// An environment variable from `--env`. Without a value, it is copied from the caller's environment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Variable {
    pub name: String,
    pub value: Option<String>,
}

/// List live tasks and the last 100 finished ones.
#[derive(Debug, Group)]
#[command(
    alias = "ls",
    after_help = "\
Examples:
  rialto ps
  rialto ps shop            # one app
  rialto ps shop.web -a     # one service, with all retained finished tasks
  rialto ps shop.web.1      # one task
  rialto ps --watch shop    # refresh until Ctrl-C
  rialto ps -o json         # for scripts"
)]
pub struct Ps {
    /// Show only this app, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: Option<String>,
    /// Show all finished tasks that are retained (for one hour), including system tasks.
    #[arg(short, long)]
    pub all: bool,
    /// Show the tasks of every namespace that you have access to.
    #[arg(short = 'A', long, conflicts_with = "name")]
    pub all_namespaces: bool,
    /// Refresh the list on every event, until Ctrl-C.
    #[arg(short, long)]
    pub watch: bool,
}

/// Print the output of a task, a service or an app.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto logs shop.web.1             # one task
  rialto logs -f shop.web            # follow all tasks of a service
  rialto logs web                    # a service of the Compose file in the current directory
  rialto logs --tail 20 shop         # the last 20 lines of each task
  rialto logs --since 10m -t shop    # the last ten minutes, with timestamps
  rialto logs --previous shop.web.1  # the attempt before the last restart
  rialto logs --since 2026-11-22T10:00:00Z --until 2026-11-22T10:05:00Z shop
  rialto logs -i --grep 'timeout|refused' shop  # search a week of output on all machines

Past output of several tasks is merged by timestamp. With `-f`, new output is printed as it arrives.
With `--all`, `--grep`, `--since` or `--until`, the output includes earlier attempts, replaced
tasks and removed apps. With `-f` or `--previous`, `--grep` filters what they would print.")]
pub struct Logs {
    /// Keep printing new output while the tasks run.
    #[arg(short, long)]
    pub follow: bool,
    /// Show the attempt before the current one, such as one that crashed.
    #[arg(short, long, conflicts_with = "follow")]
    pub previous: bool,
    /// Show all output that the machines have kept, including that of replaced tasks.
    #[arg(short, long, conflicts_with_all = ["follow", "previous"])]
    pub all: bool,
    /// Show only the lines that match this regular expression.
    #[arg(short, long, value_name = "PATTERN", allow_hyphen_values = true)]
    pub grep: Option<String>,
    /// Let `--grep` ignore case.
    #[arg(short, long, requires = "grep")]
    pub ignore_case: bool,
    /// Start this many lines before the end of each task's output.
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<u32>,
    /// Show output from this time on: an age such as `10m`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = human::moment)]
    pub since: Option<human::Moment>,
    /// Show output before this time: an age such as `10m`, RFC 3339 or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = human::moment)]
    pub until: Option<human::Moment>,
    /// Prefix each line with its timestamp.
    #[arg(short, long)]
    pub timestamps: bool,
    /// App, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: String,
}

/// Scale an app or a service to zero replicas.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto stop shop              # every service of the app
  rialto stop shop.web          # one service
  rialto stop run-3f9a2c71d0    # a task started by rialto run

The app stays deployed, and `rialto start` undoes the stop. The command waits until the tasks have
stopped.")]
pub struct Stop {
    /// Apps or services to stop [default: the app of the Compose file in the current directory].
    #[arg(value_name = "APP[.SERVICE]")]
    pub names: Vec<String>,
    /// Do not wait for the tasks to stop.
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum time to wait.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = human::duration)]
    pub timeout: Duration,
}

/// Remove apps and stop their tasks.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto rm shop              # asks for confirmation on a terminal
  rialto rm --yes shop blog
  rialto rm --volumes shop    # also delete its volumes and secrets")]
pub struct Rm {
    /// Apps to remove.
    #[arg(value_name = "APP", required = true, value_parser = app_to_remove)]
    pub apps: Vec<String>,
    /// Also delete the apps' own volumes and secrets.
    #[arg(short, long)]
    pub volumes: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

/// Set the number of replicas of a service.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto scale shop.web=3
  rialto scale shop.web=3 shop.db=1 --wait

An autoscaled service accepts 0 or a count within its bounds, and autoscaling continues from there.")]
pub struct Scale {
    /// Services and their replica counts; `APP=N` scales every service of an app.
    #[arg(value_name = "APP.SERVICE=N", required = true)]
    pub words: Vec<String>,
    #[command(flatten)]
    pub waiting: Waiting,
}

/// Show who changed an app, and when.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto history shop
  rialto history --all shop    # include earlier generations and the steward's bookkeeping

Each row gives the time, by the clock of the machine that accepted the change, and the author: a
user of that machine, `token` for a request over TCP, or `steward` for an automatic rollback or an
autoscaling step. Image names are shown. Other text values may be secret, so only the fact that they
changed is shown.

Conflicts between concurrent changes are printed on stderr. The next deploy resolves them.")]
pub struct History {
    /// Name of the app.
    #[arg(value_name = "APP", value_parser = app_with_history)]
    pub app: String,
    /// Include earlier generations of the app and the steward's records of finished work.
    #[arg(short, long)]
    pub all: bool,
}

/// Return an app or a service to an earlier revision.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto rollback shop               # undo the last change, including a removal
  rialto history --all shop          # list the revisions of all generations
  rialto rollback shop --revision 5f3a09
  rialto rollback shop.web --wait    # undo the latest rollout of one service

Restarts, dispatched jobs and the commands of `rialto rollout` do not count as changes. A
removed app can be restored for as long as its history is retained.

The plan is printed first. A terminal is asked if the rollback stops a service, changes a volume or
undoes another rollback. With --revision, repeating the command changes nothing.")]
pub struct Rollback {
    /// App, or one service, which returns to the revision before its latest rollout.
    #[arg(value_name = "APP[.SERVICE]", value_parser = app_or_service)]
    pub app: String,
    /// The app's revision from `rialto history`, or its last digits [default: the previous one].
    #[arg(long = "revision", alias = "to", value_name = "REVISION")]
    pub to: Option<String>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub waiting: Waiting,
}

/// Show a summary of the cluster as the peer sees it.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto status
  rialto status --watch
  rialto status -o json")]
pub struct Status {
    /// Refresh the output on every event, until Ctrl-C.
    #[arg(short, long)]
    pub watch: bool,
}

/// Show the events of an app or of the connected peer.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto events shop           # changes, placements, exits, missed runs and duplicates
  rialto events shop -f
  rialto events shop.web.1     # one task
  rialto events                # everything that the connected peer has seen
  rialto events -f
  rialto events --after 120    # events after the one with ID 120

For an app, the list holds the last 100 events that each peer recorded. Without an app, it holds
only the connected peer's events since its start.")]
pub struct Events {
    /// Show only this app, service or task.
    #[arg(value_name = "APP[.SERVICE[.SLOT]]")]
    pub name: Option<String>,
    /// Keep printing new events, until Ctrl-C.
    #[arg(short, long)]
    pub follow: bool,
    /// Start after this event ID.
    ///
    /// For an app, pass the `next` field of the last event that you received with `-o json`.
    #[arg(long, value_name = "ID")]
    pub after: Option<String>,
}

/// Check the peer's machine, and test the cluster's network with probe tasks.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto doctor
  rialto doctor -o json
  sudo rialto doctor --fix

The exit code is 1 if a check fails.")]
pub struct Doctor {
    /// Show the commands that open this machine's firewall, run them, and test again.
    #[arg(long)]
    pub fix: bool,
    /// Do not ask for confirmation. Without a terminal, `--fix` needs this flag.
    #[arg(short, long, requires = "fix")]
    pub yes: bool,
    /// Check only the peer's machine, and start no probe.
    #[arg(long, conflicts_with = "fix")]
    pub no_probe: bool,
    /// List only the peer's background workers, with the last success and error of each.
    #[arg(long, conflicts_with = "fix")]
    pub workers: bool,
}

/// Print the versions of this program and of the peer.
#[derive(Debug, Group)]
#[command(after_help = "Example:\n  rialto version -o json")]
pub struct Version {}

/// Print a shell completion script.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  source <(rialto completion bash)
  rialto completion zsh > ~/.zfunc/_rialto")]
pub struct Completion {
    /// Shell to generate the script for.
    pub shell: clap_complete::Shell,
}

/// Write the manual pages.
#[derive(Debug, Group)]
#[command(after_help = "Example:\n  rialto man /usr/local/share/man/man1")]
pub struct Man {
    /// Directory for the pages.
    pub dir: PathBuf,
}

/// Parses `NAME=VALUE` or `NAME`.
pub fn variable(text: &str) -> Result<Variable, String> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, Some(value.to_string())),
        None => (text, None),
    };
    if name.is_empty() || name.chars().any(char::is_whitespace) {
        return Err("expected NAME=VALUE or NAME, with no whitespace in the name".into());
    }
    Ok(Variable { name: name.into(), value })
}

/// Parses an app name.
pub fn app(text: &str) -> Result<String, String> {
    if rialto_protocol::model::names::is_app_name(text) && text != "machine" {
        return Ok(text.into());
    }
    let like = compose::label_like(text);
    Err(match like.as_str() {
        "" | "machine" => {
            "an app name must have 1 to 63 lower-case letters, digits, hyphens and underscores, and must not be 'machine'".into()
        }
        like => format!("not a valid app name; try '{like}'"),
    })
}

/// Parses an app name and rejects a service name. `instead` describes the equivalent command for a service.
fn whole_app(text: &str, instead: impl Fn(&str, &str) -> String) -> Result<String, String> {
    match text.split_once('.') {
        Some((name, _)) if app(name).is_ok() => Err(format!("this command takes a whole app; {}", instead(name, text))),
        _ => app(text),
    }
}

fn app_to_remove(text: &str) -> Result<String, String> {
    whole_app(text, |app, service| {
        format!(
            "stop the service with `rialto stop {service}`, or remove it from the Compose file of {app} and \
                 deploy again"
        )
    })
}

fn app_with_history(text: &str) -> Result<String, String> {
    whole_app(text, |app, service| {
        format!("use `rialto history {app}`, or `rialto events {service}` for one service or task")
    })
}

fn app_or_service(text: &str) -> Result<String, String> {
    match text.split('.').collect::<Vec<_>>()[..] {
        [name] => app(name),
        [name, service] if !service.is_empty() => app(name).map(|_| text.into()),
        _ => Err("expected APP or APP.SERVICE".into()),
    }
}

/// Returns whether an invalid command line names a command that passes on its child's exit code.
pub fn names_runner(words: impl Iterator<Item = OsString>) -> bool {
    let words: Vec<OsString> = words.collect();
    let mut names = command_words(&words).map(|(_, word)| word);
    match names.next() {
        Some("locks") => names.next() == Some("run"),
        name => matches!(name, Some("run" | "exec" | "lock" | "elect")),
    }
}

/// Returns the words of a command line that are neither flags nor values of global options, each with its position.
fn command_words(words: &[OsString]) -> impl Iterator<Item = (usize, &str)> {
    const WITH_VALUE: [&str; 8] =
        ["--api", "--socket", "--context", "--api-ca", "--ca-cert", "--namespace", "-o", "--output"];
    let mut is_value = false;
    let words = words.iter().map(|word| word.to_str().unwrap_or_default()).enumerate().skip(1);
    words.filter(move |(_, word)| {
        let was_value = is_value;
        is_value = !was_value && WITH_VALUE.contains(word);
        !was_value && !word.starts_with('-')
    })
}

#[cfg(test)]
mod tests;
