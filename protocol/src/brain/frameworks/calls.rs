//! Forwards this peer's framework calls to their leaders, and answers the calls that arrive at a leader.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::Frameworks;
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::journals::{self, Deferred, Journals};
use crate::brain::resources;
use crate::brain::steward::Steward;
use crate::effect::{Reply, RequestError};
use crate::framework::limits::{CALL_BYTES_MAX, FRAMEWORKS_MAX};
use crate::framework::{Admitted, Call, Caller, Op, Outcome, Refusal, Table};
use crate::ledger::Edit;
use crate::model::access::Scope;
use crate::model::app::is_dns_label;
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::PROTOCOL_SAFETY;
use crate::wire::framework::Body;

/// The interval at which an unanswered call is repeated grows within this range, in ms. The leader may be overloaded.
const RESEND_MS: (u64, u64) = (500, 4_000);
/// How long a call is repeated, in ms. It covers the detection of a dead leader and its succession.
const CALL_MS: u64 = 20_000;
/// How long a result waits for this peer's table to include the call, in ms.
const VISIBLE_MS: u64 = 2_000;
/// The maximum number and total size of the calls of one namespace that wait at this peer.
const WAITING_MAX: usize = 512;
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Minimum interval between reports of a contact to the leader, in ms.
const TOUCH_MS: u64 = 300;
/// The number of calls without an effect that a leader remembers.
const FRUITLESS_MAX: usize = 256;

/// A call from a client of this peer.
#[derive(Debug)]
struct Waiting {
    request: u64,
    app: AppId,
    by: Scope,
    call: Arc<Call>,
    bytes: usize,
    /// The head stream when the call was sent last. A new leader gets it at once.
    stream: Option<u32>,
    again_ms: u64,
    until_ms: u64,
    /// The leader's result, with the stream and the segment that include the call.
    result: Option<(Outcome, (u32, u64))>,
}

/// The calls that wait for their results.
#[derive(Debug, Default)]
pub(super) struct Calls {
    waiting: BTreeMap<u64, Waiting>,
    /// No call is due before this monotonic time, in ms.
    due_ms: Option<u64>,
}

impl Calls {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.due_ms
    }
}

/// The results of a leader's last calls that had no effect, and that the journal therefore does not name. A delayed copy
/// of such a call must not take effect after the client has had its response.
#[derive(Debug, Default)]
pub(super) struct FruitlessCalls(VecDeque<(u64, Result<u32, Refusal>)>);

impl FruitlessCalls {
    fn result_of(&self, id: u64) -> Option<Result<u32, Refusal>> {
        self.0.iter().find(|(call, _)| *call == id).map(|(_, result)| result.clone())
    }

    fn remember(&mut self, id: u64, result: Result<u32, Refusal>) {
        self.0.truncate(FRUITLESS_MAX - 1);
        self.0.push_front((id, result));
    }
}

fn refusal_of(error: RequestError) -> Refusal {
    match error {
        RequestError::NotFound(what) => Refusal::NotFound(what),
        RequestError::Invalid(message) => Refusal::Invalid(message),
        RequestError::Denied(message) => Refusal::Denied(message),
        RequestError::Busy => Refusal::Busy(error.to_string()),
    }
}

impl Frameworks {
    /// Handles a client's call.
    pub(in crate::brain) fn call_framework(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        request: u64,
        by: &Scope,
        name: &str,
        call: Call,
    ) {
        let app = AppId::of_framework(&by.namespace, name);
        if call == Call::Touch {
            let outcome = touch(env, journals, &app);
            return reply(env, request, outcome);
        }
        let bytes = encode(&call).len();
        if let Err(refusal) = self.check_call(env, &app, &call, bytes) {
            return reply(env, request, Outcome::Refused(refusal));
        }
        journals.note_contact(env, &app);
        let (id, now) = (env.cx.draw(), env.cx.now().ms);
        let (by, call, until_ms) = (by.clone(), Arc::new(call), now + CALL_MS);
        let waiting = Waiting { request, app, by, call, bytes, stream: None, again_ms: now, until_ms, result: None };
        self.calls.waiting.insert(id, waiting);
        self.forward_call(env, id);
    }

