//! Decides which single runs and claims stay out of the ledger, and routes this peer's records of an app accordingly.
//!
//! The component `confined` does the rest.

use std::sync::Arc;

use super::Env;
use crate::base::codec::encode;
use crate::base::ids::{AppId, BidId, PeerId};
use crate::base::injected_bug::ConfinementBug;
use crate::brain::context::Urgency;
use crate::brain::state::{Applied, Stage};
use crate::ledger::record::{Kind, Record, RecordKey, SCHEMA};
use crate::model::{AppSpec, Claim, Condition, Mode, OnLost, ServiceSpec, port_variable};
use crate::placement::score::Demand;
use crate::wire::PROTOCOL_POOL;
use crate::wire::runs::RunMessage;

/// A machine publishes a confined run or claim that has no recorded result after this time, in ms.
pub(in crate::brain) const PUBLISH_MS: u64 = 10_000;
/// In a smaller cluster, a run's holders would be too large a part of all peers to save anything.
const MEMBERS_MIN: usize = 16;
/// The whole cluster replicates one change of a single run in this time, in ms. A run has two.
const CHANGE_MS: u64 = 250;
/// The same for one task of a job or a framework.
const TASK_MS: u64 = 100;
/// A burst may get this far ahead of that rate, in ms. Over the same time again, the confined share rises to all runs.
const BURST_MS: u64 = 50_000;
/// The most that a burst counts against later runs, in ms.
const AHEAD_MS_MAX: u64 = 600_000;
/// The maximum size of a confined run's spec, in bytes. Its records then fit into one frame.
const SPEC_BYTES_MAX: usize = 8 << 10;
/// The number of holders that are ranked by the run's ID, starting with its steward, and that are ranked by its name.
const HOLDERS_EACH: usize = 2;
/// The rankings may name the same peers, but a change needs this many copies.
const HOLDERS_MIN: usize = 3;
/// An announcement of confined runs is renewed after the first time, and lasts for the second, in ms.
const ANNOUNCEMENT_MS: (u64, u64) = (600_000, 7_200_000);

/// The rate at which batch work enters the ledger. All peers see the same records, so they agree on it without a message.
#[derive(Debug, Default)]
pub(in crate::brain) struct Confinement {
    /// The monotonic time at which the allowed rate catches up with the changes so far, in ms.
    caught_up_ms: u64,
    /// The simulator confines runs and claims whatever their rate and the cluster's size.
    pub is_forced: bool,
    pub bug: Option<ConfinementBug>,
}

/// Whether no other machine needs to know a task in order to reach it, count it or keep its data.
fn is_self_contained(service: &ServiceSpec) -> bool {
    let options = service.container.options();
    let is_independent =
        service.mode == Mode::Replicated && service.schedule.is_none() && service.guard().is_none() && !service.gang;
    let is_unreachable = port_variable::entries(&service.ports).is_empty()
        && service.networks.is_empty()
        && service.membership.is_default()
        && service.api.is_none()
        && service.options().routes.is_empty();
    let is_plain = options.base_service.is_none() && !options.has_system_mark() && !options.build;
    let is_uncounted = !service.is_spare() && !Demand::of(&service.need()).wants_gpus();
    is_independent && is_unreachable && is_plain && is_uncounted && service.container.mounts.volumes.is_empty()
}

/// Whether the claims of a deployed app may be confined. Its tasks must not need each other while they run. They must
/// also be repeatable after a loss, because the holders keep their copies only in memory.
pub(in crate::brain) fn is_plain_job(spec: &AppSpec) -> bool {
    let is_plain = |service: &ServiceSpec| {
        service.is_batch()
            && is_self_contained(service)
            && !service.container.network.sidecar
            && service.depends_on.values().all(|condition| *condition == Condition::ServiceCompletedSuccessfully)
            && service.on_lost == OnLost::Replace
            && service.lost_after_ms.is_none()
    };
    !spec.single_run && spec.services.values().all(is_plain)
}

impl Env {
    /// Confines a new single run if the cluster is large and busy, and the run allows it.
    pub(in crate::brain) fn confine_if_busy(&mut self, app: &AppId, spec: &AppSpec) {
        let is_wanted = app.is_drawn() && self.is_busy(app.generation.into()) && self.may_confine(app, spec);
        if !is_wanted || !self.announce_confinement() {
            return;
        }
        let (holders, incarnation) = (self.holders_for(app), self.state.incarnation(&app.namespace));
        let run = self.state.confined_mut().open(app, Stage::Confined, incarnation, self.cx.now());
        holders.into_iter().chain([self.cx.me()]).for_each(|peer| _ = run.add_holder(peer));
        let mut others = self.peers.members().live();
        while run.holders.len() < HOLDERS_MIN
            && let Some(peer) = others.next()
        {
            run.add_holder(peer);
        }
    }

