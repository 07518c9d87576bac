//! This machine's side of a preparation: earmarks capacity for a replacement, and has the executor obtain its image,
//! secrets and mounts.
//!
//! Nothing here is durable. The steward repeats its request, and a preparation expires when the requests end.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Agent;
use super::claims::{decline_unconfirmed, has_too_many_volumes};
use crate::action::Action;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId, TaskId};
use crate::brain::env::{Env, Signal};
use crate::brain::{rules, volumes};
use crate::effect::BadInput;
use crate::market::bidder::{Images, LocalClaim};
use crate::model::container::unallowed;
use crate::model::{Claim, ServiceSpec, TaskSpec};
use crate::wire::Message;
use crate::wire::market::{Award, DeclineReason, Slot, Solicit};
use crate::wire::prepare::{Prepare, PrepareStatus, Prepared};

/// How long a preparation lasts after the last request, in ms. It covers a change of steward.
const LIFETIME_MS: u64 = 15_000;
/// How long a preparation waits for the change that it belongs to, in ms.
const CHANGE_MS: u64 = 5_000;
/// Maximum number of preparations on one machine.
const PREPARATIONS_MAX: usize = 4_096;

/// The replacements that this machine is preparing.
#[derive(Debug, Default)]
pub(super) struct LocalPreparations {
    tasks: BTreeMap<TaskId, LocalPreparation>,
    /// The executor's jobs. Tasks of one revision that are requested together share a job.
    jobs: BTreeMap<ClaimId, Job>,
}

#[derive(Debug)]
struct LocalPreparation {
    steward: PeerId,
    request: u64,
    revision: u64,
    job: ClaimId,
    in_place: bool,
    /// Whether a conversion of a volume will stop the old task. The replacement then starts after that, in one restart.
    awaits_conversion: bool,
    /// The claims of other services that must end first.
    after: Vec<ClaimId>,
    /// When this revision was first requested.
    since_ms: u64,
    until_ms: u64,
}

#[derive(Debug)]
struct Job {
    /// The app, service and revision.
    of: (AppId, String, u64),
    is_done: bool,
    /// A job outlives the claim that follows it, so the executor keeps the image until the task has started.
    until_ms: u64,
}

impl LocalPreparations {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.tasks.values().map(|one| one.until_ms).chain(self.jobs.values().map(|job| job.until_ms)).min()
    }
}

impl Agent {
    /// Handles a steward's request to prepare a replacement, or its repetition.
    pub(in crate::brain) fn handle_prepare(&mut self, env: &mut Env, steward: PeerId, prepare: &Prepare) {
        let Prepare { solicit, award, .. } = prepare;
        let [slot] = &award.slots[..] else { return env.cx.report(Some(steward), BadInput::Malformed) };
        let task = TaskId { app: solicit.app.clone(), service: solicit.service.clone(), slot: slot.slot.clone() };
        let is_replacement = |mine: &LocalClaim| {
            // A task that is too small is replaced at its own revision.
            let is_new = mine.claim.revision == award.revision && mine.claim.id != prepare.replaces;
            is_new && mine.claim.task == task
        };
        if self.bidder.live_named(&task.app.namespace, &task.app.name).any(is_replacement) {
            // The request was overtaken by the award.
            return;
        }
        self.outgoing.remember(env, &task);
        let request = solicit.auction;
        self.withhold_from_replacement(env, &task, prepare);
        let earmarked = self.bidder.bind_selected_gpus(solicit).and_then(|bound| match bound {
            Some(solicit) => self.earmark_for(env, &task, &build!(Prepare { solicit, ..prepare.clone() })),
            None => self.earmark_for(env, &task, prepare),
        });
        self.bidder.held_back.0.clear();
        let (status, after) = match earmarked {
            Ok((in_place, after)) => {
                let (revision, until_ms) = (award.revision, env.cx.now().ms + LIFETIME_MS);
                let (job, is_done) = self.job_for(env, &task, award, until_ms);
                let earlier = self.preparations.tasks.get(&task).filter(|earlier| earlier.revision == revision);
                let since_ms = earlier.map_or(env.cx.now().ms, |earlier| earlier.since_ms);

                // The request can overtake its change, and only the change tells whether a volume is converted.
                let awaits_change = !solicit.volumes.is_empty()
                    && !knows_revision(env, &task, revision)
                    && env.cx.now().ms < since_ms + CHANGE_MS;
                if awaits_change {
                    env.signal(Signal::SyncWanted(steward));
                }

                let awaits_conversion = awaits_change || volumes::is_converting(env, &solicit.volumes);
                let preparation = LocalPreparation {
                    steward,
                    request,
                    revision,
                    job,
                    in_place,
                    awaits_conversion,
                    after: after.clone(),
                    since_ms,
                    until_ms,
                };
                self.preparations.tasks.insert(task.clone(), preparation);
                (
                    if is_done && !awaits_conversion {
                        PrepareStatus::Ready { in_place }
                    } else {
                        PrepareStatus::Pending
                    },
                    after,
                )
            }
            Err(reason) => {
                self.end_preparation(&task);
                (PrepareStatus::Declined(reason), Vec::new())
            }
        };
        env.cx.send(steward, Message::Prepared(build!(Prepared { task, request, status, after })));
    }

