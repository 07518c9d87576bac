//! Gives the copy of a drill volumes like those of its original, and restores the backups into them.
//!
//! The volumes exist before their restores begin, as they do in a real restore. A restore that outlives its drill thus
//! has no volume left to create.

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_protocol::api::{ErrorCode, VolumeBody};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::format::amount;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::{AppSpec, Mode};
use rialto_protocol::view::{BackupSource, View};
use rialto_recovery::api::LATEST;
use rialto_recovery::copy::{declare_blocks, volume_of_copy};
use tokio::time::{Instant, sleep};

use crate::app_backups::plan::Plan;
use crate::app_backups::steps::{self, conflict};
use crate::app_backups::{Audience, prefixed};
use crate::apps::admission::Secrets;
use crate::http::error::Problem;
use crate::http::extract::{Json, Options};
use crate::http::forward::error_response;
use crate::http::principal::Identity;
use crate::{Shared, volume_backups, volumes};

/// How long an empty volume may take to become a block volume, and the interval between lookups.
const CONVERSION_TIME: Duration = Duration::from_secs(180);
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);

/// A volume that has a backup, and its copy.
struct Pair {
    original: String,
    copy: String,
    /// The machine of the copy.
    machine: (PeerId, String),
    /// The size of the backup, or 0 if that is unknown.
    bytes: u64,
    /// A dump can be larger than the files into which it is loaded.
    is_dump: bool,
}

/// Creates and fills the volumes of the stopped app `copy`. `spec` gets the settings that they then have.
pub(super) async fn restore(
    api: &Shared,
    app: &str,
    copy: &str,
    plan: &Plan,
    spec: &mut AppSpec,
    audience: &Audience,
) -> Result<(), Problem> {
    let asked = app.to_string();
    for volume in api.read(move |view| view.volumes_of_app(&asked)).await? {
        if !plan.volumes.contains_key(&volume) && !plan.dumps.contains(&volume) {
            audience.note(format!("warning: volume {volume} has no backup, so its copy starts empty")).await;
        }
    }

    let mut pairs = Vec::new();
    for volume in plan.volumes.keys().chain(&plan.dumps) {
        pairs.push(create(api, plan, volume, volume_of_copy(volume, app, copy), audience).await?);
    }
    check_room(api, &pairs).await?;
    convert(api, copy, &pairs, spec, audience).await?;

    for (volume, from) in &plan.volumes {
        let place = steps::place(api, &volume_of_copy(volume, app, copy), None).await?;
        let transfer = steps::Transfer { of: volume, from, place: None, must_keep: false };
        steps::transfer(api, place, transfer, audience).await?;
    }
    Ok(())
}