    /// Lets a machine confine the claims of the award that follows. The caller has checked the app's spec.
    pub(in crate::brain) fn confine_award(&mut self, machine: PeerId, bid: BidId) {
        if self.is_busy(u32::from_le_bytes(bid.0.as_chunks().0[0]).into()) && self.announce_confinement() {
            self.cx.send(machine, RunMessage::ConfineClaims { bid });
        }
    }

    /// Makes all peers look for work outside the ledger. Returns `false` if an older member rules that out.
    fn announce_confinement(&mut self) -> bool {
        let has_floor = self.state.floor().is_some_and(|floor| floor.protocol >= PROTOCOL_POOL);
        if !has_floor && self.require_protocol(PROTOCOL_POOL, "confining short tasks").is_err() {
            return false;
        }
        let wall = self.majority_now().wall;
        if self.state.confined().announced_at.is_none_or(|at| wall.saturating_sub(at) > ANNOUNCEMENT_MS.0) {
            self.write_and_apply(Kind::CONFINEMENT, "", Some(encode(&wall)), Urgency::Now);
        }
        true
    }

    /// Whether batch work exceeds the rate that the ledger takes. A hard threshold would let all peers replicate their
    /// work in the same moment, so a `random` number raises it. With 0, the result is whether any work is confined.
    fn is_busy(&self, random: u64) -> bool {
        let ahead_ms = self.confinement.caught_up_ms.saturating_sub(self.cx.now().ms);
        self.confinement.is_forced
            || ahead_ms > BURST_MS + random % BURST_MS && self.peers.members().live_count() >= MEMBERS_MIN
    }

    fn may_confine(&self, app: &AppId, spec: &AppSpec) -> bool {
        let is_one_task =
            |service: &ServiceSpec| service.is_batch() && service.replicas == 1 && service.container.mounts.is_none();
        spec.services.len() == 1
            && spec.services.values().all(|service| is_self_contained(service) && is_one_task(service))
            && !self.counts_tasks_of(&app.namespace)
            && encode(spec).len() <= SPEC_BYTES_MAX
    }

    /// Whether the cluster is busy enough to confine claims, and their namespace allows it.
    pub(in crate::brain) fn wants_confined_claims(&self, app: &AppId) -> bool {
        self.is_busy(0) && !self.counts_tasks_of(&app.namespace)
    }

    /// Whether other peers need every claim of a namespace: for its quota, for fair share while another namespace waits,
    /// or to size a machine pool while any task waits.
    fn counts_tasks_of(&self, namespace: &str) -> bool {
        let index = self.state.index();
        let has_pools = || index.pools.iter().next().is_some();
        self.has_quota(namespace) || index.queues.namespaces().any(|waiting| *waiting != namespace || has_pools())
    }

    /// Whether the claims of a framework's template may be confined. A driver in the cluster must know their addresses.
    pub(in crate::brain) fn is_plain_template(&self, app: &AppId, service: &ServiceSpec) -> bool {
        self.state.table(app).is_some_and(|table| table.session().driver.is_none()) && is_self_contained(service)
    }

    /// Whether machines may have claims of a deployed app or a framework that are not in the ledger.
    pub(in crate::brain) fn may_have_confined_claims(&self, app: &AppId) -> bool {
        let document = || self.state.documents().get(app);
        self.confines_runs()
            && (app.is_framework() || document().is_some_and(|one| !one.deleted && is_plain_job(&one.spec)))
    }

    /// How much longer than usual a new steward waits, in ms. By then, the claims that the previous steward had
    /// confined are in the ledger, or their results are. A framework's journal names its claims, so it need not wait.
    pub(in crate::brain) fn confined_settling_ms(&self, app: &AppId) -> u64 {
        let waits = !app.is_framework() && self.confinement.bug != Some(ConfinementBug::PlaceEarly);
        if waits && self.may_have_confined_claims(app) { PUBLISH_MS } else { 0 }
    }

    /// Whether a namespace has a limit or a guarantee, against which every peer counts its tasks.
    pub(in crate::brain) fn has_quota(&self, namespace: &str) -> bool {
        let quota = self.state.index().namespaces.get(namespace).map(|namespace| &namespace.quota);
        quota.is_some_and(|quota| !quota.limit.0.is_empty() || !quota.guaranteed.0.is_empty())
    }

    /// Counts a change of a single run that has entered the ledger.
    pub(in crate::brain) fn count_replicated(&mut self) {
        self.count_ms(CHANGE_MS);
    }

    /// Counts the batch work in a record that another peer has just written.
    pub(super) fn count_pushed(&mut self, applied: &Applied) {
        if matches!(applied, Applied::Document { app, .. } if app.is_drawn()) {
            self.count_replicated();
        }
        let new = applied.claims().iter().filter(|change| change.before.is_none());
        let tasks = new.filter(|change| change.after.as_ref().is_some_and(|claim| self.is_batch_task(claim))).count();
        self.count_ms(TASK_MS * tasks as u64);
    }

