//! Client requests.
//!
//! A change is acknowledged when it is durable here and on two other peers. After one second it is acknowledged with
//! the number of copies reached.
//!
//! - `cancel`: cancels the tasks of a run.
//! - `dry_run`: makes the checks of a deploy without changing anything.
//! - `rollout`: runs, restarts and rollout commands for a deployed service.
//! - `features`: keeps the features that older peers would misread out of a mixed cluster.
//! - `images`: resolves image names to digests, and refuses a rollback to an image that is gone.
//! - `isolation`: keeps the change records of namespaces apart, and each namespace within its share of the writes.
//! - `limits`: lets a job keep its revision when only its limits change.
//! - `replicas`: checks that replicas have their stable addresses.
//! - `retry`: runs ended tasks of a job again.
//! - `services`: stops, starts and deploys some services of an app.
//! - `shipped`: refuses a spec whose shipped content no machine has.

mod cancel;
mod dry_run;
mod features;
mod images;
mod isolation;
mod limits;
mod replicas;
mod retry;
mod rollout;
mod services;
mod shipped;

use std::borrow::Cow;
use std::sync::Arc;

use self::features::{exclude_older_peers, with_supported_features};
use self::images::with_digests;
use self::isolation::check_isolation;
use self::shipped::check_shipped;
use crate::action::Action;
use crate::api::listed;
use crate::base::codec::{MESSAGE_BYTES_MAX, decode, encode};
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::brain::context::{Context, Urgency};
use crate::brain::edits::Purpose;
use crate::brain::env::{Env, Signal};
use crate::brain::gossip::Gossip;
use crate::brain::{copies, edits, resources, steward};
use crate::effect::{Reply, RequestError};
use crate::ledger::budget::{CHANGED_BYTES_MAX, HELD_BYTES_MAX};
use crate::ledger::change::change_id;
use crate::ledger::document::{ChangeValue, EditorId};
use crate::ledger::record::{Kind, RecordKey, Stored, VALUE_BYTES_MAX};
use crate::ledger::{Document, Edit};
use crate::model::access::Scope;
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::Message;
pub(crate) use dry_run::{check_alone, check_deploy, check_deploy_as, completed_spec};
pub(super) use images::record_image;
pub(crate) use images::{import_notes, names_to_resolve, with_resolved};
pub(super) use isolation::check_write_share;

/// The number of copies that a reply waits for.
const COPIES: u32 = 3;
/// How long a reply waits for copies, in ms.
const COPIES_MS: u64 = 1_000;
/// Maximum size of the document history that is sent with a change, in bytes.
const COPY_BYTES_MAX: usize = 512 << 10;
/// Maximum overhead of a change record, in bytes.
const CHANGE_BYTES: usize = 4 << 10;
/// Maximum number of changes that wait for copies. Further requests are rejected as busy.
const WAITING_MAX: usize = 4_096;

/// Where a change to an app comes from.
pub(super) struct Origin {
    /// The request to respond to.
    pub request: u64,
    /// The ID that the client chose, which makes a repeated request harmless.
    pub change: ChangeId,
    pub by: Scope,
}

/// A deploy or a rollback that has passed the checks of its spec.
struct Admitted {
    app: AppId,
    /// The spec to store.
    spec: AppSpec,
    /// One message for each feature that was removed for the sake of older peers, and for each missing dependency.
    warnings: Vec<String>,
    /// The services that the deploy is limited to, if any.
    selected: Vec<String>,
}

/// A change that is being copied to other peers.
#[derive(Debug)]
struct PendingChange {
    request: u64,
    app: AppId,
    /// The change record's id.
    id: Arc<str>,
    token: u64,
    copies: u32,
    asked: Vec<PeerId>,
    /// Peers that were sent the whole document because the change alone did not apply.
    sent_all: Vec<PeerId>,
    done_ms: u64,
}

/// The requests that wait for their copies.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pending: Vec<PendingChange>,
    next_token: u64,
}

impl Requests {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.pending.iter().map(|pending| pending.done_ms).min()
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        let now = cx.now().ms;
        let is_done = |change: &PendingChange| {
            let is_durable = change.copies > 0;
            is_durable && (change.asked.is_empty() || change.done_ms <= now)
        };
        let (done, pending) = std::mem::take(&mut self.pending).into_iter().partition(is_done);
        self.pending = pending;

        for PendingChange { request, app, copies, .. } in done {
            cx.emit(Action::Reply { request, reply: Ok(Reply::Changed { app, copies, changed: true }) });
        }

