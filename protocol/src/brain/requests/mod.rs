//! Client requests.
//!
//! A change is acknowledged when it is durable here and on two other peers. After one second it is acknowledged with
//! the number of copies reached.
//!
//! - `rollout`: runs, restarts and rollout commands for a deployed service.
//! - `features`: keeps the features that older peers would misread out of a mixed cluster.
//! - `images`: resolves image names to digests.
//! - `isolation`: keeps the change records of namespaces apart.
//! - `replicas`: checks that replicas have their stable addresses.
//! - `secret_versions`: makes a deploy restart the services whose secrets have changed.
//! - `shipped`: refuses a spec whose shipped content no machine has.

mod features;
mod images;
mod isolation;
mod replicas;
mod rollout;
mod secret_versions;
mod shipped;

use std::sync::Arc;

use crate::api::listed;
use crate::base::codec::{MESSAGE_BYTES_MAX, decode, encode};
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::{Context, Urgency};
use crate::effect::{Effect, Reply, RequestError};
use crate::event::Request;
use crate::ledger::budget::{CHANGED_BYTES_MAX, HELD_BYTES_MAX};
use crate::ledger::change::change_id;
use crate::ledger::document::{ChangeValue, EditorId};
use crate::ledger::index::Image;
use crate::ledger::record::{Kind, Stored, VALUE_BYTES_MAX};
use crate::ledger::{Document, Edit};
use crate::membership::State;
use crate::model::access::Scope;
use crate::model::namespace::qualify;
use crate::model::{AppSpec, Mode, ServiceSpec};
use crate::wire::Message;

/// The user in events about a request that names none.
const UNNAMED_USER: &str = "an administrator";
/// How long a reply waits for copies, in ms.
const COPIES_MS: u64 = 1_000;
/// Number of other peers that should store a change before it is acknowledged.
const COPIES: usize = 2;
/// Maximum size of the document history that is sent with a change, in bytes.
const COPY_BYTES_MAX: usize = 512 << 10;
/// Maximum overhead of a change record, in bytes.
const CHANGE_BYTES: usize = 4 << 10;
/// Maximum number of changes that wait for copies. Further requests are rejected as busy.
const WAITING_MAX: usize = 4_096;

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
    /// The user whose request is being handled.
    user: Option<String>,
}

impl Requests {
    /// The end of a sentence that names the user of the current request, such as ` by alice`. Empty without a user.
    pub(super) fn by_user(&self) -> String {
        self.user.as_ref().map(|user| format!(" by {user}")).unwrap_or_default()
    }

    /// Whether a user made the current request.
    pub(super) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.pending.iter().map(|pending| pending.done_ms).min()
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        let now = cx.now().ms;
        let (done, pending) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|c: &PendingChange| c.copies > 0 && (c.asked.is_empty() || c.done_ms <= now));
        self.pending = pending;
        for pending in done {
            let PendingChange { request, app, copies, .. } = pending;
            cx.emit(Effect::Reply { request, reply: Ok(Reply::Changed { app, copies, changed: true }) });
        }
        // The local write is slower than the timeout. Reply once it is durable.
        for pending in self.pending.iter_mut().filter(|c| c.done_ms <= now) {
            pending.done_ms = now + COPIES_MS;
        }
    }
}

impl Brain {
    pub(super) fn requested(&mut self, id: u64, request: Request) {
        self.requested_by(id, &Scope::administrator(UNNAMED_USER), request);
    }

