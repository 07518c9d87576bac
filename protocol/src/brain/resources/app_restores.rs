//! Writes the records of the restores of whole apps, and refuses other changes to those apps.
//!
//! The brain makes each change to the record that it has merged, so two steps on one peer never undo each other.

use super::settings::{collect, entry_of, write_entry};
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::event::RestoreChange;
use crate::model::namespace::{cli_for, qualify};
use crate::model::restore::{AppBefore, Restore, RestoreUpdate};
use crate::model::setting::{Entry, SettingChange, Topic, VALUE_BYTES_MAX, key};
use crate::wire::PROTOCOL_TRUST;

/// The bytes by which a record can grow during its restore: for each volume, and for its notes and errors.
const GROWTH_BYTES: (usize, usize) = (80, 14 << 10);

pub(in crate::brain) fn change_restore(env: &mut Env, request: u64, namespace: &str, app: &str, change: RestoreChange) {
    let result = match change {
        RestoreChange::Begin { restore, replaces } => begin(env, namespace, app, *restore, replaces),
        RestoreChange::Update { id, update } => record(env, namespace, app, id, update),
    };
    match result {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

/// Refuses a change to an app that a restore holds, unless it is that restore's own. A peer that has been slow must not
/// make the change of a restore that has ended either.
pub(in crate::brain) fn check_restore(env: &Env, app: &AppId, change: &ChangeId) -> Result<(), RequestError> {
    let Some(restore) = env.state.index().restore_of(&app.namespace, &app.name) else { return Ok(()) };
    let is_own = restore.owns(change);
    match restore.holds_app() {
        true if !is_own => Err(being_restored(&app.namespace, &app.name)),
        false if is_own => Err(RequestError::Denied(format!("the restore of {} has ended", app.name))),
        _ => Ok(()),
    }
}

fn being_restored(namespace: &str, app: &str) -> RequestError {
    let cli = cli_for(namespace);
    RequestError::Denied(format!(
        "{app} is being restored; `{cli} app restore {app} --follow` waits for that, and `{cli} app cancel {app}` ends it"
    ))
}

fn begin(
    env: &mut Env,
    namespace: &str,
    app: &str,
    mut restore: Restore,
    replaces: Option<ChangeId>,
) -> Result<(), RequestError> {
    let index = env.state.index();
    let previous = index.restore_of(namespace, app).cloned();
    if previous.as_ref().is_some_and(|previous| previous.holds_app() && Some(previous.id) != replaces) {
        return Err(being_restored(namespace, app));
    }

    let mut others =
        restore.volumes.iter().filter_map(|volume| index.restore_with_volume(&qualify(namespace, &volume.name)));
    if let Some((_, other, _)) = others.find(|(_, other, _)| *other != app) {
        return Err(being_restored(namespace, other));
    }

    restore.asked_at = env.majority_now().wall;
    restore.active_at = restore.asked_at;
    restore.asked_on = env.cx.me();
    restore.before = state_of(env, namespace, app, restore.before.take());
    restore.number =
        index.restores.last_number(&key(Restore::NAME, namespace, app)).map_or(0, |last| last.saturating_add(1));
    if let Some(previous) = &previous {
        restore.succeed(previous).map_err(RequestError::Invalid)?;
    }

    let (per_volume, fixed) = GROWTH_BYTES;
    if encode(&restore).len() + restore.volumes.len() * per_volume + fixed > VALUE_BYTES_MAX {
        return Err(RequestError::Invalid(format!("{app} has too many volumes; restore them one by one")));
    }

    env.require_protocol(PROTOCOL_TRUST, "the restore of a whole app")?;
    collect(env, restore.asked_at);
    if previous.is_none() {
        make_room(env, namespace, &restore.author)?;
    }
    write(env, namespace, app, &restore)?;

    let text = format!("{} began to restore {app} from {}", restore.author, restore.source.from);
    env.note_in(namespace, "restore", app, text);
    Ok(())
}

/// The services of an app at this moment, with the revision that the request has named.
fn state_of(env: &Env, namespace: &str, app: &str, asked: Option<AppBefore>) -> Option<AppBefore> {
    let document = env.state.documents().get(env.state.app_named(namespace, app)?)?;
    Some(AppBefore::of(&document.spec, asked.and_then(|asked| asked.revision)))
}

/// Forgets the oldest result if the namespace has as many as it may keep.
fn make_room(env: &mut Env, namespace: &str, user: &str) -> Result<(), RequestError> {
    let restores = || env.state.index().last_restores().filter(|(scope, ..)| *scope == namespace);
    if restores().count() < Restore::MAX {
        return Ok(());
    }

    let oldest = restores().filter_map(|(_, app, restore)| Some((restore.end.as_ref()?.at, app.to_string()))).min();
    let (_, app) = oldest.ok_or(RequestError::Busy)?;
    let removal: Entry = entry_of(env, &SettingChange::remove::<Restore>(user, namespace, &app))?;
    write_entry(env, &key(Restore::NAME, namespace, &app), user, removal);
    Ok(())
}

fn record(env: &mut Env, namespace: &str, app: &str, id: ChangeId, update: RestoreUpdate) -> Result<(), RequestError> {
    let known = env.state.index().restore_of(namespace, app).filter(|restore| restore.id == id).cloned();
    let known = known.ok_or_else(|| RequestError::NotFound(format!("restore {} of {app}", id.hex())))?;

    let mut restore = Restore::clone(&known);
    let refusal = |why| RequestError::Denied(format!("the restore of {app} has moved on: {why}"));
    restore.apply(update, env.majority_now().wall).map_err(refusal)?;
    if restore == *known {
        return Ok(());
    }
    write(env, namespace, app, &restore)?;

    if let Some(end) = &restore.end
        && known.end.is_none()
    {
        let reason = end.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        env.note_in(namespace, "restore", app, format!("the restore of {app} ended as {}{reason}", end.state.name()));
    }
    Ok(())
}

fn write(env: &mut Env, namespace: &str, app: &str, restore: &Restore) -> Result<(), RequestError> {
    let entry = entry_of(env, &SettingChange::set(&restore.author, namespace, app, restore))?;
    write_entry(env, &key(Restore::NAME, namespace, app), &restore.author, entry);
    Ok(())
}