        // The local write is slower than the timeout. Reply once it is durable.
        for pending in self.pending.iter_mut().filter(|pending| pending.done_ms <= now) {
            pending.done_ms = now + COPIES_MS;
        }
    }

    pub(super) fn deploy(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        name: &str,
        spec: AppSpec,
        is_rollback: bool,
    ) -> Result<(), RequestError> {
        let admitted = Self::admit_as(env, origin, name, spec, is_rollback)?;
        self.store(env, origin, admitted, is_rollback)
    }

    fn store(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        admitted: Admitted,
        is_rollback: bool,
    ) -> Result<(), RequestError> {
        let Admitted { app, spec, warnings, selected } = admitted;
        check_shipped(env, &app, &spec)?;

        let (edit, word) =
            if is_rollback { (Edit::Again(spec), "rolled back") } else { (Edit::Spec(spec), "deployed") };
        let purpose = if selected.is_empty() { Purpose::Plain } else { Purpose::Selected(&selected) };
        self.change_for(env, origin, app.clone(), (&edit, purpose), word)?;

        log_warnings(env, &app, warnings);
        Ok(())
    }

    /// Checks a deploy and completes its spec.
    fn admit(env: &Env, origin: &Origin, name: &str, spec: AppSpec) -> Result<Admitted, RequestError> {
        Self::admit_as(env, origin, name, spec, false)
    }

    /// Checks a deploy or a rollback, and completes its spec. A new check belongs here or in [`check_change`], so that a
    /// plan finds it.
    fn admit_as(
        env: &Env,
        origin: &Origin,
        name: &str,
        mut spec: AppSpec,
        is_rollback: bool,
    ) -> Result<Admitted, RequestError> {
        let app = app_to_deploy(env, origin, name, &spec)?;

        if let Some(clash) = resources::port_clash(env, &app, &spec) {
            return Err(RequestError::Invalid(clash));
        }
        if let Some(clash) = env.state.volume_options_clash(&app, &spec) {
            return Err(RequestError::Invalid(clash));
        }
        resources::check_routes(env, &app, &spec)?;
        copies::check_sizes(env, &app, &spec)?;
        check_dependencies(env, &app, &spec, is_rollback)?;

        // An earlier release has stored its jobs without a mark.
        if is_rollback {
            spec.keep_jobs(env.state.documents().get(&app).map(|document| &*document.spec));
        }
        let (spec, mut warnings) = with_supported_features(env, &app, spec.with_pipelines().with_servers_marked())?;
        warnings.extend(spec.dependency_warnings(name));

        // A rollback restores revisions as they were, so that it replaces no task that has one of them.
        let mut spec = with_sizes(env, &app, spec);
        if !is_rollback || !env.state.documents().contains_key(&app) {
            spec = with_restarts(env, &app, spec);
            spec = edits::with_changed_secrets(env, &app, spec);
            spec = with_digests(env, &app, spec);
            spec = limits::with_kept_revisions(env, &app, spec, &mut warnings);
        } else {
            spec = limits::for_rollback(env, &app, spec, &mut warnings);
        }

        let spec = with_times(env, &app, spec);
        let spec = resources::with_addresses(env, &app, spec);
        replicas::check_addresses(&spec)?;
        let spec = resources::with_route_histories(env, &app, spec);
        Ok(Admitted { app, spec, warnings, selected: Vec::new() })
    }

    pub(super) fn scale(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        name: &str,
        service: Option<String>,
        replicas: u32,
        purpose: Purpose,
    ) -> Result<(), RequestError> {
        let app = env
            .state
            .app_named(&origin.by.namespace, name)
            .cloned()
            .ok_or_else(|| RequestError::NotFound(format!("app {name}")))?;
        if let Some(service) = &service
            && !env.state.documents()[&app].spec.services.contains_key(service)
        {
            return Err(RequestError::NotFound(format!("service {service} of app {name}")));
        }
        if let Some(fault) = env.state.documents()[&app].spec.scale_fault(service.as_deref(), replicas) {
            return Err(RequestError::Invalid(fault));
        }

        let at = env.majority_now().wall;
        self.change_for(env, origin, app, (&Edit::Replicas { service, replicas, at }, purpose), "scaled")
    }

    pub(super) fn roll_back(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        name: &str,
        to: &str,
    ) -> Result<(), RequestError> {
        let mut spec = spec_after(env, &origin.by.namespace, name, to)?;
        images::check_rollback(env, &origin.by.namespace, name, &spec.services)?;

        // A deleted generation stays deleted. The next generation starts from the old spec.
        if let Some(app) = env.state.app_named(&origin.by.namespace, name).cloned() {
            env.state.keep_restarts(&app, &mut spec);
        }
        self.deploy(env, origin, name, spec, true)
    }

    pub(super) fn remove(&mut self, env: &mut Env, origin: &Origin, name: &str) -> Result<(), RequestError> {
        let Some(app) = env.state.app_named(&origin.by.namespace, name).cloned() else {
            // The request may be a retry, and the first attempt removed the app.
            let gone = env
                .state
                .generations_of(&origin.by.namespace, name)
                .find(|app| env.state.is_made(app, &origin.change))
                .cloned();
            let app = gone.ok_or_else(|| RequestError::NotFound(format!("app {name}")))?;
            env.cx.emit(Action::Reply {
                request: origin.request,
                reply: Ok(Reply::Changed { app, copies: 1, changed: false }),
            });
            return Ok(());
        };
        self.change(env, origin, app, &Edit::Delete, "removed")
    }

    /// Writes a change, and replies once it has been copied.
    fn change(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: AppId,
        edit: &Edit,
        word: &'static str,
    ) -> Result<(), RequestError> {
        self.change_for(env, origin, app, (edit, Purpose::Plain), word)
    }

    fn change_for(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: AppId,
        (edit, purpose): (&Edit, Purpose),
        word: &'static str,
    ) -> Result<(), RequestError> {
        let Origin { request, change, ref by } = *origin;
        if self.pending.len() >= WAITING_MAX {
            return Err(RequestError::Busy);
        }

        // If the app was removed in the meantime, the record of this request may already be garbage-collected.
        let is_gone = env.state.is_gone(&app) || env.state.is_evicted(&app);
        let is_known = is_gone || env.state.is_made(&app, &change);
        if !is_known {
            check_change(env, origin, &app, edit)?;
            exclude_older_peers(env, &app, edit);
        }

        let is_new = !env.state.documents().contains_key(&app);
        if is_new
            && !is_known
            && let Edit::Spec(spec) = edit
        {
            env.confine_if_busy(&app, spec);
        }

        // A repeated request writes nothing, and neither does an edit that changes nothing.
        if is_known || !edits::edit_for(env, &app, (edit, purpose), &by.user, change, Urgency::Now) {
            env.cx.reply_when_durable(request, Reply::Changed { app, copies: 1, changed: false });
            return Ok(());
        }

        if !is_new && !matches!(edit, Edit::Delete) {
            env.publish_run(&app);
        }
        env.note_in(&app.namespace, word, app.name.clone(), format!("{} {word} {}", by.user, app.name));

        if env.cx.has(InjectedBug::AnswerEarly) {
            let reply = Ok(Reply::Changed { app, copies: 3, changed: true });
            env.cx.emit(Action::Reply { request, reply });
            return Ok(());
        }

        // The reply waits for the copies, which are requested once the record is durable.
        self.next_token += 1;
        let token = self.next_token;
        let done_ms = env.cx.now().ms + env.wait_for_all_ms(COPIES_MS, 12);
        let id = change.hex().into();
        self.pending.push(PendingChange {
            request,
            app,
            id,
            token,
            copies: 0,
            asked: Vec::new(),
            sent_all: Vec::new(),
            done_ms,
        });
        Ok(())
    }

    /// Handles own records that became durable: sends changes to their copy holders, and replies to joining peers.
    pub(super) fn handle_durable(&mut self, env: &mut Env, gossip: &Gossip, stored: &[Arc<Stored>]) {
        for change in stored.iter().filter(|stored| stored.record.key.kind == Kind::CHANGE) {
            let Some(at) =
                self.pending.iter().position(|pending| pending.copies == 0 && pending.id == change.record.key.id)
            else {
                continue;
            };

            let asked = gossip.copy_holders(env);
            let pending = &mut self.pending[at];
            pending.copies = 1;
            pending.asked = asked.clone();
            let token = pending.token;
            for peer in asked {
                env.cx.send(peer, Message::Keep { token, records: vec![change.clone()] });
            }
        }
    }

    /// Counts a copy of the changes to a confined run. The first is this peer's own.
    pub(super) fn handle_run_held(&mut self, env: &Env, app: &AppId, by: PeerId) {
        let me = env.cx.me();
        for pending in self.pending.iter_mut().filter(|pending| pending.app == *app) {
            let is_writing = || env.cx.writer().is_writing(&RecordKey { kind: Kind::CHANGE, id: pending.id.clone() });
            if by == me && pending.copies == 0 && !is_writing() {
                pending.copies = 1;
                pending.asked = env.state.confined().get(app).map(|run| run.unconfirmed.clone()).unwrap_or_default();
            } else if pending.asked.contains(&by) {
                pending.copies += 1;
                pending.asked.retain(|peer| *peer != by && pending.copies < COPIES);
            }
        }
    }

    pub(super) fn handle_copy_ack(&mut self, env: &mut Env, from: PeerId, token: u64, applicable: bool) {
        let Some(pending) =
            self.pending.iter_mut().find(|pending| pending.token == token && pending.asked.contains(&from))
        else {
            return;
        };
        if applicable {
            pending.asked.retain(|peer| *peer != from);
            pending.copies += 1;
            return;
        }

        // The peer lacks changes that this one depends on. Send it the whole history, once.
        if pending.sent_all.contains(&from) {
            pending.asked.retain(|peer| *peer != from);
            return;
        }
        pending.sent_all.push(from);

        let changes = env.state.index().changes_of(&pending.app);
        let records: Vec<Arc<Stored>> =
            changes.filter_map(|(owner, key)| env.state.ledger().get(owner, key)).cloned().collect();
        if records.iter().map(|stored| stored.record.size()).sum::<usize>() > COPY_BYTES_MAX {
            // The history does not fit in one message. Anti-entropy delivers it.
            return env.signal(Signal::SyncWanted(from));
        }
        env.cx.send(from, Message::Keep { token, records });
    }
}

