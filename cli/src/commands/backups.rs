//! `rialto backups`: schedules, takes and lists the backups of the cluster, and passes on those of apps and volumes.

use std::time::Duration;

use rialto_client::{Client, Error};
use rialto_protocol::api::{BackupScheduleBody, ClusterBackupStatus, Envelope, ErrorCode, VolumeBackupRow};
use rialto_protocol::model::cluster_backup::ClusterBackupPolicy;
use tokio::time::{Instant, sleep};

use super::backup::passphrase;
use super::{app_backups, volume_backups};
use crate::args::{Backups, BackupsOf, EnableBackups};
use crate::exit::{Exit, Failure, is_unknown_route};
use crate::output::{Output, one_line, report};
use crate::{human, table};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a request may wait without a machine that works on it.
const UNSERVED_MAX: Duration = Duration::from_secs(120);

pub async fn backups(client: &Client, out: Output, command: Backups) -> Result<(), Failure> {
    let answer = match command {
        Backups::Enable(options) => enable(client, options).await?,
        Backups::Status => client.backup_schedule().await.map_err(refusal)?,
        Backups::Create(BackupsOf { app: Some(app), .. }) => return app_backups::back_up(client, out, &app).await,
        Backups::Create(BackupsOf { volume: Some(name), .. }) => {
            return volume_backups::back_up(client, out, &name).await;
        }
        Backups::Create(_) => back_up(client).await?,
        Backups::Ls { of: BackupsOf { app: Some(app), .. }, place } => {
            return app_backups::list(client, out, &app, place).await;
        }
        Backups::Ls { of: BackupsOf { volume: Some(name), .. }, .. } => {
            return volume_backups::list(client, out, &name).await;
        }
        Backups::Ls { .. } => return list(client, out).await,
        Backups::Export(options) => return super::backup::backup(client, out, options).await,
        Backups::RotatePassword { value, force } => {
            return super::rotate_password::rotate(client, out, value, force).await;
        }
        Backups::Disable => {
            let answer = client.unschedule_backups().await.map_err(refusal)?;
            report("ended the scheduled backups; those at the target stay");
            return out.data(&answer, String::new);
        }
    };
    out.data(&answer, || shown(&answer.data))
}

async fn enable(client: &Client, options: EnableBackups) -> Result<Envelope<ClusterBackupStatus>, Failure> {
    let policy = ClusterBackupPolicy::new(options.target, options.schedule, options.keep, !options.no_images);
    if let Some((_, message)) = policy.fault() {
        return Err(Failure::usage(message));
    }
    let credentials = options.credentials.map(|file| {
        let unreadable = |error| Failure::new(Exit::Failed, format!("cannot read {}: {error}", file.display()));
        std::fs::read_to_string(&file).map_err(unreadable)
    });
    let credentials = credentials.transpose()?.unwrap_or_default();
    let body = BackupScheduleBody::new(policy, passphrase()?, credentials);
    client.schedule_backups(&body).await.map_err(refusal)?;
    let to = one_line(&body.policy.to);
    report(format!("scheduled backups of the cluster to {to}"));
    report(format!(
        "note: keep the passphrase and the target's credentials outside the cluster; `rialtod --restore {to}` needs \
         them, and a lost passphrase cannot be recovered"
    ));
    // Another machine may have recorded the setting.
    let began = Instant::now();
    while began.elapsed() < UNSERVED_MAX
        && client.backup_schedule().await?.data.policy.is_none_or(|known| !is_same(&known, &body.policy))
    {
        sleep(POLL_INTERVAL).await;
    }
    back_up(client).await
}

async fn list(client: &Client, out: Output) -> Result<(), Failure> {
    let stored = match client.stored_backups().await {
        Err(error) if is_unknown_route(&error) => {
            let failure = Failure::new(Exit::Refused, "a peer's version cannot list the cluster's backups");
            return Err(failure.hint("upgrade rialtod on all machines"));
        }
        answer => answer?.data,
    };
    stored.warning.iter().for_each(|warning| report(format!("warning: {}", one_line(warning))));
    let repository = one_line(&stored.repository);
    if stored.backups.is_empty() {
        report(format!("no backups in {repository} yet; take one with `rialto backups create`"));
        return out.data(&stored.backups, String::new);
    }
    report(format!("repository {repository}"));
    let cells = |backup: &VolumeBackupRow| {
        let note = match backup {
            _ if backup.of_other_cluster => "of another cluster",
            _ if backup.requested => "requested",
            _ => "",
        };
        let size = backup.bytes.map(human::bytes).unwrap_or_default();
        vec![backup.id.clone(), human::time(&backup.taken_at), size, note.into()]
    };
    let rows: Vec<Vec<String>> = stored.backups.iter().map(cells).collect();
    out.data(&stored.backups, || table::table(&["ID", "TAKEN", "SIZE", "NOTE"], &["SIZE", "NOTE"], &rows))
}

