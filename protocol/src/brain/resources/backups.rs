//! Records the attempts to back up this machine's volumes.

use crate::action::Action;
use crate::base::codec::encode;
use crate::base::order::OrderBy;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::backup_record::{BackupEvent, BackupRecord};
use crate::model::namespace::unqualify;

/// The most records of deleted volumes that a machine keeps for one namespace.
const ORPHANS_MAX: usize = 256;

/// Applies an event to the record of the volume with this stored name.
pub(in crate::brain) fn note_backup(env: &mut Env, request: u64, name: &str, event: BackupEvent) {
    match write(env, name, event) {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

fn write(env: &mut Env, name: &str, event: BackupEvent) -> Result<(), RequestError> {
    let (me, (namespace, local)) = (env.cx.me(), unqualify(name));
    let incarnation = super::existing_namespace(env, namespace)?.incarnation;
    // The late report of a former holder would hide the attempts of the current one.
    if volumes::holder(env, name).is_some_and(|(holder, _)| holder != me) {
        return Err(RequestError::Denied(format!("volume {local} is on another machine now")));
    }
    let last = env.state.index().volumes.backups.get(name).map(|(_, record)| record);
    let version = last.map_or(0, |last| last.version).saturating_add(1);
    let last = last.filter(|last| last.incarnation == incarnation).cloned().unwrap_or_default();
    let mut record = BackupRecord { name: name.into(), incarnation, version, ..last };
    #[deny(clippy::wildcard_enum_match_arm)]
    let happened = match &event {
        BackupEvent::Started { .. } => None,
        BackupEvent::Succeeded(stored) => Some(format!("was backed up as {}", stored.id)),
        BackupEvent::Failed(_) => Some("could not be backed up".into()),
        _ => unreachable!(),
    };
    record.note(event, env.state.machine_name(&me), env.majority_now().wall);
    if let Some(message) = record.fault() {
        return Err(RequestError::Invalid(message));
    }
    env.write_and_apply(Kind::BACKUP, name, Some(encode(&record)), Urgency::Now);
    if let Some(happened) = happened {
        let reason = record.failure.filter(|_| record.outcome.is_failing()).map(|one| format!(": {}", one.message));
        volumes::note_volume(env, name, &(happened + &reason.unwrap_or_default()));
        delete_obsolete(env, namespace);
    }
    Ok(())
}

/// Deletes this peer's records that a later holder has superseded, and the oldest ones of deleted volumes.
fn delete_obsolete(env: &mut Env, namespace: &str) {
    let (me, records) = (env.cx.me(), &env.state.index().volumes.backups);
    let own = records.of(&me).filter(|record| unqualify(&record.name).0 == namespace);
    let is_superseded = |record: &&BackupRecord| records.get(&record.name).is_some_and(|(owner, _)| *owner != me);
    let (mut obsolete, mut orphans): (Vec<_>, Vec<_>) = own.partition(is_superseded);
    orphans.retain(|record| volumes::holder(env, &record.name).is_none() && !env.state.is_awaited(&record.name));
    orphans.order_by_key(|record| record.started_at);
    obsolete.extend(&orphans[..orphans.len().saturating_sub(ORPHANS_MAX)]);
    for name in obsolete.into_iter().map(|record| record.name.clone()).collect::<Vec<_>>() {
        env.write_and_apply(Kind::BACKUP, &name, None, Urgency::Now);
    }
}
