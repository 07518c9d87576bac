//! Finds the backup that a user means, and explains a choice that could surprise.

use rialto_node_backups::restic::{Backup, Inventory, VolumeArchive};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::steward::repository::Lineage;

use super::upkeep::listed;
use crate::http::error::Problem;

/// The ID that stands for the newest backup of this cluster.
pub const LATEST: &str = "latest";
const LISTING: &str = "choose an ID from `rialto backups ls --volume VOLUME`";

pub struct Chosen {
    pub backup: Backup,
    pub warning: Option<String>,
}

pub fn is_dump(backup: &Backup) -> bool {
    backup.path != VolumeArchive::DIRECTORY
}

/// `id` is [`LATEST`], or the start of an ID.
pub fn choose(mut inventory: Inventory, lineage: &Lineage, id: &str, wants_dump: bool) -> Result<Chosen, Problem> {
    // The backup of a whole app holds files, even if the volume has a `dump`.
    if wants_dump && id == LATEST && inventory.backups.iter().any(is_dump) {
        inventory.backups.retain(is_dump);
    }
    let chosen = if id == LATEST { latest(inventory, lineage)? } else { named(inventory, id)? };
    let (content, next_step) = match (is_dump(&chosen.backup), wants_dump) {
        (true, false) => {
            ("the output of a dump command", "pass `rialto volume dump VOLUME` to the program that loads it")
        }
        (false, true) => ("files and no dump", "restore it with `rialto volume restore VOLUME --from ID`"),
        _ => return Ok(chosen),
    };
    let message = format!("backup {} holds {content}", chosen.backup.short_id());
    Err(Problem::new(ErrorCode::NotSupported, message).hint(next_step))
}

fn named(Inventory { mut backups, gap, .. }: Inventory, id: &str) -> Result<Chosen, Problem> {
    backups.retain(|backup| !id.is_empty() && backup.id.starts_with(id));
    if backups.len() > 1 {
        return Err(Problem::new(ErrorCode::Conflict, format!("several backups start with {id}")).hint(LISTING));
    }
    let missing = || Problem::not_found(format!("backup {id}")).hint(gap.as_deref().unwrap_or(LISTING));
    Ok(Chosen { backup: backups.pop().ok_or_else(missing)?, warning: None })
}

fn latest(Inventory { backups, gap, .. }: Inventory, lineage: &Lineage) -> Result<Chosen, Problem> {
    if let Some(gap) = gap {
        return Err(Problem::new(ErrorCode::Conflict, format!("{gap}, and it may be the latest")).hint(LISTING));
    }
    let newest = backups.last().ok_or_else(|| Problem::new(ErrorCode::NotFound, "the volume has no backup yet"))?;
    let all = listed(&backups);
    let at = lineage.latest(&all).ok_or_else(|| {
        let time = rfc3339(lineage.returned_to().unwrap_or(newest.at));
        let message = format!("the cluster was restored to {time}, and no backup of the volume is that old");
        Problem::new(ErrorCode::NotFound, message).hint(LISTING)
    })?;
    let warning = if !lineage.is_related(&all[at]) {
        Some("warning: another cluster took this backup".into())
    } else if backups[at] != *newest {
        let id = newest.short_id();
        Some(format!(
            "note: backup {id} is newer, but it is from another cluster or a new volume; name its ID to use it"
        ))
    } else {
        None
    };
    Ok(Chosen { backup: backups[at].clone(), warning })
}