    /// Obtains what a task needs at its steward's request, and earmarks nothing.
    pub(in crate::brain) fn prefetch(&mut self, env: &mut Env, steward: &PeerId, task: &TaskId) {
        let Some(service) = env.state.desired_service(&task.app, &task.service) else { return };
        if env.is_plausible_steward(&task.app, steward)
            && unallowed(&service.container.asks(), &self.bidder.allows).is_none()
            && !service.container.mounts.has_named()
            && self.preparations.jobs.len() < PREPARATIONS_MAX
        {
            let award = rules::award(env, 0, BidId::default(), &task.app, &task.service, service, Vec::new());
            let until_ms = env.cx.now().ms + LIFETIME_MS;
            self.job_for(env, task, &award, until_ms);
        }
    }

    /// Whether this machine is preparing a task.
    pub(in crate::brain) fn prepares(&self, task: &TaskId) -> bool {
        self.preparations.tasks.contains_key(task)
    }

    /// Starts or renews the preparation of a task whose volumes are moving to this machine. Returns whether it is done.
    /// This peer gets the executor's result in the place of a steward.
    pub(in crate::brain) fn prepare_for_move(
        &mut self,
        env: &mut Env,
        task: &TaskId,
        service: &ServiceSpec,
    ) -> Result<bool, DeclineReason> {
        let (now, steward) = (env.cx.now(), env.cx.me());
        if let Some(lack) = rules::Needs::of_service(service).unmet_on(env, &steward) {
            return Err(lack.decline());
        }
        // The task preempts nothing while it still runs elsewhere.
        let solicit =
            Solicit { priority: i32::MIN, ..rules::solicit_for(env, 0, &task.app, &task.service, service, 1) };
        let solicit = self.bidder.bind_selected_gpus(&solicit)?.unwrap_or(solicit);
        let (known, present) = self.images_of(&env.state, &solicit);
        let images = Images { known, present, name: &solicit.image };
        self.bidder.earmark(now, task, ClaimId::default(), &solicit, images)?;
        let slots = vec![Slot { slot: task.slot.clone(), ..Slot::default() }];
        let award = rules::award(env, 0, BidId::default(), &task.app, &task.service, service, slots);
        let (revision, until_ms) = (award.revision, now.ms + LIFETIME_MS);
        let (job, is_done) = self.job_for(env, task, &award, until_ms);
        let preparation = LocalPreparation {
            steward,
            request: 0,
            revision,
            job,
            in_place: false,
            awaits_conversion: false,
            after: Vec::new(),
            since_ms: now.ms,
            until_ms,
        };
        self.preparations.tasks.insert(task.clone(), preparation);
        Ok(is_done)
    }

    /// The spec with which the executor obtains what a task needs, although the task runs elsewhere.
    pub(in crate::brain) fn standby_spec(&self, env: &Env, task: &TaskId, service: &ServiceSpec) -> TaskSpec {
        let award = rules::award(env, 0, BidId::default(), &task.app, &task.service, service, Vec::new());
        self.spec_for(env, &award, &Claim { task: task.clone(), ..Claim::default() })
    }

