//! `rialto framework`: lists, inspects and closes frameworks.

use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, FrameworkDetail, FrameworkEvent, FrameworkGroup, FrameworkSummary};

use crate::args::Framework as Action;
use crate::exit::{Exit, Failure};
use crate::listing::{self, Listing};
use crate::name::Name;
use crate::output::{Output, report};
use crate::{amounts, human, prompt, table};

/// The maximum number of tasks in the table of `inspect`. JSON output has all.
const TASKS_SHOWN_MAX: usize = 50;

pub async fn framework(client: &Client, out: Output, action: Action) -> Result<(), Failure> {
    match action {
        Action::Ls { all_namespaces } => {
            let mut listing = Listing::default();
            for (namespace, answer) in listing::query(client, all_namespaces, Client::frameworks).await? {
                listing.add(namespace.as_deref(), answer.data.frameworks, row);
            }
            listing.print(out, &["NAME", "USER", "OPENED", "TASKS", "ALLOCATED", "SHARE"], &[], "no open frameworks")
        }
        Action::Inspect { name } => {
            let answer = client.inspect_framework(&name).await?;
            out.data(&answer.data, || details(&answer.data))
        }
        Action::Rm { names, yes } => {
            let mut closed = Vec::new();
            for name in names {
                if prompt::is_interactive() && !yes {
                    let tasks = client.inspect_framework(&name).await?.data.tasks;
                    let count = tasks.iter().filter(|task| !task.finished).count() as u64;
                    prompt::confirm(&format!("close {name} and stop its {}?", human::count(count, "task")), yes)?;
                }
                closed.push(client.close_framework(&name, None).await?.data);
                report(format!("closed framework {name}"));
            }
            out.data(&closed, String::new)
        }
    }
}

/// Fails unless a name selects an app, a framework, or one of their services, groups or tasks.
pub async fn check_name(client: &Client, name: Name<'_>) -> Result<(), Failure> {
    let missing = match client.app(name.app).await {
        Ok(app) => return name.check(&app.data),
        Err(error) if error.code() == Some(ErrorCode::NotFound) => error,
        Err(error) => return Err(error.into()),
    };
    let Ok(framework) = client.inspect_framework(name.app).await else { return Err(missing.into()) };
    let FrameworkDetail { summary, tasks, .. } = framework.data;
    let Some(part) = name.service else { return Ok(()) };
    let is_named = |task: &FrameworkEvent| task.id == part || Name::of(&task.task).service == Some(part);
    if summary.groups.iter().any(|group| group.name == part) || tasks.iter().any(is_named) {
        return Ok(());
    }
    let failure = Failure::new(Exit::NotFound, format!("the framework {} has no group or task {part}", name.app));
    Err(failure.hint(format!("list its tasks with `rialto ps {}`", name.app)))
}

fn row(framework: &FrameworkSummary) -> Vec<String> {
    let counts = framework.counts.iter().filter(|(_, count)| **count > 0);
    let counts: Vec<String> = counts.map(|(state, count)| format!("{count} {state}")).collect();
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    vec![
        framework.name.clone(),
        framework.user.clone(),
        human::time(&framework.opened_at),
        or_dash(counts.join(", ")),
        or_dash(amounts::show(&framework.allocated)),
        format!("{:.0}%", framework.share * 100.0),
    ]
}

fn details(framework: &FrameworkDetail) -> String {
    let FrameworkDetail { summary, tasks, .. } = framework;
    let names = ["name", "user", "opened", "tasks", "allocated", "share"];
    let mut pairs: Vec<(&str, String)> = names.into_iter().zip(row(summary)).collect();
    pairs.extend([
        ("epoch", summary.epoch.to_string()),
        ("failover", human::seconds(summary.failover_seconds)),
        ("leader", summary.leader.clone()),
    ]);
    pairs.extend(summary.priority.map(|priority| ("priority", priority.to_string())));
    let mut sections = vec![table::pairs(&pairs)];
    if !summary.groups.is_empty() {
        let rows: Vec<Vec<String>> = summary.groups.iter().map(group_row).collect();
        sections.push(table::table(&["GROUP", "IMAGE", "WANTED", "ACTIVE", "PENDING", "GANG"], &["GANG"], &rows));
    }
    if !tasks.is_empty() {
        let rows: Vec<Vec<String>> = tasks.iter().take(TASKS_SHOWN_MAX).map(task_row).collect();
        let header = ["ID", "GROUP", "STATE", "MACHINE", "ADDRESS", "CAUSE"];
        let mut text = table::table(&header, &["GROUP", "MACHINE", "ADDRESS", "CAUSE"], &rows);
        if tasks.len() > rows.len() {
            text += &format!("and {} more; `-o json` lists all\n", tasks.len() - rows.len());
        }
        sections.push(text);
    }
    sections.join("\n")
}

fn group_row(group: &FrameworkGroup) -> Vec<String> {
    let [want, active, pending] = [group.want, group.active, group.pending].map(|count| count.to_string());
    let gang = if group.gang { "yes" } else { "" };
    vec![group.name.clone(), group.image.clone(), want, active, pending, gang.into()]
}

fn task_row(task: &FrameworkEvent) -> Vec<String> {
    let code = task.exit_code.map(|code| format!(" ({})", human::exit(code))).unwrap_or_default();
    let cause = serde_json::json!(task.cause).as_str().unwrap_or_default().replace('_', " ");
    let [group, machine, address] =
        [&task.group, &task.machine, &task.address].map(|text| text.clone().unwrap_or_default());
    vec![task.id.clone(), group, format!("{}{code}", task.state.name()), machine, address, cause]
}