/// The app that a deploy changes: the one that has this name now, or else a new generation.
fn app_to_deploy(env: &Env, origin: &Origin, name: &str, spec: &AppSpec) -> Result<AppId, RequestError> {
    let namespace = &origin.by.namespace;
    if let Some(app) = env.state.app_named(namespace, name) {
        return Ok(app.clone());
    }
    if env.state.table(&AppId::of_framework(namespace, name)).is_some_and(|table| table.is_open()) {
        return Err(RequestError::Invalid(format!("a framework is named {name}; give the app another name")));
    }

    let last = env.state.generations_of(namespace, name).rfind(|app| !app.is_drawn()).map_or(0, |app| app.generation);
    let generation = if spec.single_run { AppId::draw_generation(&origin.change) } else { last + 1 };
    let app = AppId { namespace: namespace.clone(), name: name.into(), generation };

    // Counting up must not reach the generations that single runs draw.
    if app.is_drawn() != spec.single_run {
        let message = format!("app {name} has used up its generation numbers; choose another name");
        return Err(RequestError::Invalid(message));
    }
    Ok(app)
}

/// Refuses dependencies that can never be met. A missing one passes in a rollback, and if the app already lacks it,
/// because that must not block changes to other services.
fn check_dependencies(env: &Env, app: &AppId, spec: &AppSpec, is_rollback: bool) -> Result<(), RequestError> {
    let deployed = env.state.documents().get(app);
    let known = deployed.map(|document| document.spec.missing_dependencies()).unwrap_or_default();

    let mut checked = Cow::Borrowed(spec);
    for (name, other) in spec.missing_dependencies() {
        if (is_rollback || known.contains(&(name, other)))
            && let Some(service) = checked.to_mut().services.get_mut(name)
        {
            service.depends_on.remove(other);
        }
    }
    checked.dependency_fault().map_or(Ok(()), |fault| Err(RequestError::Invalid(fault.message)))
}

