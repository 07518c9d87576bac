//! `rialto notify`: adds, lists, tries and removes the targets of notifications.

use std::io::{self, Read};

use rialto_client::{Client, Error};
use rialto_operations::notify::{NotifyBody, NotifyKind, NotifyRow};

use super::login::password;
use crate::args::{Notify, NotifyAdd};
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::output::{Output, one_line, report};
use crate::{human, table};

/// The most that is read of a URL on stdin, in bytes. The peer has a lower limit.
const URL_BYTES_MAX: u64 = 16 << 10;
const HEARTBEAT_MS: u64 = 60_000;

pub async fn notify(client: &Client, out: Output, command: Notify) -> Result<(), Failure> {
    match command {
        Notify::Add(add) => {
            let cluster = add.cluster;
            let named = select(client, Some(&add.name), cluster).await.unwrap_or_default();
            let exists = named.iter().any(|row| row.namespace.is_none() == cluster);
            if exists && !add.replace {
                let failure = Failure::new(Exit::Refused, format!("notification target {} already exists", add.name));
                return Err(failure.hint("add --replace to change it"));
            }
            let row = client.add_notify_target(&body(*add)?, cluster).await.map_err(refusal)?.data;
            let done = if exists { "replaced" } else { "added" };
            report(format!("{done} {}; try it with `rialto notify test {}`", titled(&row), row.name));
            out.data(&row, String::new)
        }
        Notify::Ls => {
            let rows = client.notify_targets().await.map_err(refusal)?.data.targets;
            if rows.is_empty() {
                report("no notification targets; add one with `rialto notify create`");
            }
            out.data(&rows, || list(&rows))
        }
        Notify::Test { name, cluster } => {
            let (rows, mut failed) = (select(client, name.as_deref(), cluster).await?, None::<Failure>);
            for row in &rows {
                match client.test_notify_target(&row.name, row.namespace.is_none()).await {
                    Ok(_) => report(format!("sent a test message to {}", titled(row))),
                    Err(error) => {
                        let cause = Failure::from(error);
                        let exit = if matches!(cause.exit, Exit::Refused) { Exit::Refused } else { Exit::Failed };
                        let failure = Failure::new(exit, format!("{}: {}", titled(row), cause.message));
                        failed.replace(failure).into_iter().for_each(|earlier| report(earlier.message));
                    }
                }
            }
            failed.map_or_else(|| out.data(&rows, String::new), Err)
        }
        Notify::Rm { name, cluster } => {
            let row = client.remove_notify_target(&name, cluster).await.map_err(refusal);
            let row = match row {
                Err(failure) if !cluster && select(client, Some(&name), true).await.is_ok() => {
                    return Err(failure.hint("the cluster has a target with this name; add --cluster"));
                }
                other => other?.data,
            };
            report(format!("removed {}", titled(&row)));
            out.data(&row, String::new)
        }
    }
}

/// The listed targets that match, at least one.
async fn select(client: &Client, name: Option<&str>, cluster: bool) -> Result<Vec<NotifyRow>, Failure> {
    let mut rows = client.notify_targets().await.map_err(refusal)?.data.targets;
    rows.retain(|row| name.is_none_or(|name| name == row.name) && (!cluster || row.namespace.is_none()));
    if rows.is_empty() {
        let named = name.map(|name| format!(" named {name}")).unwrap_or_default();
        let failure = Failure::new(Exit::NotFound, format!("there is no notification target{named}"));
        return Err(failure.hint("`rialto notify ls` lists the targets, and `rialto notify create` adds one"));
    }
    Ok(rows)
}

fn body(add: NotifyAdd) -> Result<NotifyBody, Failure> {
    let heartbeat_ms =
        add.heartbeat.as_ref().map(|_| add.interval.map_or(HEARTBEAT_MS, |time| time.as_millis() as u64));
    let urls = [
        (NotifyKind::Webhook, add.webhook.or(add.heartbeat)),
        (NotifyKind::Slack, add.slack),
        (NotifyKind::Discord, add.discord),
        (NotifyKind::Ntfy, add.ntfy),
        (NotifyKind::Smtp, add.smtp),
    ];
    let chosen = urls.into_iter().find_map(|(kind, url)| Some((kind, url?)));
    let (kind, mut url) = chosen.ok_or_else(|| Failure::usage("a target needs a URL"))?;
    let has_password = add.user.is_some() || add.password_stdin;
    if url == "-" {
        if has_password {
            return Err(Failure::usage("stdin can hold the URL or the password, but not both"));
        }
        url.clear();
        io::stdin().lock().take(URL_BYTES_MAX).read_to_string(&mut url)?;
    }
    let mut body = NotifyBody::new(add.name, kind, url.trim());
    body.heartbeat_ms = heartbeat_ms;
    body.replace = add.replace;
    if let Some(path) = add.ca {
        let unreadable = |error| Failure::new(Exit::NotFound, format!("cannot read {}: {error}", path.display()));
        body.ca = Some(std::fs::read_to_string(&path).map_err(unreadable)?);
    }
    body.password = has_password.then(|| password(add.password_stdin, "Password: ")).transpose()?;
    (body.user, body.from, body.to, body.helo) = (add.user, add.from, add.to, add.helo);
    Ok(body)
}

fn titled(row: &NotifyRow) -> String {
    match &row.namespace {
        Some(namespace) => format!("target {} of namespace {namespace}", row.name),
        None => format!("target {} of the cluster", row.name),
    }
}

fn list(rows: &[NotifyRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let cells = |row: &NotifyRow| {
        vec![
            row.name.clone(),
            row.namespace.clone().unwrap_or_else(|| "(cluster)".into()),
            row.heartbeat_ms.map_or(row.kind.word(), |_| "heartbeat").into(),
            row.destination.clone(),
            row.sender.clone().unwrap_or_default(),
            row.attempted_at.as_deref().map_or("never".into(), human::time),
            if row.waiting == 0 { String::new() } else { row.waiting.to_string() },
            row.error.clone().unwrap_or_default(),
        ]
    };
    let header = ["NAME", "SCOPE", "KIND", "DESTINATION", "SENDER", "LAST ATTEMPT", "WAITING", "ERROR"];
    let targets = table::table(&header, &["WAITING", "ERROR"], &rows.iter().map(cells).collect::<Vec<_>>());
    let mut open: Vec<_> = rows.iter().flat_map(|row| &row.incidents).collect();
    // Several targets have the same incident.
    open.sort_by_key(|one| (&one.namespace, &one.kind, &one.subject, &one.since));
    open.dedup_by_key(|one| (one.namespace.clone(), one.kind.clone(), one.subject.clone()));
    let open = open
        .iter()
        .map(|one| vec![human::time(&one.since), one.namespace.clone().unwrap_or_default(), one_line(&one.text)]);
    match open.collect::<Vec<_>>() {
        open if open.is_empty() => targets,
        open => format!("{targets}\n{}", table::table(&["SINCE", "NAMESPACE", "OPEN INCIDENT"], &["NAMESPACE"], &open)),
    }
}

fn refusal(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version has no notifications", "upgrade rialtod on all machines")
}
