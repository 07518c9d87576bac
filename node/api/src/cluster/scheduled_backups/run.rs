//! Takes the scheduled backups for which it is this machine's turn.

use std::path::Path;

use rialto_node_backups::restic::{Target, Upload};
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::base::ids::ClusterId;
use rialto_protocol::model::cluster_backup::{BackupChange, ClusterBackupPolicy, SECRET, Saved};

use super::images::Selection;
use super::{Keys, internal, next_turn, record};
use crate::Api;
use crate::backup::archive;
use crate::cluster::backup::{RUNNING, collect_state, seal, view};
use crate::http::error::Problem;
use crate::volume_backups::sentence;

/// The size of the parts in which the backup file goes to restic.
const PART_BYTES: usize = 256 << 10;

/// Runs until the brain stops.
pub async fn serve(api: &Api) -> Result<(), Problem> {
    loop {
        let policy = next_turn(api, |view| view.backup_turn().map(|turn| (turn.delay_ms, turn.policy))).await?;
        // This fails if an administrator has just ended the backups.
        if record(api, BackupChange::Begin).await.is_err() {
            continue;
        }
        let result = back_up(api, &policy).await.map_err(|problem| sentence(&problem));
        match &result {
            Ok(saved) => tracing::info!(to = policy.to, id = saved.id, bytes = saved.bytes, "backed up the cluster"),
            Err(error) => tracing::warn!(to = policy.to, error, "cannot back up the cluster"),
        }
        record(api, BackupChange::End(result)).await?;
    }
}

async fn back_up(api: &Api, policy: &ClusterBackupPolicy) -> Result<Saved, Problem> {
    let keys = api.secrets.read(SECRET.into()).await?.and_then(|json| serde_json::from_slice::<Keys>(&json).ok());
    let keys =
        keys.ok_or_else(|| Problem::invalid("the passphrase is missing").hint("run `rialto backups enable` again"))?;
    let target = Target::parse(&policy.to).map_err(Problem::invalid)?;
    let restic = keys.open(&target).await?;
    // A new repository in an unmounted directory would put the backups on the disk that they should protect.
    if let Some(dir) = target.of_cluster().directory()
        && tokio::fs::try_exists(Path::new(dir).join("config")).await.is_ok_and(|exists| !exists)
    {
        let problem = Problem::new(ErrorCode::NotFound, format!("there is no repository at {dir}"));
        return Err(problem.hint("mount the directory on every machine that allows it"));
    }
    restic.prepare().await?;
    let (cluster, file) = state(api, keys.passphrase).await?;
    let with_images = policy.images;
    let mut images = Selection::of(api, view(api, move |view| view.own_images(with_images)).await?).await?;
    let mut upload = restic.upload(archive::NAME, &cluster.hex()).await?;
    upload.write(archive::head(images.names(), images.bytes(), file.len() as u64).map_err(internal)?).await?;
    write_file(&mut upload, file).await?;
    images.write(api, &mut upload).await?;
    upload.write(archive::END.to_vec()).await?;
    let saved = upload.finish().await?;
    let warning = if images.missing.is_empty() {
        // Each cluster has its own tag, so a restored one never displaces the backups of the lost one.
        restic.forget(&policy.keep, true).await.err().map(|error| format!("older backups were not removed: {error}"))
    } else {
        Some(format!("it lacks {}, which no reachable machine has, so older backups stay", listed(images.missing)))
    };
    Ok(Saved::new(&saved.id, saved.bytes, warning.as_deref()))
}

/// The cluster's ID and its backup file. A stale state is refused, because a restore takes the newest backup, which
/// could then come from the minority of a partition.
async fn state(api: &Api, passphrase: String) -> Result<(ClusterId, Vec<u8>), Problem> {
    let _running = RUNNING.acquire().await;
    // The hints are about `rialto backup`.
    let without_hint = |problem: Problem| Problem::new(problem.body().code, problem.into_body().message);
    let (backup, _) = collect_state(api, false).await.map_err(without_hint)?;
    Ok((backup.origin.cluster, seal(backup, passphrase).await?))
}

async fn write_file(upload: &mut Upload<'_>, file: Vec<u8>) -> Result<(), Problem> {
    for part in file.chunks(PART_BYTES) {
        upload.write(part.to_vec()).await?;
    }
    Ok(upload.write(archive::padding(file.len() as u64)).await?)
}
