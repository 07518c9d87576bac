//! Lets a drill follow a deploy at once. The first backups start by themselves, and a drill would fail without them.
//! After a change of the target, it would pass with the backups at the old one, and prove nothing about the new one.

use std::time::Duration;

use rialto_client::Client;
use rialto_protocol::api::{VolumeBackupStatus, listed};
use rialto_protocol::base::time::rfc3339;
use tokio::time::{Instant, sleep};

use crate::output::{one_line, report};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the command waits while no first backup runs.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Waits until the first backups of an app's volumes have ended. It never fails, because the drill names what it lacks.
pub async fn wait(client: &Client, app: &str) {
    let prefix = format!("{app}/");
    let mut active_at = Instant::now();
    let mut is_announced = false;
    while active_at.elapsed() < IDLE_MAX {
        let Ok(list) = client.volume_list().await else { return };
        let all = list.data.volumes.iter();
        let own = all.filter(|volume| volume.row.services.iter().any(|service| service.starts_with(&prefix)));
        let backups = own.filter_map(|volume| volume.backup.as_ref());
        let now = rfc3339(list.as_of);
        let pending: Vec<&VolumeBackupStatus> = backups.filter(|backup| is_pending(backup, &now)).collect();
        if pending.is_empty() {
            return;
        }

        if !is_announced {
            let names = listed(pending.iter().map(|backup| backup.volume.clone()));
            report(one_line(&format!("waiting for the first backup of {names}")));
            is_announced = true;
        }
        if pending.iter().any(|backup| backup.running) {
            active_at = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a volume is about to get its first backup with its present target and secret. `now` is the peer's time.
fn is_pending(backup: &VolumeBackupStatus, now: &str) -> bool {
    // A failure stays until an attempt succeeds, even after a deploy has removed its cause. One without a time is a
    // setting that rules out any attempt.
    let is_due = backup.failed_at.is_some() && backup.next_at.as_deref().is_some_and(|at| at <= now);
    let may_succeed = !backup.failed || backup.running || is_due;
    (backup.succeeded_at.is_none() || backup.outdated) && may_succeed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drill_waits_for_a_new_target_and_for_a_corrected_one() {
        let [past, now, future] = [1_000, 2_000, 3_000].map(rfc3339);
        for (status, expected) in [
            (json!({}), true),
            (json!({"succeeded_at": past, "running": true}), false),
            (json!({"succeeded_at": past, "outdated": true}), true),
            (json!({"failed": true, "failed_at": past, "next_at": now}), true),
            (json!({"failed": true, "failed_at": past, "next_at": future, "running": true}), true),
            (json!({"failed": true, "failed_at": past, "next_at": future}), false),
            (json!({"failed": true, "next_at": past}), false),
        ] {
            let backup: VolumeBackupStatus = serde_json::from_value(status).unwrap();
            assert_eq!(is_pending(&backup, &now), expected, "{backup:?}");
        }
    }
}