    fn requested_by(&mut self, id: u64, scope: &Scope, request: Request) {
        let by = |user: String| Scope { user, ..scope.clone() };
        let refused = match request {
            Request::Scoped { scope, request } => {
                self.requests.user = Some(scope.user.clone());
                self.requested_by(id, &scope, *request);
                self.requests.user = None;
                return;
            }
            Request::SetNamespace(namespace) => self.set_namespace(id, &scope.user, namespace),
            Request::RemoveNamespace { name } => self.remove_namespace(id, &scope.user, &name),
            Request::Deploy { change, author, app, spec } => self.deploy(id, change, &by(author), &app, spec, false),
            Request::Scale { change, author, app, service, replicas } => {
                self.scale(id, change, &by(author), &app, service, replicas)
            }
            Request::Renew { change, author, app, service } => self.renew(id, change, &by(author), &app, service),
            Request::Remove { change, author, app } => self.remove(id, change, &by(author), &app),
            Request::Rollback { change, author, app, to } => self.roll_back(id, change, &by(author), &app, &to),
            Request::Run { change, author, app, service } => self.run_once(id, change, &by(author), &app, &service),
            Request::Rollout { change, author, app, service, word } => {
                self.order_rollout(id, change, &by(author), &app, service.as_deref(), word)
            }
            Request::Framework { name, call } => return self.call_framework(id, scope, &name, call),
            Request::Unfreeze => {
                self.unfreeze();
                let others: Vec<PeerId> = self.cluster.members().live().filter(|peer| *peer != self.cx.me()).collect();
                others.into_iter().for_each(|peer| self.cx.send(peer, Message::Unfreeze));
                self.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
            Request::Depart { peer, force, last } => self.depart(id, peer, force, last),
            Request::Drain { on } => self.drain(id, on),
            Request::LabelMachine(changes) => self.label_machine(id, changes),
            Request::Relocate(all) => {
                self.relocate(all);
                self.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
            Request::Restart(claim) => self.restart(id, &scope.namespace, claim),
            Request::ShutDown => {
                self.shut_down();
                self.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
            Request::Invite { invitation, secret_hash, uses, ttl_ms } => {
                self.invite(id, invitation, secret_hash, Some(uses), ttl_ms)
            }
            Request::InviteReusable { invitation, secret_hash, ttl_ms } => {
                self.invite(id, invitation, secret_hash, None, ttl_ms)
            }
            Request::Revoke { invitation, inviter } => self.revoke(id, invitation, inviter),
            Request::CreateToken { id: token, body, by } => self.create_token(id, token, body, &by),
            Request::RevokeToken { grant, by } => self.revoke_token(id, &grant, &by),
            Request::Admit { key, cluster, invitation, secret_hash } => {
                self.admit(id, key, cluster, invitation, secret_hash)
            }
            Request::Image { name, digest, bytes, layers, present, brought } => {
                let name = qualify(&scope.namespace, &name);
                let at = if brought { self.cx.now().wall } else { self.state.index().brought(&name, &digest) };
                let value = present.then(|| encode(&Image { digest, bytes, at, layers }));
                self.write_and_read(Kind::IMAGE, &name, value, Urgency::Now);
                self.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
            Request::VolumeMake { name } => self.volume_make(id, &scope.namespace, &name),
            Request::VolumeRemove { id: volume, force } => self.volume_remove(id, &scope.namespace, &volume, force),
            Request::VolumeRelease { name } => self.volume_release(id, &scope.namespace, &name),
            Request::VolumeMove { id: name, volume, to } => self.start_move(id, &scope.namespace, (name, volume), to),
            Request::CancelMove(name) => self.cancel_move(id, &scope.namespace, name),
            Request::Secret { secret, anew } => self.secret_put(id, secret, anew),
            Request::Seal(seal) => self.seal_put(id, seal),
            Request::Identify(host) => self.identify(id, host),
            Request::ConfirmHardware => self.confirm_hardware(id),
            Request::Describe(description) => self.describe(id, description),
            Request::SetOverflow(setting) => self.set_overflow(id, setting),
            Request::SetListeners(listeners) => self.set_listeners(id, listeners),
            Request::AdvertiseTls(listener) => self.advertise_tls(id, listener),
            Request::RequireProtocol { protocol, feature } => {
                self.require_protocol(protocol, &feature).map(|()| self.cx.reply_when_durable(id, Reply::Done))
            }
            Request::Restarting { until } => {
                if let Some(mut machine) = self.own_machine() {
                    machine.restarting_until = Some(until);
                    self.write_machine(machine);
                }
                self.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
        };
        if let Err(refusal) = refused {
            self.cx.emit(Effect::Reply { request: id, reply: Err(refusal) });
        }
    }

    fn deploy(
        &mut self,
        request: u64,
        change: ChangeId,
        by: &Scope,
        name: &str,
        spec: AppSpec,
        is_back: bool,
    ) -> Result<(), RequestError> {
        let app = match self.state.app_named(&by.namespace, name) {
            Some(app) => app.clone(),
            None if self.state.table(&AppId::of_framework(&by.namespace, name)).is_some_and(|one| one.is_open()) => {
                return Err(RequestError::Invalid(format!("a framework is named {name}; give the app another name")));
            }
            None => {
                let last = self
                    .state
                    .generations_of(&by.namespace, name)
                    .rfind(|app| !app.is_drawn())
                    .map_or(0, |app| app.generation);
                let generation = if spec.single_run { AppId::draw_generation(&change) } else { last + 1 };
                let app = AppId { namespace: by.namespace.clone(), name: name.into(), generation };
                if app.is_drawn() != spec.single_run {
                    let message = format!("app {name} has used up its generation numbers; choose another name");
                    return Err(RequestError::Invalid(message));
                }
                app
            }
        };
        if let Some(clash) = self.port_clash(&app, &spec) {
            return Err(RequestError::Invalid(clash));
        }
        if let Some(fault) = spec.dependency_fault() {
            return Err(RequestError::Invalid(fault.message));
        }
        let spec = self.with_supported_features(&app, spec)?;
        self.check_shipped(&app, &spec)?;
        let spec = self.with_sizes(&app, spec);
        let spec = self.with_digests(&app, self.with_changed_secrets(&app, self.with_restarts(&app, spec)));
        let spec = self.with_addresses(&app, self.with_times(&app, spec));
        replicas::check_addresses(&spec)?;
        let (edit, word) = if is_back { (Edit::Again(spec), "rolled back") } else { (Edit::Spec(spec), "deployed") };
        self.change(request, change, by, app, &edit, word)
    }

    /// Carries the restart counters over to a new spec. An app file does not contain them and must not reset them.
    fn with_restarts(&self, app: &AppId, mut spec: AppSpec) -> AppSpec {
        let before = self.state.documents().get(app).map(|document| &document.spec.services);
        for (name, service) in &mut spec.services {
            let held = before.and_then(|services| services.get(name)).map_or(0, |held| held.restarts);
            service.restarts = service.restarts.max(held);
        }
        spec
    }

    /// Carries the current size of each autoscaled service over to a new spec.
    fn with_sizes(&self, app: &AppId, mut spec: AppSpec) -> AppSpec {
        spec.keep_sizes(self.state.documents().get(app).map(|document| &*document.spec));
        spec
    }

    /// Sets the start time of each schedule, which an app file does not contain either.
    fn with_times(&self, app: &AppId, mut spec: AppSpec) -> AppSpec {
        spec.services.iter_mut().for_each(|(name, service)| self.begin_schedule(app, name, service));
        spec
    }

    /// Sets the start time of a schedule to now. An unchanged schedule keeps its start time, unless the service was
    /// stopped until now.
    pub(super) fn begin_schedule(&self, app: &AppId, name: &str, service: &mut ServiceSpec) {
        let Some(schedule) = &mut service.schedule else { return };
        let before = self.state.documents().get(app).and_then(|document| document.spec.services.get(name));
        let before = before.filter(|before| before.replicas > 0 || service.replicas == 0);
        let held = before.and_then(|before| before.schedule.as_ref());
        let held = held.filter(|held| held.is_same(schedule) && held.since > 0);
        // Use the majority clock, which also decides when runs are due. This peer's own clock may be wrong.
        schedule.since = held.map_or(self.majority_now().wall, |held| held.since);
    }

    fn scale(
        &mut self,
        request: u64,
        change: ChangeId,
        by: &Scope,
        name: &str,
        service: Option<String>,
        replicas: u32,
    ) -> Result<(), RequestError> {
        let app = self
            .state
            .app_named(&by.namespace, name)
            .cloned()
            .ok_or_else(|| RequestError::NotFound(format!("app {name}")))?;
        if let Some(service) = &service
            && !self.state.documents()[&app].spec.services.contains_key(service)
        {
            return Err(RequestError::NotFound(format!("service {service} of app {name}")));
        }
        let services = self.state.documents()[&app].spec.services.iter();
        let meant = services.filter(|(name, _)| service.as_ref().is_none_or(|service| service == *name));
        for (name, spec) in meant {
            match spec.sidecar_of() {
                Some(owner) if service.is_some() => {
                    let message = format!("cannot scale {name}: it is a sidecar; scale its owner {owner}");
                    return Err(RequestError::Invalid(message));
                }
                Some(_) => continue,
                None => {}
            }
            if spec.mode == Mode::Global && replicas > 1 {
                let message = format!(
                    "cannot scale {name}: it is a global service, which runs one task on each machine that \
                         meets its constraints"
                );
                return Err(RequestError::Invalid(message));
            }
            if let Some(policy) = spec.autoscale.filter(|policy| replicas > 0 && policy.bound(replicas) != replicas) {
                return Err(RequestError::Invalid(format!(
                    "cannot scale {name} to {replicas}: it autoscales from {} to {} replicas; choose a count in that \
                     range or 0, or change x-rialto.autoscale and deploy again",
                    policy.min, policy.max
                )));
            }
            let scaled = ServiceSpec { replicas, ..spec.clone() };
            if let Some((_, fault)) = scaled.guard_fault().or_else(|| scaled.replica_fault()) {
                return Err(RequestError::Invalid(format!("{name}: {fault}")));
            }
        }
        let at = self.majority_now().wall;
        self.change(request, change, by, app, &Edit::Replicas { service, replicas, at }, "scaled")
    }

    fn roll_back(
        &mut self,
        request: u64,
        change: ChangeId,
        by: &Scope,
        name: &str,
        to: &str,
    ) -> Result<(), RequestError> {
        let spec = self.spec_after(&by.namespace, name, to)?;
        let Some(app) = self.state.app_named(&by.namespace, name).cloned() else {
            // A deleted generation stays deleted. The next generation starts from the old spec.
            return self.deploy(request, change, by, name, spec, true);
        };
        if let Some(clash) = self.port_clash(&app, &spec) {
            return Err(RequestError::Invalid(clash));
        }
        self.check_shipped(&app, &spec)?;
        let spec = self.with_addresses(&app, self.with_times(&app, self.with_sizes(&app, spec)));
        self.change(request, change, by, app, &Edit::Again(spec), "rolled back")
    }

    /// An app's spec as of the revision whose id starts with `to`, in any generation.
    fn spec_after(&mut self, namespace: &str, name: &str, to: &str) -> Result<AppSpec, RequestError> {
        let living = self.state.app_named(namespace, name);
        // A single run and a deployed app never count as each other's history.
        let is_alike =
            |app: &&AppId| living.is_none_or(|living| living.is_drawn() == app.is_drawn()) && !self.is_inherited(app);
        let changes = self
            .state
            .generations_of(namespace, name)
            .rev()
            .filter(is_alike)
            .flat_map(|app| self.state.index().changes_of(app));
        let mut meant: Vec<_> = changes.filter(|(_, key)| key.id.starts_with(to)).collect();
        // A retried change may exist under two owners or in two generations. The later one is used.
        meant.sort_by(|(_, one), (_, other)| one.id.cmp(&other.id));
        meant.dedup_by(|(_, one), (_, other)| change_id(one) == change_id(other));
        let (owner, key) = match meant[..] {
            [found] => found.clone(),
            [] => return Err(RequestError::NotFound(format!("revision {to} of app {name}"))),
            _ => {
                let all = listed(meant.iter().map(|(_, key)| key.id.to_string()));
                return Err(RequestError::Invalid(format!(
                    "revision prefix {to} matches several revisions of {name}: {all}; give more of the id"
                )));
            }
        };
        let value = self.state.ledger().get(&owner, &key).and_then(|stored| stored.record.value.clone());
        let value = value.and_then(|value| decode::<ChangeValue>(&value).ok());
        let unreadable =
            || RequestError::Invalid(format!("cannot read revision {to} of {name}; deploy the app file again"));
        let ChangeValue { app, bytes, .. } = value.ok_or_else(unreadable)?;
        self.state.spec_at(&app, &bytes).ok_or_else(unreadable)
    }

    fn remove(&mut self, request: u64, change: ChangeId, by: &Scope, name: &str) -> Result<(), RequestError> {
        let Some(app) = self.state.app_named(&by.namespace, name).cloned() else {
            // The request may be a retry, and the first attempt removed the app.
            let gone =
                self.state.generations_of(&by.namespace, name).find(|app| self.state.is_made(app, &change)).cloned();
            let app = gone.ok_or_else(|| RequestError::NotFound(format!("app {name}")))?;
            self.cx.emit(Effect::Reply { request, reply: Ok(Reply::Changed { app, copies: 1, changed: false }) });
            return Ok(());
        };
        self.change(request, change, by, app, &Edit::Delete, "removed")
    }

    /// Writes a change, and replies once it has been copied.
    fn change(
        &mut self,
        request: u64,
        change: ChangeId,
        by: &Scope,
        app: AppId,
        edit: &Edit,
        word: &'static str,
    ) -> Result<(), RequestError> {
        if self.requests.pending.len() >= WAITING_MAX {
            return Err(RequestError::Busy);
        }
        // If the app was removed in the meantime, the record of this request may already be garbage-collected.
        let is_gone = self.state.is_gone(&app) || self.state.is_evicted(&app);
        let is_known = is_gone || self.state.is_made(&app, &change);
        if !is_known {
            self.fits(&app, edit)?;
            self.check_policy(by, &app, edit)?;
            self.check_isolation(&app, &change, edit)?;
        }
        if is_known || !self.edit(&app, edit, &by.user, change, Urgency::Now) {
            self.cx.reply_when_durable(request, Reply::Changed { app, copies: 1, changed: false });
            return Ok(());
        }
        self.note_in(&app.namespace, word, app.name.clone(), format!("{} {word} {}", by.user, app.name));
        if self.cx.has(InjectedBug::AnswerEarly) {
            let reply = Ok(Reply::Changed { app, copies: 3, changed: true });
            self.cx.emit(Effect::Reply { request, reply });
            return Ok(());
        }
        self.requests.next_token += 1;
        let token = self.requests.next_token;
        let done_ms = self.cx.now().ms + COPIES_MS;
        let id = change.hex().into();
        self.requests.pending.push(PendingChange {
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

    /// Checks that a change fits in this peer's storage quota and in one record. A large change is tried on a copy of
    /// the document.
    fn fits(&self, app: &AppId, edit: &Edit) -> Result<(), RequestError> {
        let written = self.state.ledger().owner(&self.cx.me()).map_or(0, |own| own.bytes);
        if written > CHANGED_BYTES_MAX && !matches!(edit, Edit::Delete) {
            return Err(RequestError::Invalid(format!(
                "this peer's records take {} MiB, close to the limit of {} MiB per peer; send the change to \
                     another peer",
                written >> 20,
                HELD_BYTES_MAX >> 20
            )));
        }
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
        let known = self.state.documents().get(app).map(|document| Document::clone(document));
        let mut trial = known.unwrap_or_else(|| Document::new(app.clone()));
        let bytes =
            trial.edit(EditorId::new(&self.cx.me(), self.cx.config().seed), edit).map_or(0, |change| change.len());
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

    /// Handles own records that became durable: sends changes to their copy holders, and replies to joining peers.
    pub(super) fn handle_durable(&mut self, stored: &[Arc<Stored>]) {
        self.gossip.track_tombstones(&self.cx, stored);
        for one in stored.iter().filter(|one| one.record.key.kind == Kind::CHANGE) {
            let Some(at) = self.requests.pending.iter().position(|c| c.copies == 0 && c.id == one.record.key.id) else {
                continue;
            };
            let asked = self.copy_holders();
            let pending = &mut self.requests.pending[at];
            pending.copies = 1;
            pending.asked = asked.clone();
            let token = pending.token;
            for peer in asked {
                self.cx.send(peer, Message::Keep { token, records: vec![one.clone()] });
            }
        }
        self.cluster.reply_to_admitted(&mut self.cx, &self.state);
    }

    /// Chooses two random peers to hold copies, preferring linked peers.
    pub(super) fn copy_holders(&mut self) -> Vec<PeerId> {
        let mut peers: Vec<PeerId> = self.gossip.links().filter(|peer| self.can_hold_copies(peer)).collect();
        if peers.len() < COPIES {
            peers = self.cluster.members().live().filter(|peer| self.can_hold_copies(peer)).collect();
        }
        while peers.len() > COPIES {
            let at = (self.cx.draw() % peers.len() as u64) as usize;
            peers.swap_remove(at);
        }
        peers
    }

    pub(super) fn can_hold_copies(&self, peer: &PeerId) -> bool {
        let is_away = self.state.index().machines.get(peer).is_some_and(|machine| machine.restarting_until.is_some());
        *peer != self.cx.me() && self.cluster.members().state(peer) == State::Alive && !is_away
    }

    pub(super) fn handle_copy_ack(&mut self, from: PeerId, token: u64, applicable: bool) {
        let Some(pending) = self.requests.pending.iter_mut().find(|c| c.token == token && c.asked.contains(&from))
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
        let changes = self.state.index().changes_of(&pending.app);
        let records: Vec<Arc<Stored>> =
            changes.filter_map(|(owner, key)| self.state.ledger().get(owner, key)).cloned().collect();
        if records.iter().map(|one| one.record.size()).sum::<usize>() > COPY_BYTES_MAX {
            // The history does not fit in one message. Anti-entropy delivers it.
            return self.gossip.request_sync(from);
        }
        self.cx.send(from, Message::Keep { token, records });
    }
}

#[cfg(test)]
mod tests;