/// The peer stores a target without its final slash.
fn is_same(known: &ClusterBackupPolicy, sent: &ClusterBackupPolicy) -> bool {
    known.to == sent.to.trim_end_matches('/') && known.images == sent.images
}

/// Requests a backup and waits for its end.
async fn back_up(client: &Client) -> Result<Envelope<ClusterBackupStatus>, Failure> {
    let mut answer = client.request_backup().await.map_err(refusal)?;
    let (mut machine, mut served_at) = (None, Instant::now());
    while answer.data.requested {
        if let Some(running_on) = &answer.data.running_on {
            served_at = Instant::now();
            if machine.replace(running_on.clone()).as_ref() != Some(running_on) {
                report(format!("backing up on {}", one_line(running_on)));
            }
        } else if served_at.elapsed() > UNSERVED_MAX {
            return Err(
                Failure::new(Exit::Failed, "no machine has begun the backup").hint("see `rialto backups status`")
            );
        }
        sleep(POLL_INTERVAL).await;
        answer = client.backup_schedule().await?;
    }
    match (&answer.data.policy, &answer.data.error) {
        (None, _) => Err(Failure::new(Exit::Failed, "the scheduled backups were ended meanwhile")),
        (_, Some(error)) => {
            let failure = Failure::new(Exit::Failed, format!("the backup failed: {}", one_line(error)));
            Err(failure.hint("the cluster keeps trying; see `rialto backups status`"))
        }
        (_, None) => Ok(answer),
    }
}

fn refusal(error: Error) -> Failure {
    match error.code() {
        Some(ErrorCode::NotFound) => Failure::new(Exit::Refused, "this peer's version cannot schedule backups")
            .hint("upgrade rialtod on all machines"),
        _ => error.into(),
    }
}

/// The age of the last backup, and its target.
pub fn summary(status: &ClusterBackupStatus) -> String {
    let age =
        status.last.as_ref().map_or("none yet".into(), |last| format!("{} old", human::seconds(last.age_seconds)));
    format!("{age}, to {}", status.policy.as_ref().map_or("no target", |policy| &policy.to))
}

fn shown(status: &ClusterBackupStatus) -> String {
    let mut pairs = Vec::new();
    match &status.policy {
        None => {
            let advice = "schedule backups of the cluster's state with `rialto backups enable TARGET`";
            pairs.push(("target", format!("none; {advice}")));
            pairs.push(("volumes", "have their own backups; see `rialto backups ls --volume NAME`".into()));
        }
        Some(policy) => {
            let last = status.last.as_ref().map_or("none".into(), |last| {
                let (age, size) = (human::seconds(last.age_seconds), human::bytes(last.bytes));
                format!("{}, {age} old, taken on {} ({size})", last.id, last.machine)
            });
            let next = status.running_on.as_ref().map(|machine| format!("running on {machine}"));
            let next = next.or(status.next_at.as_deref().map(human::time)).unwrap_or_else(|| "never".into());
            pairs.extend([
                ("target", policy.to.clone()),
                ("schedule", policy.schedule.clone()),
                ("keep", policy.keep.to_string()),
                ("images", if policy.images { "included" } else { "not included" }.into()),
                ("last", last),
                ("next", if status.overdue { format!("{next} (overdue)") } else { next }),
            ]);
        }
    }
    pairs.extend(status.error.clone().map(|error| ("error", error)));
    pairs.extend(status.last.iter().filter_map(|last| Some(("warning", last.warning.clone()?))));
    pairs.extend(status.awaited.iter().map(|reason| ("awaited", reason.clone())));
    table::pairs(&pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_names_the_age_the_failure_and_the_awaited_volumes() {
        let status: ClusterBackupStatus = serde_json::from_value(serde_json::json!({
            "policy": {"to": "/srv/backups", "schedule": "@hourly", "keep": {"last": 3}, "images": true},
            "last": {"id": "0a1b2c3d", "age_seconds": 10_900, "machine": "m2", "bytes": 2_048},
            "running_on": "m3", "overdue": true, "error": "on m2: no space", "awaited": ["volume data waits"],
        }))
        .unwrap();
        assert_eq!(summary(&status), "3h old, to /srv/backups");
        let shown = shown(&status);
        for part in
            ["0a1b2c3d, 3h old, taken on m2 (2 KiB)", "running on m3 (overdue)", "on m2: no space", "volume data waits"]
        {
            assert!(shown.contains(part), "{shown}");
        }
    }
}
