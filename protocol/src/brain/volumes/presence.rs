//! Reads and writes the records about what is on a machine's disks.

use super::blocks::not_ready;
use super::{astray, holder};
use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId, TaskId, VolumeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::model::copies::Fault;
use crate::model::namespace::unqualify;
use crate::model::volume_scan::anonymous_id;
use crate::wire::market::DeclineReason;

/// Whether the machine that holds the volume with this stored name cannot find its data.
pub(crate) fn is_missing(env: &Env, name: &str) -> bool {
    let index = &env.state.index().volumes;
    holder(env, name).is_some_and(|(holder, volume)| match index.copies.get(&volume.id) {
        Some(block) => block.copy(&holder).is_some_and(|record| record.report.fault == Some(Fault::Missing)),
        None => index.missing.has(&holder, &volume.id),
    })
}

/// Records whether the data of one of this machine's volumes is missing.
pub(in crate::brain) fn set_missing(env: &mut Env, id: &VolumeId, is_missing: bool) {
    if env.state.index().volumes.missing.has(&env.cx.me(), id) != is_missing {
        env.write_and_apply(Kind::MISSING_VOLUME, &id.hex(), is_missing.then(|| encode(&())), Urgency::Now);
    }
}

/// Like [`astray`] for this machine, which also starts no task whose data is missing, not ready or being restored.
/// Stewards ignore that, because they would stop the global tasks that still have the data open.
pub(in crate::brain) fn unavailable(env: &Env, volumes: &[(String, bool)]) -> Option<DeclineReason> {
    let missing = || {
        let (name, _) = volumes.iter().find(|(name, _)| is_missing(env, name))?;
        // The reasons are a closed set, and this one reads "there is no volume NAME on the disk".
        Some(DeclineReason::Volume { volume: format!("{} on the disk", unqualify(name).1), on: None })
    };
    let waiting = || volumes.iter().find_map(|(name, _)| not_ready(env, name));
    let held = || {
        let (name, _) = volumes.iter().find(|(name, _)| env.state.app_holding_volume(name).is_some())?;
        let on = format!("{}, where it is being restored", env.state.machine_name(&env.cx.me()));
        Some(DeclineReason::Volume { volume: unqualify(name).1.into(), on: Some(on) })
    };
    astray(env, &env.cx.me(), volumes.iter().cloned()).or_else(held).or_else(missing).or_else(waiting)
}

/// The machines that keep anonymous volumes of a slot.
pub(crate) fn anonymous_holders(env: &Env, app: &AppId, service: &str, slot: &str) -> Vec<PeerId> {
    let kept = &env.state.index().volumes.anonymous;
    if kept.is_empty() {
        return Vec::new();
    }
    kept.owners(anonymous_id(&TaskId { app: app.clone(), service: service.into(), slot: slot.into() })).collect()
}
