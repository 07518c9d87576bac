//! Restores the awaited volumes for which it is this machine's turn, each from its latest backup.

use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::restic::{Credentials, OnHost, Restic};
use rialto_node_backups::snapshots::Progress;
use rialto_node_runner::Failure;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::cluster_backup::BackupChange;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::view::RecoveryTurn;
use tokio::time::sleep;

use super::{next_turn, record, report};
use crate::http::error::{Problem, sentence};
use crate::http::forward::Duplex;
use crate::volume_backups::choice::LATEST;
use crate::volume_backups::read::{Opened, Purpose, open_backup, read_backup};
use crate::{Context, Scoped};

const REPORT_INTERVAL: Duration = Duration::from_secs(3);

/// Runs until the brain stops.
pub async fn serve(context: &Arc<Context>) -> Result<(), Failure> {
    loop {
        let turn = next_turn(context, |view| view.recovery_turn().map(|turn| (turn.delay_ms, turn))).await?;
        let volume = turn.volume.clone();
        report(context, BackupChange::Recovering { volume: volume.clone(), done: 0, total: turn.bytes }).await?;
        let result = recover(context, turn).await.map_err(|problem| sentence(&problem));
        if let Err(error) = &result {
            tracing::warn!(volume, error, "cannot restore a volume from its backup");
        }
        report(context, BackupChange::Recovered { volume, result }).await?;
    }
}

async fn recover(context: &Arc<Context>, turn: RecoveryTurn) -> Result<(), Problem> {
    let volume = turn.volume.as_str();
    let scoped = Scoped::new(context, unqualify(volume).0);
    let stored = turn.volume.clone();
    // A peer that has just started writes only after it has caught up, so it knows more now.
    if !scoped.read(move |view| view.awaits_recovery(&stored)).await? {
        return Err(Problem::new(ErrorCode::Conflict, "the volume no longer awaits its data"));
    }
    tracing::info!(volume, from = %turn.repository, "restoring a volume from its backup");
    let progress = Progress::default();
    progress.expect(turn.bytes);
    let restoring = scoped.host()?.recover_volume(&turn, Box::pin(open(&scoped, &turn)), &progress);
    let reporting = async {
        loop {
            sleep(REPORT_INTERVAL).await;
            let (done, total) = progress.read();
            let change = BackupChange::Recovering { volume: volume.into(), done, total };
            if record(context, change).await.is_err() {
                return Problem::going_down();
            }
        }
    };
    tokio::select! {
        restored = restoring => restored,
        problem = reporting => Err(problem),
    }
}

async fn open(scoped: &Scoped, turn: &RecoveryTurn) -> Result<Box<dyn Duplex>, Problem> {
    if !turn.is_on_host {
        return open_backup(Opened::new(scoped, &turn.plan.name, None, Purpose::Restore, |_| Ok(())).await?, LATEST)
            .await;
    }
    let secret = scoped.secrets.read(qualify(scoped.namespace(), &turn.secret)).await?;
    let secret = secret.ok_or_else(|| Problem::not_found(format!("the backup's secret {}", turn.secret)))?;
    let restic = Restic::new(Arc::new(OnHost::default()), &turn.repository, &Credentials::parse(&secret)?).await?;
    let stored = turn.volume.clone();
    let lineage = scoped.read(move |view| view.backup_lineage(&stored)).await?;
    read_backup(restic, &lineage, LATEST).await
}
