//! Writes the contents of a scheduled backup: the backup file and the images.

use std::collections::BTreeSet;

use rialto_node_backups::restic::{Restic, Saved, Upload};

use super::images::Selection;
use super::internal;
use crate::Api;
use crate::backup::archive;
use crate::cluster::backup::{RUNNING, collect_state, seal};
use crate::http::error::Problem;

/// The size of the parts in which the backup file goes to restic.
const PART_BYTES: usize = 256 << 10;

pub async fn store(
    api: &Api,
    restic: &Restic,
    tags: &str,
    passphrase: String,
    with_images: bool,
) -> Result<(Saved, BTreeSet<String>), Problem> {
    let file = state(api, passphrase).await?;
    let mut images = Selection::of(api, api.read_unconfined(move |view| view.own_images(with_images)).await?).await?;
    let mut upload = restic.upload(archive::NAME, tags).await?;
    upload.write(archive::head(images.names(), images.bytes(), file.len() as u64).map_err(internal)?).await?;
    write_file(&mut upload, file).await?;
    images.write(api, &mut upload).await?;
    upload.write(archive::END.to_vec()).await?;
    Ok((upload.finish().await?, images.missing))
}

/// The cluster's backup file. A stale state is refused, because a restore takes the newest backup, which
/// could then come from the minority of a partition.
async fn state(api: &Api, passphrase: String) -> Result<Vec<u8>, Problem> {
    let _running = RUNNING.acquire().await;
    // The hints are about `rialto backups export`.
    let without_hint = |problem: Problem| Problem::new(problem.body().code, problem.into_body().message);
    let (backup, _) = collect_state(api, false).await.map_err(without_hint)?;
    seal(backup, passphrase).await
}

async fn write_file(upload: &mut Upload<'_>, file: Vec<u8>) -> Result<(), Problem> {
    for part in file.chunks(PART_BYTES) {
        upload.write(part.to_vec()).await?;
    }
    Ok(upload.write(archive::padding(file.len() as u64)).await?)
}