    fn is_batch_task(&self, claim: &Claim) -> bool {
        let app = &claim.task.app;
        // A claim can arrive before its document. Most such claims belong to jobs, because those are the most frequent.
        let service = || self.state.documents().get(app).and_then(|one| one.spec.services.get(&claim.task.service));
        app.is_framework() || !app.is_drawn() && service().is_none_or(ServiceSpec::is_batch)
    }

    fn count_ms(&mut self, ms: u64) {
        let (now_ms, caught_up_ms) = (self.cx.now().ms, &mut self.confinement.caught_up_ms);
        *caught_up_ms = (now_ms.max(*caught_up_ms) + ms).min(now_ms + AHEAD_MS_MAX);
    }

    /// Whether other peers may hold runs or claims that are not in the ledger.
    pub(crate) fn confines_runs(&self) -> bool {
        let announced_at = self.state.confined().announced_at;
        announced_at.is_some_and(|at| self.majority_now().wall.saturating_sub(at) < ANNOUNCEMENT_MS.1)
    }

    /// The peers that must hold a run: its steward, the steward's successor, and those that a lookup of its name asks.
    pub(in crate::brain) fn holders_for(&self, app: &AppId) -> Vec<PeerId> {
        let by_name = self.ranked_by_name(&app.namespace, &app.name, HOLDERS_EACH);
        [self.assignment.highest(app.ring(), HOLDERS_EACH), by_name].concat()
    }

    /// The eligible peers with the highest weights for the name of an app.
    pub(in crate::brain) fn ranked_by_name(&self, namespace: &str, name: &str, count: usize) -> Vec<PeerId> {
        let any_generation = AppId { namespace: namespace.into(), name: name.into(), generation: 0 };
        self.assignment.highest(any_generation.ring(), count)
    }

    /// Whether a record is in the ledger, or this peer is writing it there.
    pub(in crate::brain) fn is_replicated(&self, owner: &PeerId, key: &RecordKey) -> bool {
        self.state.ledger().get(owner, key).is_some() || *owner == self.cx.me() && self.cx.writer().is_writing(key)
    }

    /// Writes a change, claim or event of an app, which the caller has applied. It goes to the ledger, or to the holders
    /// of a confined run.
    pub(in crate::brain) fn write_for_app(
        &mut self,
        app: &AppId,
        kind: Kind,
        id: &str,
        value: Vec<u8>,
        urgency: Urgency,
    ) {
        let (me, now) = (self.cx.me(), self.cx.now());
        let key = self.state.is_confined(app).then(|| RecordKey { kind, id: id.into() });
        let Some(key) = key.filter(|key| !self.is_replicated(&me, key)) else {
            if kind == Kind::CHANGE && app.is_drawn() {
                self.count_replicated();
            }
            return self.cx.write(kind, id, Some(value), urgency);
        };
        self.cx.charge_payer(value.len());
        let confined = self.state.confined_mut();
        let Some(run) = confined.get_mut(app) else { return };
        // The clock orders the versions even if this disk has lost one.
        let seq = run.version(&me, &key).map_or(0, |seq| seq.saturating_add(1)).max(now.wall);
        run.stage = Stage::Confined;
        run.add_holder(me);
        run.begin_round(me);
        confined
            .put(app, Arc::new(Record { owner: me, key, seq, stamp: now.wall, schema: SCHEMA, value: Some(value) }));
        self.save_run(app, urgency);
    }

    /// Has a commit store a confined run. Messages about the run wait for it.
    pub(in crate::brain) fn save_run(&mut self, app: &AppId, urgency: Urgency) {
        let confined = self.state.confined_mut();
        confined.unsaved.insert(app.clone());
        confined.touch(app);
        self.cx.promise_write(urgency);
    }

    /// Moves a run to the ledger before the next commit, if it is confined.
    pub(in crate::brain) fn publish_run(&mut self, app: &AppId) {
        let confined = self.state.confined_mut();
        if let Some(run) = confined.get_mut(app).filter(|run| run.stage == Stage::Confined) {
            run.progress.must_publish = true;
            confined.touch(app);
        }
    }

    /// Makes a machine a holder of a confined run, ahead of an award. If the message is lost, the machine writes its
    /// claim to the ledger.
    pub(in crate::brain) fn introduce_run(&mut self, app: &AppId, machine: PeerId) {
        let (me, confined) = (self.cx.me(), self.state.confined_mut());
        let Some(run) = confined.get_mut(app).filter(|run| run.stage == Stage::Confined && machine != me) else {
            return;
        };
        run.add_holder(machine);
        confined.outdated.insert(app.clone());
        let run = Arc::new(self.state.run_state(app, me));
        self.cx.send(machine, RunMessage::HoldRun { run, round: None, is_old: true });
    }
}