    /// Makes the checks that need no leader.
    fn check_call(&self, env: &mut Env, app: &AppId, call: &Call, bytes: usize) -> Result<(), Refusal> {
        if !is_dns_label(&app.name) {
            return Err(Refusal::Invalid(
                "a framework's name must be 1 to 63 lower-case letters, digits and inner hyphens".into(),
            ));
        }
        call.validate()?;
        if bytes > CALL_BYTES_MAX {
            return Err(Refusal::Invalid(format!("the call is larger than {} KiB; split it", CALL_BYTES_MAX >> 10)));
        }
        let current = newest_epoch(env, app);
        if let Some(given) = call.epoch().filter(|given| *given < current) {
            let is_open = env.state.table(app).is_some_and(Table::is_open);
            let gone = || Refusal::NotFound(format!("framework {}", app.name));
            return Err(if is_open { Refusal::StaleEpoch { given, current } } else { gone() });
        }
        let others = self.calls.waiting.values().filter(|one| one.app.namespace == app.namespace);
        let (count, all_bytes) = others.fold((0, bytes), |(count, all), one| (count + 1, all + one.bytes));
        if count >= WAITING_MAX || all_bytes > WAITING_BYTES_MAX {
            return Err(refusal_of(RequestError::Busy));
        }
        if matches!(call, Call::Open { epoch: None, .. }) {
            check_opening(env, app)?;
            env.require_protocol(PROTOCOL_SAFETY, "the framework API").map_err(refusal_of)?;
        }
        Ok(())
    }

    fn forward_call(&mut self, env: &mut Env, id: u64) {
        let Some(Waiting { app, .. }) = self.calls.waiting.get(&id) else { return };
        let (leader, stream) = (env.steward_of(app), head_stream(env, app));
        let now = env.cx.now().ms;
        let Calls { waiting, due_ms } = &mut self.calls;
        let Some(waiting) = waiting.get_mut(&id) else { return };
        let waited_ms = (now + CALL_MS).saturating_sub(waiting.until_ms);
        let again_ms = now + (waited_ms / 2).clamp(RESEND_MS.0, RESEND_MS.1).max(env.wait_for_all_ms(0, 4));
        (waiting.stream, waiting.again_ms) = (stream, again_ms);
        *due_ms = Some(due_ms.map_or(again_ms, |due_ms| due_ms.min(again_ms)));
        let (app, body) = (waiting.app.clone(), Body::Call { id, by: waiting.by.clone(), call: waiting.call.clone() });
        leader.into_iter().for_each(move |leader| journals::send_about(env, leader, &app, body.clone()));
    }

    pub(super) fn handle_result(&mut self, env: &mut Env, id: u64, outcome: Outcome, position: Option<(u32, u64)>) {
        let now = env.cx.now().ms;
        let Some(waiting) = self.calls.waiting.get(&id) else { return };
        match position.filter(|position| !includes(env, &waiting.app, *position)) {
            Some(position) => {
                if let Some(waiting) = self.calls.waiting.get_mut(&id).filter(|one| one.result.is_none()) {
                    (waiting.result, waiting.until_ms) =
                        (Some((outcome, position)), now + env.wait_for_all_ms(VISIBLE_MS, 12));
                }
            }
            None => self.finish_call(env, id, outcome),
        }
    }

    fn finish_call(&mut self, env: &mut Env, id: u64, outcome: Outcome) {
        if let Some(waiting) = self.calls.waiting.remove(&id) {
            reply(env, waiting.request, outcome);
        }
    }

    /// Replies to the calls that have become visible or timed out, and repeats the others when that is due.
    pub(super) fn calls_tick(&mut self, env: &mut Env, has_changes: bool) {
        let now = env.cx.now().ms;
        if !has_changes && self.calls.due_ms.is_none_or(|due_ms| now < due_ms) {
            return;
        }
        let (mut finished, mut repeated) = (Vec::new(), Vec::new());
        for (id, waiting) in &self.calls.waiting {
            let is_late = waiting.until_ms <= now;
            match &waiting.result {
                Some((outcome, position)) if is_late || includes(env, &waiting.app, *position) => {
                    finished.push((*id, outcome.clone()));
                }
                Some(_) => {}
                None if is_late => finished.push((*id, Outcome::Refused(Refusal::TimedOut))),
                None if waiting.again_ms <= now || waiting.stream != head_stream(env, &waiting.app) => {
                    repeated.push(*id)
                }
                None => {}
            }
        }
        finished.into_iter().for_each(|(id, outcome)| self.finish_call(env, id, outcome));
        repeated.into_iter().for_each(|id| self.forward_call(env, id));
        let due = |one: &Waiting| if one.result.is_some() { one.until_ms } else { one.again_ms.min(one.until_ms) };
        self.calls.due_ms = self.calls.waiting.values().map(due).min();
    }