/// Logs the warnings of an admission.
fn log_warnings(env: &mut Env, app: &AppId, warnings: Vec<String>) {
    for warning in warnings {
        env.note_in(&app.namespace, "ignored", app.name.clone(), warning);
    }
}

/// Makes the checks that every change to an app must pass.
fn check_change(env: &Env, origin: &Origin, app: &AppId, edit: &Edit) -> Result<(), RequestError> {
    resources::check_restore(env, app, &origin.change)?;
    fits(env, app, edit)?;
    check_system_task(env, app, edit)?;
    resources::check_policy(env, &origin.by, app, edit)?;
    check_isolation(env, app, &origin.change, edit)
}

/// Refuses to change or revive a system task, because no quota would count the result.
fn check_system_task(env: &Env, app: &AppId, edit: &Edit) -> Result<(), RequestError> {
    let is_refused = match edit {
        Edit::Delete | Edit::Replicas { replicas: 0, .. } => false,
        Edit::Again(spec) if spec.has_system_mark() => true,
        _ => env.state.documents().get(app).is_some_and(|document| document.spec.has_system_mark()),
    };
    if is_refused {
        let name = &app.name;
        return Err(RequestError::Denied(format!("{name} is a system task, so you can only stop or remove it")));
    }
    Ok(())
}

