//! Lets a drill follow a deploy at once. The first backups start by themselves, and a drill would fail without them.

use std::time::Duration;

use rialto_client::Client;
use rialto_protocol::api::{VolumeBackupStatus, listed};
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
        let pending: Vec<&VolumeBackupStatus> =
            backups.filter(|backup| backup.succeeded_at.is_none() && !backup.failed).collect();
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