    /// Handles a forwarded call. A peer that does not lead the framework yet stays silent, and the sender repeats it.
    pub(super) fn handle_call(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        steward: &mut Steward,
        from: PeerId,
        app: &AppId,
        (id, by, call): (u64, &Scope, &Call),
    ) {
        journals.note_contact(env, app);
        if env.steward_of(app) != Some(env.cx.me()) || by.namespace != app.namespace || call.validate().is_err() {
            return;
        }
        if !self.leaders.contains_key(app) {
            let opens = matches!(call, Call::Open { epoch: None, .. });
            if !opens && !env.state.table(app).is_some_and(Table::is_open) && !self.is_unsettled(env, app) {
                let outcome = Outcome::Refused(Refusal::NotFound(format!("framework {}", app.name)));
                return journals::send_about(env, from, app, Body::Result { id, outcome, position: None });
            }
            if !opens || !self.lead_for_opening(env, journals, steward, app) {
                return;
            }
        }
        // The epoch may be in a stream that is not merged yet.
        let Some(table) = env.state.table(app) else { return };
        if call.epoch().is_some_and(|given| given > table.epoch()) && newest_epoch(env, app) > table.epoch() {
            return;
        }
        let outcome = match table.header().calls.contains(&id) {
            true if matches!(call, Call::Open { epoch: None, .. }) && table.session().call != id => {
                Err(Refusal::Conflict("another process has taken the framework over in the meantime".into()))
            }
            true => Ok(0),
            false => self.perform_once(env, journals, app, id, by, call),
        };
        journals.note_contact(env, app);
        let Some(table) = env.state.table(app) else { return };
        let outcome = outcome.map(|created| {
            let workers = if let Call::Group { name, .. } = call { table.workers(name) } else { Vec::new() };
            let workers = workers.into_iter().map(|(_, task)| task.id.clone()).collect();
            Outcome::Accepted { epoch: table.epoch(), created, workers }
        });
        // A refusal waits too. It may rest on operations that are lost with this leader.
        journals.defer(env, app, Deferred::Result { to: from, id, outcome: outcome.unwrap_or_else(Outcome::Refused) });
    }

    /// Performs a call that the journal does not name, unless an earlier copy of it had no effect.
    fn perform_once(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        app: &AppId,
        id: u64,
        by: &Scope,
        call: &Call,
    ) -> Result<u32, Refusal> {
        if let Some(result) = self.leaders.get(app).and_then(|leader| leader.fruitless.result_of(id)) {
            return result;
        }
        let result = self.perform_call(env, journals, app, id, by, call);
        let is_named = env.state.table(app).is_some_and(|table| table.header().calls.back() == Some(&id));
        if let Some(leader) = self.leaders.get_mut(app).filter(|_| !is_named) {
            leader.fruitless.remember(id, result.clone());
        }
        result
    }