/// Carries the restart counters over to a new spec. An app file does not contain them and must not reset them.
fn with_restarts(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    let before = env.state.documents().get(app).map(|document| &document.spec.services);
    for (name, service) in &mut spec.services {
        let held = before.and_then(|services| services.get(name)).map_or(0, |held| held.restarts);
        service.restarts = service.restarts.max(held);
    }
    spec
}

/// Carries the current size of each autoscaled service over to a new spec.
fn with_sizes(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    spec.keep_sizes(env.state.documents().get(app).map(|document| &*document.spec));
    spec
}

/// Sets the start time of each schedule, which an app file does not contain either.
fn with_times(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    for (name, service) in &mut spec.services {
        steward::begin_schedule(env, app, name, service);
    }
    spec
}

/// An app's spec as of the revision whose id starts with `to`, in any generation.
fn spec_after(env: &mut Env, namespace: &str, name: &str, to: &str) -> Result<AppSpec, RequestError> {
    let living = env.state.app_named(namespace, name);
    // A single run and a deployed app never count as each other's history.
    let is_alike = |app: &&AppId| {
        living.is_none_or(|living| living.is_drawn() == app.is_drawn()) && !edits::is_inherited(env, app)
    };
    let changes = env
        .state
        .generations_of(namespace, name)
        .rev()
        .filter(is_alike)
        .flat_map(|app| env.state.index().changes_of(app));
    let mut matching: Vec<_> = changes.filter(|(_, key)| key.id.starts_with(to)).collect();

    // A retried change may exist under two owners or in two generations. The later one is used.
    matching.order_by(|(_, key), (_, other)| key.id.cmp(&other.id));
    matching.dedup_by(|(_, key), (_, other)| change_id(key) == change_id(other));
    let (owner, key) = match matching[..] {
        [found] => found.clone(),
        [] => return Err(RequestError::NotFound(format!("revision {to} of app {name}"))),
        _ => {
            let all = listed(matching.iter().map(|(_, key)| key.id.to_string()));
            return Err(RequestError::Invalid(format!(
                "revision prefix {to} matches several revisions of {name}: {all}; give more of the id"
            )));
        }
    };

    let value = env.state.record(&owner, &key).and_then(|record| record.value.clone());
    let value = value.and_then(|value| decode::<ChangeValue>(&value).ok());
    let unreadable =
        || RequestError::Invalid(format!("cannot read revision {to} of {name}; deploy the app file again"));
    let ChangeValue { app, bytes, .. } = value.ok_or_else(unreadable)?;
    env.state.spec_at(&app, &bytes).ok_or_else(unreadable)
}

/// Checks that a change fits in this peer's storage quota and in one record. A large change is tried on a copy of
/// the document.
fn fits(env: &Env, app: &AppId, edit: &Edit) -> Result<(), RequestError> {
    let written = env.state.ledger().owner(&env.cx.me()).map_or(0, |own| own.bytes);
    if written > CHANGED_BYTES_MAX && !matches!(edit, Edit::Delete) {
        return Err(RequestError::Invalid(format!(
            "this peer's records take {} MiB, close to the limit of {} MiB per peer; send the change to \
                 another peer",
            written >> 20,
            HELD_BYTES_MAX >> 20
        )));
    }

    let known = || env.state.documents().get(app).map(|document| Document::clone(document));
    let document = || known().unwrap_or_else(|| Document::new(app.clone()));
    fits_record(edit, EditorId::new(&env.cx.me(), env.cx.config().seed), document)
}

/// Checks that a change to `document` fits in one record.
fn fits_record(edit: &Edit, editor: EditorId, document: impl FnOnce() -> Document) -> Result<(), RequestError> {
    let (Edit::Spec(spec) | Edit::Again(spec)) = edit else { return Ok(()) };
    if encode(spec).len() < VALUE_BYTES_MAX / 2 {
        return Ok(());
    }

    // An award carries the whole service spec in one message.
    let is_large = |service: &ServiceSpec| encode(service).len() > MESSAGE_BYTES_MAX / 2;
    if let Some((name, _)) = spec.services.iter().find(|(_, service)| is_large(service)) {
        return Err(RequestError::Invalid(format!(
            "service {name} is too large; put large files in an image or a volume"
        )));
    }

    let bytes = document().edit(editor, edit).map_or(0, |change| change.len());
    if bytes + CHANGE_BYTES <= VALUE_BYTES_MAX {
        return Ok(());
    }
    Err(RequestError::Invalid(format!(
        "the app is too large: this change takes {} KiB and the limit is {} KiB; put large files in an \
             image or a volume",
        bytes >> 10,
        VALUE_BYTES_MAX >> 10
    )))
}

#[cfg(test)]
mod tests;
