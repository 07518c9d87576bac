//! `rialto app`: lists apps, and passes the other subcommands on.

use std::collections::{BTreeMap, BTreeSet};

use rialto_client::Client;
use rialto_protocol::api::{SLEEPING, has_ended, present};
use serde::Serialize;

use super::app_backups;
use crate::args::App;
use crate::exit::Failure;
use crate::output::{Output, report};
use crate::table;

#[derive(Serialize)]
struct Row<'a> {
    app: &'a str,
    services: Vec<&'a str>,
    /// The number of tasks that run.
    running: usize,
    /// The number of tasks that run or are meant to.
    desired: usize,
    single_run: bool,
    /// The scheduled services whose latest run has failed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failed_schedules: Vec<&'a str>,
    /// The services that sleep.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    sleeping: BTreeSet<&'a str>,
}

pub async fn app(client: &Client, out: Output, command: App) -> Result<(), Failure> {
    match command {
        App::Ls { all } => list(client, out, all).await,
        App::Backup { app } => app_backups::back_up(client, out, &app).await,
        App::Backups { app, place } => app_backups::list(client, out, &app, place).await,
        App::Restore(restore) => app_backups::restore(client, out, restore).await,
        App::Drill(drill) => app_backups::drill(client, out, drill).await,
    }
}

async fn list(client: &Client, out: Output, all: bool) -> Result<(), Failure> {
    let (apps, tasks) = tokio::try_join!(client.app_list(), client.tasks(None, false))?;
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for task in present(&tasks.data.tasks).into_values().filter(|task| !has_ended(task) && !task.lost) {
        let (running, desired) = counts.entry(&task.app).or_default();
        *running += usize::from(task.state == "running");
        *desired += usize::from(task.state != "stopping" && task.state != SLEEPING);
    }
    let mut asleep: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for task in tasks.data.tasks.iter().filter(|task| task.state == SLEEPING) {
        asleep.entry(&task.app).or_default().insert(&task.service);
    }
    let mut rows = Vec::new();
    for app in apps.data.list.apps.iter().filter(|app| all || !app.spec.single_run) {
        let (running, desired) = counts.get(app.app.as_str()).copied().unwrap_or_default();
        let services = app.spec.services.keys().map(String::as_str).collect();
        let failed = apps.data.failed_runs.iter().filter(|run| run.app == app.app);
        let failed_schedules = failed.map(|run| run.service.as_str()).collect();
        let sleeping = asleep.remove(app.app.as_str()).unwrap_or_default();
        let single_run = app.spec.single_run;
        rows.push(Row { app: &app.app, services, running, desired, single_run, failed_schedules, sleeping });
    }
    if rows.is_empty() {
        report("no apps yet; start one with `rialto deploy`");
        return out.data(&rows, String::new);
    }
    let cells = |row: &Row| {
        let marked = |name: &&str| match row.failed_schedules.contains(name) {
            true => format!("{name} (last run failed)"),
            false if row.sleeping.contains(name) => format!("{name} ({SLEEPING})"),
            false => name.to_string(),
        };
        let services: Vec<String> = row.services.iter().map(marked).collect();
        vec![row.app.into(), format!("{}/{}", row.running, row.desired), services.join(", ")]
    };
    out.data(&rows, || table::table(&["APP", "RUNNING", "SERVICES"], &[], &rows.iter().map(cells).collect::<Vec<_>>()))
}