    /// Appends a call to the journal. Returns the number of new tasks.
    fn perform_call(
        &mut self,
        env: &mut Env,
        journals: &mut Journals,
        app: &AppId,
        id: u64,
        by: &Scope,
        call: &Call,
    ) -> Result<u32, Refusal> {
        let (wall, incarnation) = (env.majority_now().wall, env.state.incarnation(&app.namespace));
        let caller = Caller { call: id, user: &by.user, leader: env.cx.me(), wall, incarnation };
        let Some(table) = env.state.table(app) else { return Err(Refusal::TimedOut) };
        let Admitted { ops, templates, created } = table.admit(&app.name, call, caller)?;
        // A task can replace its template's command, so the caller needs the role that the template grants.
        let submitted = ops.iter().filter_map(|op| if let Op::Submit(_, name, ..) = op { Some(name) } else { None });
        let role = submitted.filter_map(|name| templates.get(name).or(table.template(name))?.api).max();
        if let Some(role) = role.filter(|role| *role > by.role) {
            return Err(Refusal::Denied(format!(
                "the template has the API role {role}, which is above your role {}",
                by.role
            )));
        }
        let given = if let Call::Open { priority, .. } = call { *priority } else { None };
        let priority = given.or(table.session().priority);
        let service = |(name, template): (String, Arc<ServiceSpec>)| {
            (name, ServiceSpec { priority: priority.unwrap_or(template.priority), ..ServiceSpec::clone(&template) })
        };
        let services: BTreeMap<_, _> = templates.into_iter().map(service).collect();
        if created > 0 || !services.is_empty() {
            journals::check_write_budget(env, &app.namespace)?;
        }
        if !services.is_empty() {
            let spec = AppSpec { services, single_run: false };
            resources::port_clash(env, app, &spec).map_or(Ok(()), |clash| Err(Refusal::Invalid(clash)))?;
            resources::check_policy(env, by, app, &Edit::Spec(spec.clone())).map_err(refusal_of)?;
            resources::raise_floor_for_api(env, &spec);
        }
        if ops.is_empty() {
            return Ok(0);
        }
        let stops = ops.iter().any(|op| matches!(op, Op::Kill(..) | Op::Session(_)));
        journals.append(env, app, ops.into_iter().chain([Op::Call(id)]));
        match call {
            Call::Open { epoch: None, .. } => note_framework(env, app, format!("{} opened it", by.user)),
            Call::Close { .. } => note_framework(env, app, format!("{} closed it", by.user)),
            _ => {}
        }
        if stops {
            self.request_sweep(app);
        }
        Ok(created)
    }
}

fn reply(env: &mut Env, request: u64, outcome: Outcome) {
    env.cx.emit(Action::Reply { request, reply: Ok(Reply::Framework(outcome)) });
}

fn touch(env: &mut Env, journals: &mut Journals, app: &AppId) -> Outcome {
    let Some(epoch) = env.state.table(app).filter(|table| table.is_open()).map(Table::epoch) else {
        return Outcome::Refused(Refusal::NotFound(format!("framework {}", app.name)));
    };
    if journals.contact_ms(app).is_none_or(|contact_ms| contact_ms + TOUCH_MS <= env.cx.now().ms) {
        journals.note_contact(env, app);
        env.steward_of(app).into_iter().for_each(|leader| journals::send_about(env, leader, app, Body::Touch));
    }
    Outcome::Accepted { epoch, created: 0, workers: Vec::new() }
}

/// The highest epoch that a client of a framework may have received.
pub(crate) fn newest_epoch(env: &Env, app: &AppId) -> u64 {
    let tables = env.state.journals().get(app).into_iter().flat_map(|journal| journal.tables());
    tables.map(|(stream, _)| stream.confirmed.epoch).chain(env.state.table(app).map(Table::epoch)).max().unwrap_or(0)
}

fn check_opening(env: &Env, app: &AppId) -> Result<(), Refusal> {
    let is_open = |app: &AppId| env.state.table(app).is_some_and(Table::is_open);
    if is_open(app) {
        return Ok(());
    }
    resources::existing_namespace(env, &app.namespace).map_err(refusal_of)?;
    if env.state.app_named(&app.namespace, &app.name).is_some() {
        return Err(Refusal::Conflict(format!("an app is named {}; give the framework another name", app.name)));
    }
    let open = env.state.journals().keys().filter(|other| other.namespace == app.namespace && is_open(other));
    if open.count() >= FRAMEWORKS_MAX {
        return Err(Refusal::Busy(format!(
            "a namespace can have {FRAMEWORKS_MAX} open frameworks; remove one with `rialto framework rm`"
        )));
    }
    Ok(())
}

fn head_stream(env: &Env, app: &AppId) -> Option<u32> {
    env.state.table(app).map(|table| table.header().stream)
}

/// Whether this peer's table includes a segment of a stream.
fn includes(env: &Env, app: &AppId, (stream, segment): (u32, u64)) -> bool {
    let Some((head, table)) = env.state.journals().get(app).and_then(|journal| journal.head()) else {
        return false;
    };
    let earlier = || table.header().ancestors.get(&stream).map_or(0, |ancestor| ancestor.segment);
    segment <= if table.header().stream == stream { head.applied } else { earlier() }
}

pub(super) fn note_framework(env: &mut Env, app: &AppId, text: String) {
    env.note_in(&app.namespace, "framework", app.name.clone(), format!("framework {}: {text}", app.name));
}
