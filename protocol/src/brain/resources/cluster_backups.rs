//! Writes the records of the cluster's scheduled backup, and those of the recoveries of awaited volumes.

use crate::action::Action;
use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::cluster_backup::{
    BackupChange, ClusterBackupPolicy, FEATURE, Failure, Recovery, Running, Runs, Saved, Setting, Success,
};
use crate::steward::cluster_backup::History;
use crate::wire::PROTOCOL_POOL;

/// Makes a change at the time `at`, and replies once it is durable.
pub(in crate::brain) fn change_backups(env: &mut Env, request: u64, at: u64, change: BackupChange) {
    match apply(env, at, change) {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

fn apply(env: &mut Env, at: u64, change: BackupChange) -> Result<(), RequestError> {
    #[deny(clippy::wildcard_enum_match_arm)]
    match change {
        BackupChange::Set { user, policy } => set(env, at, &user, policy)?,
        BackupChange::Request => {
            update(env, at, |runs, history| runs.requested = history.requested().saturating_add(1))?
        }
        BackupChange::Begin => update(env, at, |runs, history| {
            // Its success must count as later than every known result, whatever the clocks say.
            let began_at = history.failures().last().map_or(at, |(_, failure)| failure.at.max(at));
            runs.running = Some(Running { began_at, serves: history.requested() });
        })?,
        BackupChange::End(result) => end(env, at, result),
        BackupChange::Recovering { volume, done, total } => {
            let failure = own_recovery(env, &volume).and_then(|own| own.failure.clone());
            write_recovery(env, &volume, Some(Recovery { progress: Some((done, total)), failure }));
        }
        BackupChange::Recovered { volume, result } => {
            let earlier = own_recovery(env, &volume).and_then(|own| own.failure.as_ref());
            let failure = result.err().map(|message| Failure::after(earlier, at, &message));
            write_recovery(env, &volume, failure.map(|failure| Recovery { progress: None, failure: Some(failure) }));
        }
        BackupChange::Restarted => {
            end(env, at, Err("its peer stopped during the backup".into()));
            let all = env.state.index().cluster_backups.recoveries.keys();
            let own: Vec<String> =
                all.filter(|(_, owner)| *owner == env.cx.me()).map(|(name, _)| name.clone()).collect();
            own.iter().for_each(|volume| write_recovery(env, volume, None));
        }
        _ => unreachable!(),
    }
    Ok(())
}

fn set(env: &mut Env, at: u64, user: &str, policy: Option<ClusterBackupPolicy>) -> Result<(), RequestError> {
    let old = env.state.index().cluster_backups.setting().cloned().unwrap_or_default();
    let text = match &policy {
        Some(policy) => {
            policy.fault().map_or(Ok(()), |(_, message)| Err(RequestError::Invalid(message)))?;
            env.require_protocol(PROTOCOL_POOL, FEATURE)?;
            format!("backups of the cluster to {} were scheduled by {user}", policy.to)
        }
        None if old.policy.is_none() => return Ok(()),
        None => format!("the scheduled backups of the cluster were ended by {user}"),
    };
    let has_same_target = old.policy.as_ref().map(|old| &old.to) == policy.as_ref().map(|new| &new.to);
    let since = if has_same_target { old.since } else { at };
    let setting = Setting { policy, version: old.version.saturating_add(1), since, ..old };
    env.write_and_apply(Kind::BACKUP_SETTING, "", Some(encode(&setting)), Urgency::Now);
    env.cx.note_here("backup", "cluster".to_string(), text);
    Ok(())
}

fn end(env: &mut Env, at: u64, result: Result<Saved, String>) {
    let me = env.cx.me();
    // This fails if the backups were ended meanwhile.
    let _ = update(env, at, |runs, history| {
        let Some(Running { began_at, serves }) = runs.running.take() else { return };
        runs.served = serves;
        match result {
            Ok(saved) => (runs.success, runs.failure) = (Some(Success { began_at, saved }), None),
            Err(message) => {
                let earlier = history.failures().into_iter().find(|(owner, _)| *owner == me);
                let at = history.last_success().map_or(at, |(_, success)| at.max(success.began_at + 1));
                runs.failure = Some(Failure::after(earlier.map(|(_, failure)| failure), at, &message));
            }
        }
    });
}

/// Changes this machine's record of the backups to the current target.
fn update(env: &mut Env, at: u64, change: impl FnOnce(&mut Runs, &History<'_>)) -> Result<(), RequestError> {
    let all = &env.state.index().cluster_backups;
    let unscheduled =
        || RequestError::Denied("no backup is scheduled; run `rialto backups enable TARGET` first".into());
    let history = History::of(all, at).ok_or_else(unscheduled)?;
    let before = all.runs.get(&env.cx.me()).filter(|runs| runs.since == history.since).cloned();
    let before = before.unwrap_or(Runs { since: history.since, ..Runs::default() });
    let mut runs = before.clone();
    change(&mut runs, &history);
    if runs != before {
        env.write_and_apply(Kind::BACKUP_RUN, "", Some(encode(&runs)), Urgency::Now);
    }
    Ok(())
}

fn own_recovery<'a>(env: &'a Env, volume: &str) -> Option<&'a Recovery> {
    env.state.index().cluster_backups.recoveries.get(&(volume.to_string(), env.cx.me()))
}

fn write_recovery(env: &mut Env, volume: &str, recovery: Option<Recovery>) {
    if own_recovery(env, volume) != recovery.as_ref() {
        env.write_and_apply(Kind::BACKUP_RUN, volume, recovery.as_ref().map(encode), Urgency::Now);
    }
}
