//! `rialto rm` and `rialto down`: remove apps, and optionally their volumes and secrets.

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_client::{Client, Error, new_change};
use rialto_protocol::api::{ErrorCode, ObjectKind, VolumeRow, has_ended};
use rialto_recovery::secrets::PLACE_FORCE;
use tokio::time::{Instant, sleep};

use super::in_use::Removal;
use crate::args::{Down, Rm};
use crate::exit::Failure;
use crate::output::{Output, one_line, report};
use crate::{human, prompt};

/// How long to wait for a removed app's tasks to stop before reporting its volumes as in use.
const ENDS_WITHIN: Duration = Duration::from_secs(60);
/// The interval between attempts to delete a volume.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub async fn rm(client: &Client, out: Output, rm: Rm) -> Result<(), Failure> {
    let (mut changes, mut failures) = (Vec::new(), Vec::new());
    let mut named = BTreeSet::new();
    let apps: Vec<&String> = rm.apps.iter().filter(|app| named.insert(*app)).collect();
    // A wrong name or a declined question removes no app.
    for &app in &apps {
        if apps.len() > 1 {
            client.app(app).await?;
        }
        Removal::of(ObjectKind::App, app).warn(client).await?;
        if prompt::is_interactive() && !rm.yes {
            client.app(app).await?;
            let rows = client.tasks(Some(app), false).await?.data.tasks;
            let tasks = rows.iter().filter(|row| row.machine.is_some() && !has_ended(row)).count();
            if rm.volumes {
                let rows = client.volumes().await?.data.volumes;
                let own = rows.into_iter().map(|row| row.name).filter(|name| name.starts_with(&format!("{app}/")));
                for name in own.collect::<BTreeSet<_>>() {
                    report(format!("warning: this deletes volume {name} and all its data"));
                }
            }
            prompt::confirm(&format!("remove {app} and stop its {}?", human::count(tasks as u64, "task")), rm.yes)?;
        }
    }
    for app in apps {
        changes.push(client.remove(app, new_change()).await?.data);
        report(format!("removed {app}"));
        if rm.volumes {
            failures.extend(delete_owned_data(client, app).await?);
        }
    }
    out.data(&changes, String::new)?;
    // Each failure was printed when it occurred.
    failures.first().map_or(Ok(()), |first| Err(Failure::silent(first.exit)))
}

/// Removes the named apps, or else the app of the local Compose file.
pub async fn down(client: &Client, out: Output, down: Down) -> Result<(), Failure> {
    let apps = match down.apps.is_empty() {
        true => vec![super::project::local_app(client, &down.files, "down").await?],
        false => down.apps,
    };
    rm(client, out, Rm { apps, volumes: false, yes: down.yes }).await
}

/// Deletes an app's own volumes and secrets once its tasks have stopped. A failure is printed and does not stop the
/// other deletions.
async fn delete_owned_data(client: &Client, app: &str) -> Result<Vec<Failure>, Failure> {
    let own = format!("{app}/");
    let mut failures = Vec::new();
    let mut record = |what: String, removed: Result<(), Failure>| {
        if let Err(failure) = removed {
            let failure = Failure { message: format!("cannot delete {what}: {}", failure.message), ..failure };
            failure.print();
            failures.push(failure);
        }
    };
    // The data of a volume that is `gone` has left the cluster with its machine.
    let is_own = |row: &VolumeRow| row.name.starts_with(&own) && row.state != "gone";
    for row in client.volumes().await?.data.volumes.into_iter().filter(is_own) {
        record(format!("volume {} on {}", row.name, row.machine), volume(client, &row).await);
    }
    for row in client.secrets().await?.data.secrets.into_iter().filter(|row| row.name.starts_with(&own)) {
        let removed = match client.remove_secret(&row.name).await {
            // Backups outlive their app, and so does their password.
            Err(Error::Refused(body)) if body.place.as_deref() == Some(PLACE_FORCE) => {
                report(one_line(&format!("note: {}, so it stays; {}", body.message, body.hint.unwrap_or_default())));
                Ok(())
            }
            removed => removed.map(|_| report(format!("removed secret {}", row.name))),
        };
        record(format!("secret {}", row.name), removed.map_err(Failure::from));
    }
    Ok(failures)
}

/// Deletes a volume, retrying while a stopping task still uses it.
async fn volume(client: &Client, row: &VolumeRow) -> Result<(), Failure> {
    let ended = Instant::now() + ENDS_WITHIN;
    loop {
        // Use the ID, because several volumes may share a name and all must be deleted.
        match client.remove_volume(&row.id, None, true).await {
            Ok(_) => {
                report(super::volume::deleted(row));
                return Ok(());
            }
            Err(error) if error.code() == Some(ErrorCode::NotFound) => return Ok(()),
            Err(error) if error.code() == Some(ErrorCode::Denied) && Instant::now() < ended => {
                sleep(RETRY_INTERVAL).await
            }
            Err(error) => return Err(error.into()),
        }
    }
}
