//! Restores the awaited volumes for which it is this machine's turn, each from its newest backup.

use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::restic::{Credentials, OnHost, Restic};
use rialto_node_backups::snapshots::Progress;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::cluster_backup::BackupChange;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::view::RecoveryTurn;
use tokio::time::sleep;

use super::{next_turn, record};
use crate::cluster::backup::view;
use crate::http::caller::Caller;
use crate::http::error::Problem;
use crate::http::forward::Duplex;
use crate::volume_backups::{open_backup, read_backup, sentence};
use crate::volume_restores::from::restore_from;
use crate::{Api, Shared};

/// The user in events.
const USER: &str = "the recovery of the cluster";
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
const LATEST: &str = "latest";

/// Runs until the brain stops.
pub async fn serve(api: &Arc<Api>) -> Result<(), Problem> {
    loop {
        let turn = next_turn(api, |view| view.recovery_turn().map(|turn| (turn.delay_ms, turn))).await?;
        let volume = turn.volume.clone();
        record(api, BackupChange::Recovering { volume: volume.clone(), done: 0, total: turn.bytes }).await?;
        let result = recover(api, turn).await.map_err(|problem| sentence(&problem));
        if let Err(error) = &result {
            tracing::warn!(volume, error, "cannot restore a volume from its backup");
        }
        record(api, BackupChange::Recovered { volume, result }).await?;
    }
}

async fn recover(api: &Arc<Api>, turn: RecoveryTurn) -> Result<(), Problem> {
    let volume = turn.volume.as_str();
    // A peer that has just started writes only after it has caught up, so it knows more now.
    require_awaited(api, volume).await?;
    tracing::info!(volume, from = %turn.repository, "restoring a volume from its newest backup");
    let shared = Shared::new(api.clone(), Arc::new(Caller::of_daemon(USER, unqualify(volume).0)));
    let progress = Progress::default();
    progress.expect(turn.bytes);
    let note = |note: String| tracing::info!(volume, "{note}");
    let report = async {
        loop {
            sleep(REPORT_INTERVAL).await;
            let (done, total) = progress.read();
            let change = BackupChange::Recovering { volume: volume.into(), done, total };
            if record(api, change).await.is_err() {
                return Problem::going_down();
            }
        }
    };
    tokio::select! {
        restored = restore_from(&shared, &turn.plan, open(&shared, &turn), &progress, note) => restored,
        problem = report => Err(problem),
    }
}

async fn require_awaited(api: &Api, volume: &str) -> Result<(), Problem> {
    let stored = volume.to_string();
    let is_wanted = view(api, move |view| view.awaits_recovery(&stored)).await?;
    is_wanted.then_some(()).ok_or_else(|| Problem::new(ErrorCode::Conflict, "the volume no longer awaits its data"))
}

async fn open(api: &Shared, turn: &RecoveryTurn) -> Result<Box<dyn Duplex>, Problem> {
    if !turn.is_on_host {
        return open_backup(api, &turn.plan.name, LATEST).await;
    }
    let secret = api.secrets.read(qualify(api.namespace(), &turn.secret)).await?;
    let secret = secret.ok_or_else(|| Problem::not_found(format!("the backup's secret {}", turn.secret)))?;
    let restic = Restic::new(Arc::new(OnHost::default()), &turn.repository, &Credentials::parse(&secret)?).await?;
    read_backup(restic, LATEST).await
}
