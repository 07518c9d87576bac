//! `rialto check`: lists the findings of an app or of the cluster, or prints the override file that cures them.
//!
//! `project` makes that file for the Compose files in the current directory, and `secret_file` writes `backup.env`.

mod project;
mod secret_file;

use std::time::Duration;
use std::{env, iter};

use rialto_client::Client;
use rialto_operations::findings::{self, FindingList, FindingRow, Patch, PatchOptions};
use rialto_protocol::api::findings::{Finding, Knowledge, Severity, advice};
use rialto_protocol::model::app::NAMESPACE;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::deploy::file::{self, PatchFile};
use super::deploy::offline;
use super::deploy::passwords::lacking_ignore_files;
use super::deploy::paths::LocalPaths;
use crate::args::Check;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::human;
use crate::namespace::in_suggestions;
use crate::output::{Output, one_line, report};

/// How long a check waits for the forecast, if that decides the exit code.
const FORECAST_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub async fn check(client: &Client, out: Output, check: &Check) -> Result<Exit, Failure> {
    let app = check.name.as_deref().or(check.files.app.as_deref());
    if !check.patch {
        return show(out, &settled(client, app).await?);
    }
    let app = match app {
        Some(app) if !check.write => app,
        _ => return project::patch(client, out, check).await,
    };
    let mut rows = fetch(client, Some(app)).await?.findings;
    // The file outlasts the present state of the forecast.
    rows.retain(|row| !is_unconfirmed(row));
    let mut options = options_of(check);
    // The cluster knows neither the app's directory nor its builds. The patch is meant for the current directory.
    let dir = env::current_dir().unwrap_or_default();
    options.ignore_files = lacking_ignore_files(&dir, PatchOptions::SECRET_FILE, iter::empty());
    measure_volumes(client, &rows, &mut options).await;
    print_patch(out, &findings::patch(app, &client.app(app).await?.data.spec, &rows, &options))
}

fn options_of(check: &Check) -> PatchOptions {
    let mut options = PatchOptions::default();
    options.backup_to.clone_from(&check.backup_to);
    options.routes.clone_from(&check.host);
    options
}

async fn measure_volumes(client: &Client, rows: &[FindingRow], options: &mut PatchOptions) {
    for name in rows.iter().filter(|row| row.kind == Finding::SINGLE_COPY).map(|row| &row.subject) {
        // A volume that cannot be measured gets the default size, which grows.
        if let Ok(volume) = client.volume(name, None).await {
            options.usage.extend(volume.data.bytes.zip(volume.data.files).map(|usage| (name.clone(), usage)));
        }
    }
}

/// A shell that redirects the output to the patch's file has emptied it.
fn warn_of_emptied_patch() {
    let file = PatchOptions::FILE;
    report(format!("warning: {file} is empty, so this patch repeats no earlier one; --write keeps its settings"));
}

pub fn offline(out: Output, check: &Check) -> Result<Exit, Failure> {
    let mut loaded = file::read(&check.files)?;
    LocalPaths::offline(&mut loaded)?;
    offline::check(&loaded)?;
    let rows = findings::rows(advice(&loaded.app, &loaded.spec, &Knowledge::default()));
    if check.patch {
        let mut options = options_of(check);
        options.ignore_files = lacking_ignore_files(&loaded.dir, PatchOptions::SECRET_FILE, loaded.builds.values());
        if loaded.patch == PatchFile::Empty {
            warn_of_emptied_patch();
        }
        return print_patch(out, &findings::patch(&loaded.app, &loaded.spec, &rows, &options));
    }
    loaded.patch.report();
    let exit = show(out, &rows)?;
    report("room, images, notifications and the namespace's default backup need a cluster, and were not checked");
    Ok(exit)
}

async fn fetch(client: &Client, app: Option<&str>) -> Result<FindingList, Failure> {
    let refusal = |error| needing_upgrade(error, "this peer's version has no findings", "upgrade rialtod");
    Ok(client.findings(app).await.map_err(refusal)?.data)
}

async fn settled(client: &Client, app: Option<&str>) -> Result<Vec<FindingRow>, Failure> {
    let deadline = Instant::now() + FORECAST_WAIT;
    let mut message = Some("waiting for the forecast, because the cluster has changed");
    loop {
        let list = fetch(client, app).await?;
        let is_final = |row: &FindingRow| row.severity == Severity::Serious && row.kind != Finding::FORECAST;
        if !list.is_checking || list.is_slow || list.findings.iter().any(is_final) || Instant::now() >= deadline {
            return Ok(list.findings);
        }
        message.take().into_iter().for_each(report);
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a row says that the forecast has no current answer.
fn is_unconfirmed(row: &FindingRow) -> bool {
    row.kind == Finding::FORECAST && row.subject == Finding::FORECAST
}

fn serious(rows: &[FindingRow]) -> u64 {
    rows.iter().filter(|row| row.severity == Severity::Serious).count() as u64
}

fn show(out: Output, rows: &[FindingRow]) -> Result<Exit, Failure> {
    out.data(&rows, || text(rows))?;
    Ok(if serious(rows) > 0 { Exit::Failed } else { Exit::Done })
}

fn text(rows: &[FindingRow]) -> String {
    let mut text = String::new();
    for row in rows {
        let indent = if row.cause.is_some() { "    " } else { "" };
        let namespace = row.namespace.as_deref().filter(|namespace| *namespace != NAMESPACE);
        let place = namespace.map(|namespace| format!(" in namespace {namespace}")).unwrap_or_default();
        // Users look the kind up in the manual, and write it in `x-rialto.accept`.
        text += &format!("{indent}{}  {}  {}{place}\n", row.severity.word(), row.kind, one_line(&row.subject));
        for line in [one_line(&row.text), format!("cure: {}", one_line(&row.cure))] {
            text += &format!("{indent}  {}\n", in_suggestions(&line));
        }
    }
    let warnings = human::count(rows.len() as u64 - serious(rows), "warning");
    // The counts alone would pass for a complete result.
    let gap = if rows.iter().any(is_unconfirmed) { "; room to fail over was not checked" } else { "" };
    format!("{text}{}, {warnings}{gap}\n", human::count(serious(rows), "serious finding"))
}

fn print_patch(out: Output, patch: &Patch) -> Result<Exit, Failure> {
    let commands: Vec<&String> = patch.steps.iter().filter_map(|(_, command)| command.as_ref()).collect();
    out.data(&json!({"patch": patch.yaml, "commands": commands}), || patch.yaml.clone())?;
    report_steps(patch);
    Ok(Exit::Done)
}

fn report_steps(patch: &Patch) {
    for (reason, command) in &patch.steps {
        report(one_line(reason));
        if let Some(command) = command {
            // Only a command in backticks gets the user's --context and --namespace.
            report(format!("  {}", in_suggestions(&format!("`{command}`")).trim_matches('`')));
        }
    }
}