    /// Applies the checks of a bid and of an award, and earmarks the capacity. Returns whether the task fits only after
    /// the old one has ended, and the claims of other services that must end too.
    fn earmark_for(
        &mut self,
        env: &Env,
        task: &TaskId,
        prepare: &Prepare,
    ) -> Result<(bool, Vec<ClaimId>), DeclineReason> {
        let Prepare { replaces, solicit, award, outgoing, .. } = prepare;
        let LocalPreparations { tasks, jobs } = &self.preparations;
        let is_known = tasks.get(task).is_some_and(|held| held.revision == award.revision);
        if !is_known && tasks.len().max(jobs.len()) >= PREPARATIONS_MAX {
            return Err(DeclineReason::Unsupported(format!("more than {PREPARATIONS_MAX} replacements at once")));
        }
        if let Some(ask) = unallowed(&award.container.asks(), &self.bidder.allows) {
            return Err(DeclineReason::Forbidden(ask.into()));
        }
        if let Some(lack) = rules::Needs::of_award(award).unmet_on(env, &env.cx.me()) {
            return Err(lack.decline());
        }
        let astray =
            volumes::unavailable(env, &solicit.volumes).filter(|_| !volumes::is_converting(env, &solicit.volumes));
        if let Some(reason) =
            astray.or_else(|| decline_unconfirmed(env, solicit)).or_else(|| has_too_many_volumes(env, solicit))
        {
            return Err(reason);
        }
        if let Some(reason) = self.decline_without_rights(env, task, prepare) {
            return Err(reason);
        }
        let (known, present) = self.images_of(&env.state, solicit);
        let images = Images { known, present, name: &solicit.image };

        // The old task must not stop for a replacement that could then preempt nothing.
        self.bidder.protected = self.claims_within_min_runtime(env, &solicit.app.namespace);
        let (now, bidder) = (env.cx.now(), &mut self.bidder);
        let result = match bidder.earmark(now, task, *replaces, solicit, images) {
            Ok(in_place) => Ok((in_place, Vec::new())),
            Err(reason) => {
                let after = bidder.earmark_after(now, task, *replaces, outgoing, solicit, images);
                let by_plan = || Some((self.earmark_by_plan(env, task, *replaces, solicit, &reason)?, Vec::new()));
                after.map(|after| (true, after)).or_else(by_plan).ok_or(reason)
            }
        };
        self.bidder.protected.clear();
        result
    }

    /// Finds or starts the executor's job for a task, and extends its life. Returns its id and whether it is done. A
    /// new task never joins a finished job, because a secret or a path may have disappeared since.
    fn job_for(&mut self, env: &mut Env, task: &TaskId, award: &Award, until_ms: u64) -> (ClaimId, bool) {
        let LocalPreparations { tasks, jobs } = &mut self.preparations;
        let of = (task.app.clone(), task.service.clone(), award.revision);
        let own = tasks.get(task).map(|held| held.job);
        if let Some((id, job)) = jobs.iter_mut().find(|(id, job)| job.of == of && own == Some(**id)) {
            job.until_ms = until_ms;
            return (*id, job.is_done);
        }
        if let Some((id, job)) = jobs.iter_mut().find(|(_, job)| job.of == of && !job.is_done) {
            job.until_ms = until_ms;
            return (*id, false);
        }
        let id = ClaimId(env.cx.draw16());
        jobs.insert(id, Job { of, is_done: false, until_ms });
        let spec = Arc::new(self.spec_for(env, award, &Claim { task: task.clone(), ..Claim::default() }));
        env.cx.emit(Action::Prepare { job: id, spec });
        (id, false)
    }

    /// Handles the result of the executor's job, and reports it to the stewards that wait for it.
    pub(in crate::brain) fn job_finished(&mut self, env: &mut Env, id: ClaimId, result: Result<(), String>) {
        let Some(job) = self.preparations.jobs.get_mut(&id) else { return };
        job.is_done = true;
        let mut tasks = Vec::new();
        for (task, preparation) in self.preparations.tasks.iter().filter(|(_, one)| one.job == id) {
            let status = match &result {
                Ok(()) if preparation.awaits_conversion => PrepareStatus::Pending,
                Ok(()) => PrepareStatus::Ready { in_place: preparation.in_place },
                Err(reason) => PrepareStatus::Failed(reason.clone()),
            };
            let prepared = build!(Prepared {
                task: task.clone(),
                request: preparation.request,
                status,
                after: preparation.after.clone()
            });
            env.cx.send(preparation.steward, Message::Prepared(prepared));
            tasks.push(task.clone());
        }
        if result.is_err() {
            tasks.iter().for_each(|task| self.end_preparation(task));
            self.preparations.jobs.remove(&id);
            env.cx.emit(Action::Discard { job: id });
        }
    }

    /// Ends the preparation of a task, if it has one, and releases its earmark.
    pub(in crate::brain) fn end_preparation(&mut self, task: &TaskId) {
        if self.preparations.tasks.remove(task).is_some() {
            self.bidder.release_earmark(task);
            self.capacity_freed = true;
        }
    }

    /// Ends the preparations and jobs that no steward needs any longer.
    pub(super) fn expire_preparations(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        let tasks = self.preparations.tasks.iter();
        let over = tasks.filter(|(task, one)| one.until_ms <= now || env.state.is_gone(&task.app));
        let over: Vec<TaskId> = over.map(|(task, _)| task.clone()).collect();
        over.iter().for_each(|task| self.end_preparation(task));
        self.preparations.jobs.retain(|id, job| {
            if job.until_ms <= now {
                env.cx.emit(Action::Discard { job: *id });
            }
            job.until_ms > now
        });
    }
}

/// Whether `revision` is the current one of a task's service in this peer's ledger.
fn knows_revision(env: &Env, task: &TaskId, revision: u64) -> bool {
    let document = env.state.documents().get(&task.app);
    document.is_some_and(|document| document.revisions.get(&task.service) == Some(&revision))
}