/// Creates the empty copy of a volume, on a machine that suits its tasks.
async fn create(api: &Shared, plan: &Plan, original: &str, copy: String, audience: &Audience) -> Result<Pair, Problem> {
    let asked = original.to_string();
    let found = api.read(move |view| {
        let source = view.backup_source(&asked);
        let is_unshared = source.as_ref().is_some_and(|source| view.drill_reader(source) == Ok(None));
        (source, is_unshared && view.machines().len() > 1)
    });
    let (source, lacks_reader) = found.await?;
    if lacks_reader {
        let warning = format!("warning: no other machine can test now whether it reads the backups of {original}");
        audience.note(warning).await;
    }

    // The task of a global service finds its volume only on the machine after which that is named.
    let mut services = plan.spec.services.values();
    let names_machines =
        services.any(|service| service.mode == Mode::Global && service.container.mounts.has_per_replica());
    let writer = source.as_ref().and_then(|source| source.machine.clone());
    let place = steps::place(api, &copy, writer.filter(|writer| names_machines && original.contains(writer))).await?;

    let body = VolumeBody { name: copy.clone(), machine: Some(place.peer.hex()) };
    let response =
        volumes::make(api.clone(), Identity::Token, Options(volumes::MakeOptions { block_size: None }), Json(body))
            .await?;
    if !response.status().is_success() {
        return Err(prefixed(&format!("cannot create the copy of volume {original}"), error_response(response).await));
    }
    // The next volume follows this one.
    let asked = copy.clone();
    steps::until_known(api, move |view: View<'_>| view.volume(&asked, None).is_ok()).await?;

    let from = plan.volumes.get(original).map_or(LATEST, String::as_str);
    let bytes = backup_bytes(api, original, from, source).await?;
    Ok(Pair {
        original: original.into(),
        copy,
        machine: (place.peer, place.machine),
        bytes,
        is_dump: plan.dumps.contains(original),
    })
}

async fn backup_bytes(api: &Shared, volume: &str, from: &str, source: Option<BackupSource>) -> Result<u64, Problem> {
    let (last_id, last_bytes) = source.and_then(|source| source.last).unwrap_or_default();
    if from == LATEST || from == last_id {
        return Ok(last_bytes);
    }

    let listed = volume_backups::listing(api, volume, None).await;
    let listed = listed.map_err(|problem| prefixed(&format!("cannot restore volume {volume}"), problem))?;
    // Older versions of restic do not record the size. That of the last backup is then the best estimate.
    Ok(listed.backups.iter().find(|backup| backup.id == from).and_then(|backup| backup.bytes).unwrap_or(last_bytes))
}

/// Fails if the backups would take more than half of a machine's free disk space.
async fn check_room(api: &Shared, pairs: &[Pair]) -> Result<(), Problem> {
    let mut needs: BTreeMap<&(PeerId, String), u64> = BTreeMap::new();
    for pair in pairs {
        let bytes = needs.entry(&pair.machine).or_default();
        *bytes = bytes.saturating_add(pair.bytes);
    }

    for ((peer, machine), bytes) in needs {
        let peer = *peer;
        if api.read(move |view| view.free_disk_of(&peer)).await?.is_some_and(|free| bytes > free / 2) {
            let size = amount(DISK_BYTES, bytes);
            return Err(conflict(format!("the {size} of its volumes would take most of the free disk of {machine}")));
        }
    }
    Ok(())
}

/// Turns the copies of block volumes into block volumes, as far as there is room for their sizes.
async fn convert(
    api: &Shared,
    copy: &str,
    pairs: &[Pair],
    spec: &mut AppSpec,
    audience: &Audience,
) -> Result<(), Problem> {
    let asked = copy.to_string();
    let names: Vec<_> = pairs.iter().map(|pair| (pair.original.clone(), pair.copy.clone())).collect();
    let storage = api.read(move |view| view.drill_storage(&asked, &names)).await?;

    for Pair { original, bytes, .. } in pairs.iter().filter(|pair| !pair.is_dump) {
        let Some((size, reason)) = storage.plain.get(original) else { continue };
        let [shown_bytes, shown_size] = [*bytes, *size].map(|bytes| amount(DISK_BYTES, bytes));
        if bytes > size {
            let message = format!("the backup of volume {original} has {shown_bytes}, and its size is {shown_size}");
            return Err(conflict(message).hint("raise its size"));
        }
        let note = format!(
            "note: the copy of {original} is a plain volume, because {reason}; only `rialto app restore --dry-run` shows \
             whether its {shown_bytes} can be restored within {shown_size}"
        );
        audience.note(note).await;
    }
    if storage.blocks.is_empty() {
        return Ok(());
    }

    declare_blocks(spec, &storage.sizes);
    steps::deploy(api, copy, &rialto_recovery::stopped(spec), Secrets::new()).await?;
    for pair in pairs.iter().filter(|pair| storage.blocks.contains(&pair.copy)) {
        let mounted = until_mounted(api, &pair.copy).await;
        mounted
            .map_err(|problem| prefixed(&format!("cannot create a block volume like {}", pair.original), problem))?;
    }
    Ok(())
}

async fn until_mounted(api: &Shared, volume: &str) -> Result<(), Problem> {
    let began = Instant::now();
    loop {
        let asked = volume.to_string();
        if api.read(move |view| view.is_mounted_block(&asked)).await?.map_err(conflict)? {
            return Ok(());
        }
        if began.elapsed() > CONVERSION_TIME {
            let message = format!("it is not mounted after {} s", CONVERSION_TIME.as_secs());
            return Err(Problem::new(ErrorCode::TimedOut, message));
        }
        sleep(LOOKUP_INTERVAL).await;
    }
}
