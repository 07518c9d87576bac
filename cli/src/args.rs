//! The command-line grammar.
//!
//! Doc comments on these types are the help text and the source of `docs/reference/cli-reference.md`.
//! This file defines the global options and the list of commands. `help` groups the commands under headings, and
//! `reference` generates the reference page. `regular` completes the tree by the rules that all commands share, and `traps`
//! has the hints for released spellings that mislead. The other submodules each define a family of commands.
//!
//! A released spelling never goes away. It becomes a hidden alias or a hidden command, and `regular::tests` checks the rest.

mod addresses;
mod app_backups;
mod apps;
mod audit;
mod backup;
mod batch;
mod changes;
mod check;
mod containers;
mod contexts;
mod forwarding;
mod frameworks;
mod frequent;
mod health;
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
mod tasks;
mod tokens;
mod top;
mod traps;
mod ui;
mod upgrade;
mod volumes;
mod waiting;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args as Group, Parser, Subcommand, ValueEnum};
use rialto_protocol::compose;

pub use addresses::Address;
pub use app_backups::{BackupPlace, Drill, RestoreApp};
pub use apps::{AppFiles, Config, Deploy, Down, Plan, Restart, Start, Until, Wait};
pub use audit::{Audit, AuditCommand};
pub use backup::{Backup, Backups, BackupsOf, EnableBackups};
pub use batch::RunBatch;
pub use changes::{History, Rm, Rollback, Scale, Stop};
pub use check::Check;
pub use containers::{Attach, Cp, Exec, Port, Stats};
pub use contexts::{ConnectOptions, Context, NewContext, SshRelay};
pub use forwarding::{LogReceiver, PortForward};
pub use frameworks::Framework;
pub use health::{Doctor, Events, Status, Version};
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
pub use rollouts::{Cancel, Dispatch, Job, Retry, Rollout, RolloutStatus};
pub use routes::{AcmeAccount, AcmeAction, Route, RouteConfig};
pub use run::{Gpus, Run};
pub use scheduling::{Advise, Explain, Forecast, ForecastAction, Foresee, HoursBy, Rebalance, Usage};
pub use sign_on::{AddProvider, AddRule, SignIn, Sso, SsoRule};
pub use snapshots::Snapshot;
pub use sources::{Source, SourceSettings, SourceWait};
pub use tasks::{Logs, Ps};
pub use tokens::{Token, TokenCreate, Whoami};
pub use top::{Top, TopOrder};
pub use traps::{misspelt_group, misused_output, trap, verb_as_file};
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
    /// Connect to the peer at `ssh://[USER@]HOST`, or with `RIALTO_API_TOKEN` at `http[s]://HOST:PORT`.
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
    Config(Config),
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
    #[command(hide = true)]
    SshRelay(SshRelay),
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
