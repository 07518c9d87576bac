//! Arguments of the commands that change a deployed app, or list and undo its changes.

use std::time::Duration;

use clap::Args as Group;

use super::{Waiting, app};
use crate::human;

/// Scale an app or a service to zero replicas.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto stop shop              # every service of the app
  rialto stop shop.web          # one service
  rialto stop run-3f9a2c71d0    # a task started by rialto run

The app stays deployed, and `rialto start` undoes the stop. The command waits until the tasks have
stopped. A schedule's active runs go on; `rialto job cancel` ends them.")]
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

/// Show who changed an app, when, and with what result.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto history shop
  rialto history --all shop    # include earlier generations and the steward's bookkeeping

Each row gives the time, by the clock of the machine that accepted the change, and the author: a
user of that machine, `token` for a request over TCP, or `steward` for an automatic rollback or an
autoscaling step. Image names are shown. Other text values may be secret, so only the fact that they
changed is shown.

RESULT says what became of a change. `rialto wait APP --change REVISION` prints the details.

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

/// Parses an app name and rejects a service name. `instead` describes the equivalent command for a service.
fn whole_app(text: &str, instead: impl Fn(&str, &str) -> String) -> Result<String, String> {
    match text.split_once('.') {
        Some((name, _)) if app(name).is_ok() => Err(format!("this command takes a whole app; {}", instead(name, text))),
        _ => app(text),
    }
}

pub(super) fn app_to_remove(text: &str) -> Result<String, String> {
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
