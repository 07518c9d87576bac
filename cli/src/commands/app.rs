//! `rialto app`: lists and shows apps, and passes the other subcommands on.

use std::collections::{BTreeMap, BTreeSet};

use rialto_client::Client;
use rialto_protocol::api::{AppList, SLEEPING, TaskCounts, TaskRow, has_ended, listed, present};
use rialto_protocol::model::ServiceSpec;
use serde::Serialize;

use super::app_backups;
use crate::args::App;
use crate::exit::Failure;
use crate::listing::{self, Listing};
use crate::output::Output;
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
    /// By job, the tasks of a latest run in which some have failed or were cancelled.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unsuccessful_runs: BTreeMap<&'a str, TaskCounts>,
    /// The services that sleep.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    sleeping: BTreeSet<&'a str>,
}

pub async fn app(client: &Client, out: Output, command: App) -> Result<(), Failure> {
    match command {
        App::Ls { all, all_namespaces } => list(client, out, all, all_namespaces).await,
        App::Inspect { app } => inspect(client, out, &app).await,
        App::Rm(rm) => super::rm::rm(client, out, rm).await,
        App::Backup { app } => app_backups::back_up(client, out, &app).await,
        App::Backups { app, place } => app_backups::list(client, out, &app, place).await,
        App::Restore(restore) => app_backups::restore(client, out, restore).await,
        App::Cancel { app, force, yes } => app_backups::cancel_restore(client, out, &app, (force, yes)).await,
        App::Drill(drill) => app_backups::drill(client, out, drill).await,
    }
}

async fn list(client: &Client, out: Output, all: bool, all_namespaces: bool) -> Result<(), Failure> {
    let ask = async |client: &Client| tokio::try_join!(client.app_list(), client.tasks(None, false));
    let answers = listing::query(client, all_namespaces, ask).await?;
    let mut listing = Listing::default();
    for (namespace, (apps, tasks)) in &answers {
        listing.add(namespace.as_deref(), rows(&apps.data, &tasks.data.tasks, all), cells);
    }
    listing.print(out, &["APP", "RUNNING", "SERVICES"], &[], "no apps yet; start one with `rialto deploy`")
}

fn rows<'a>(apps: &'a AppList, tasks: &'a [TaskRow], all: bool) -> Vec<Row<'a>> {
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for task in present(tasks).into_values().filter(|task| !has_ended(task) && !task.lost) {
        let (running, desired) = counts.entry(&task.app).or_default();
        *running += usize::from(task.state == "running");
        *desired += usize::from(task.state != "stopping" && task.state != SLEEPING);
    }
    let mut asleep: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.state == SLEEPING) {
        asleep.entry(&task.app).or_default().insert(&task.service);
    }
    let mut rows = Vec::new();
    for app in apps.list.apps.iter().filter(|app| all || !app.spec.single_run) {
        let (running, desired) = counts.get(app.app.as_str()).copied().unwrap_or_default();
        let services = app.spec.services.keys().map(String::as_str).collect();
        let failed = apps.failed_runs.iter().filter(|run| run.app == app.app);
        let failed_schedules = failed.map(|run| run.service.as_str()).collect();
        let sleeping = asleep.remove(app.app.as_str()).unwrap_or_default();
        let single_run = app.spec.single_run;
        let unsuccessful = apps.unsuccessful_runs.iter().filter(|run| run.app == app.app);
        let unsuccessful_runs = unsuccessful.map(|run| (run.service.as_str(), run.counts)).collect();
        rows.push(Row {
            app: &app.app,
            services,
            running,
            desired,
            single_run,
            failed_schedules,
            unsuccessful_runs,
            sleeping,
        });
    }
    rows
}

fn cells(row: &Row) -> Vec<String> {
    let marked = |name: &&str| match row.failed_schedules.contains(name) {
        true => format!("{name} (last run failed)"),
        false if row.sleeping.contains(name) => format!("{name} ({SLEEPING})"),
        false => row.unsuccessful_runs.get(name).map_or_else(|| name.to_string(), |tasks| format!("{name} ({tasks})")),
    };
    let services: Vec<String> = row.services.iter().map(marked).collect();

    // "0/0" would look like a success.
    let has_failure = row.unsuccessful_runs.values().any(|tasks| tasks.failed > 0);
    let running = match row.desired {
        0 if has_failure => "failed".into(),
        0 if !row.unsuccessful_runs.is_empty() => "cancelled".into(),
        desired => format!("{}/{desired}", row.running),
    };
    vec![row.app.into(), running, services.join(", ")]
}

async fn inspect(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let app = client.app(name).await?.data;
    let tasks = client.tasks(Some(name), false).await?.data.tasks;
    let cells = |(name, service): (&String, &ServiceSpec)| {
        let live = present(&tasks).into_values().filter(|task| task.service == *name && !task.lost);
        let running: Vec<_> = live.filter(|task| task.state == "running").collect();
        let machines: BTreeSet<String> = running.iter().filter_map(|task| task.machine.clone()).collect();
        vec![format!("{}.{name}", app.app), service.image.clone(), running.len().to_string(), listed(machines)]
    };
    let rows: Vec<Vec<String>> = app.spec.services.iter().map(cells).collect();
    let mut details = serde_json::json!(app);
    details["tasks"] = serde_json::json!(tasks);
    out.data(&details, || table::table(&["SERVICE", "IMAGE", "RUNNING", "MACHINES"], &[], &rows))
}
