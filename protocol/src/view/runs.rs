//! Lists the runs of jobs, and finds those that a name means. `steward::run` judges their tasks.

use std::collections::{BTreeMap, BTreeSet};

use super::View;
use super::failed_jobs::ending;
use crate::api::{JobRun, JobState, JobTask, TaskCounts};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::brain::{revision_of, steward};
use crate::ledger::Document;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::index::Slots;
use crate::membership::State;
use crate::model::change::ChangeKind;
use crate::model::schedule::instant_of;
use crate::model::{Condition, Outcome, ServiceSpec};
use crate::steward::gang_end::is_follower_reason;
use crate::steward::run::{Job, Verdict, state_of};
use crate::steward::{array, cron};

static NO_CLAIMS: Slots = Slots::new();

/// Who asked for a run, and when, in ms since the Unix epoch.
type Submission = (String, u64);

impl View<'_> {
    /// The runs that the ledger has of one app, or of all apps in the view's namespace. Those of a job are listed with
    /// the oldest first.
    pub fn runs(&self, app: Option<&str>) -> Vec<JobRun> {
        let mut runs = Vec::new();
        for (_, document) in self.living_of(app).filter(|(app, _)| !app.is_framework()) {
            for (name, service) in &document.spec.services {
                runs.extend(self.whole_runs_of(document, name, service));
            }
        }
        runs
    }

    /// The runs that a name means. `APP` and `APP.SERVICE` mean the latest run of each job. The name of a task means
    /// its run, reduced to that task.
    pub fn runs_named(&self, name: &str) -> Vec<JobRun> {
        let mut runs = self.runs_under(name);
        runs.reverse();
        runs.dedup_by(|earlier, later| earlier.service == later.service);
        runs.reverse();
        runs
    }

    /// Like [`View::runs_named`], with the earlier runs of each job too.
    pub fn runs_under(&self, name: &str) -> Vec<JobRun> {
        let mut parts = name.splitn(3, '.');
        let (app, service, last) = (parts.next().unwrap_or_default(), parts.next(), parts.next());
        let found = self.living_of(Some(app)).find(|(app, _)| !app.is_framework());
        let Some((_, document)) = found else { return Vec::new() };

        let jobs = document.spec.services.iter().filter(|(name, _)| service.is_none_or(|only| only == name.as_str()));
        let runs = jobs.flat_map(|(name, spec)| match service.and(spec.first_step()) {
            // The name of a later step means its part in the runs of its pipeline.
            Some(_) => self.step_runs_of(document, name, spec),
            None => self.whole_runs_of(document, name, spec),
        });
        let narrow = |run: JobRun| match last {
            Some(slot) if run.run.as_deref() != Some(slot) => only_task(run, slot),
            _ => Some(run),
        };
        runs.filter_map(narrow).collect()
    }

    /// Whether a run from an earlier view has neither ended nor become blocked. One unfinished task proves that, so a wait
    /// for a large array need not judge all its tasks at each change. With `false`, only a new listing can tell.
    pub fn is_still_open(&self, run: &JobRun) -> bool {
        let Some((_, document)) = self.living_of(Some(&run.app)).next() else { return false };
        let Some(spec) = document.spec.services.get(&run.service) else { return false };

        // A dependency may block the run, and the run of a schedule may have several steps.
        if !is_job(document, spec) || !spec.depends_on.is_empty() || spec.schedule.is_some() {
            return false;
        }

        let outcomes = document.outcomes_by_slot(&run.service);
        let is_away = |machine: &PeerId| self.has_stale_claims(machine);
        let job = self.judge_of(document, (&run.service, spec), outcomes.as_deref(), &is_away);

        // The last tasks start last.
        let mut candidates = run.tasks.iter().rev().filter(|task| !task.state.has_ended());
        let Some(open) = candidates.find(|task| !job.task(&task.slot, true).state.has_ended()) else { return false };
        steward::shown_slots(&self.brain.env, &document.app, document, &run.service, spec).contains(&open.slot)
    }

    /// By service, the slots of the unfinished tasks under a name. `None` if the name means no run.
    pub fn tasks_to_cancel(&self, name: &str) -> Option<BTreeMap<String, Vec<String>>> {
        let mut runs = self.runs_under(name);
        if runs.is_empty() {
            return None;
        }

        // `APP.SERVICE` is also the full name of the run that a deploy starts. It must spare the other runs.
        runs.retain(|run| !run.state.has_ended());
        if runs.iter().any(|run| run.name == name) {
            runs.retain(|run| run.name == name);
        }

        let mut slots: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for run in runs {
            for task in run.tasks.into_iter().filter(|task| !task.state.has_ended()) {
                slots.entry(task.service().to_string()).or_default().push(task.slot);
            }
        }
        Some(slots)
    }

    /// The services of an app that cannot start before a user acts on a stopped job, each with that job.
    pub fn stopped_dependencies(&self, app: &str) -> BTreeMap<String, String> {
        let mut found: BTreeMap<String, String> = BTreeMap::new();
        let Some((_, document)) = self.living_of(Some(app)).next() else { return found };
        let services = &document.spec.services;

        // Each entry has a service that others wait for in vain, and the job that is to blame.
        let mut open: Vec<(&String, &String)> = Vec::new();
        for (name, spec) in services.iter().filter(|(_, spec)| spec.replicas == 0 && spec.schedule.is_none()) {
            let is_awaited = services.values().any(|other| other.replicas > 0 && other.depends_on.contains_key(name));
            let counts = (is_awaited && spec.is_batch()).then(|| self.own_counts(document, name, spec));
            if counts.is_some_and(|counts| counts.failed + counts.cancelled > 0) {
                open.push((name, name));
            }
        }

        let mut conditions = BTreeMap::new();
        while let Some((other, job)) = open.pop() {
            for (name, spec) in services.iter().filter(|(_, spec)| spec.replicas > 0 && spec.schedule.is_none()) {
                let Some(condition) = spec.depends_on.get(other) else { continue };
                let is_unmet = other != job || *condition == Condition::ServiceCompletedSuccessfully;
                if is_unmet
                    && !found.contains_key(name)
                    && steward::blocking_dependency(&self.brain.env, document, name, &mut conditions).is_some()
                {
                    found.insert(name.clone(), job.clone());
                    open.push((name, job));
                }
            }
        }
        found
    }

    /// The latest runs that have failed or cancelled tasks, without their tasks. Schedules are left out.
    pub(super) fn unsuccessful_runs(&self) -> Vec<JobRun> {
        let mut runs = Vec::new();
        for (_, document) in self.living_of(None).filter(|(app, _)| !app.is_framework()) {
            for (name, spec) in document.spec.services.iter().filter(|(_, spec)| spec.schedule.is_none()) {
                // Most jobs succeed, and their outcomes show that at little cost.
                if spec.replicas == 0 || document.outcomes_of(name).any(|outcome| !outcome.has_succeeded()) {
                    runs.extend(self.runs_of(document, name, spec).pop());
                }
            }
        }

        runs.retain(|run| run.counts.failed + run.counts.cancelled > 0);
        runs.iter_mut().for_each(|run| run.tasks = Vec::new());
        runs
    }

    /// The runs of one service, oldest first.
    pub(super) fn runs_of(&self, document: &Document, name: &str, spec: &ServiceSpec) -> Vec<JobRun> {
        let is_job = is_job(document, spec);
        if !is_job && !document.runs.contains_key(name) {
            return Vec::new();
        }

        let outcomes = document.outcomes_by_slot(name);
        let is_away = |machine: &PeerId| self.has_stale_claims(machine);
        let mut job = self.judge_of(document, (name, spec), outcomes.as_deref(), &is_away);

        let shown = steward::shown_slots(&self.brain.env, &document.app, document, name, spec);
        let (own, apart): (Vec<String>, Vec<String>) = shown.into_iter().partition(|slot| slot_is_own(slot));
        let mut members = runs_apart(&job, &apart);
        if is_job {
            let is_stopped = spec.replicas == 0 && spec.schedule.is_none();
            let stopped = if is_stopped { self.stopped_slots(document, name, &mut job) } else { Vec::new() };
            members.extend(own_run(own, stopped).map(|own| (None, own)));
        }

        let deploy = self.deployment(document, name, job.revision);
        let requesters = self.requesters(document, name);
        let prefix = format!("{}.{name}.", document.app.name);
        let mut runs = Vec::new();
        for (run, slots) in members {
            let judge = |Member { index, slot, is_wanted }| {
                let verdict = job.task(&slot, is_wanted);
                self.job_task([prefix.as_str(), slot.as_str()].concat(), (index, slot), &verdict)
            };
            let tasks: Vec<JobTask> = slots.into_iter().map(judge).collect();

            let requested = run.as_ref().and_then(|run| document.runs.get(name)?.get(run));
            let submission = match (&run, requested) {
                (Some(run), Some(request)) => (requesters.get(run).cloned().unwrap_or_default(), request.at),
                (Some(run), None) => (deploy.0.clone(), instant_of(run).unwrap_or(0)),
                (None, _) => deploy.clone(),
            };
            runs.push(self.job_run(document, (name, job.revision), run, submission, tasks));
        }
        runs.order_by_key(|run| run.submitted_at_ms);
        runs
    }

    fn judge_of<'a>(
        &'a self,
        document: &Document,
        (name, spec): (&str, &'a ServiceSpec),
        outcomes: Option<&'a BTreeMap<String, Outcome>>,
        is_away: &'a dyn Fn(&PeerId) -> bool,
    ) -> Job<'a> {
        let claims = self.brain.index().slots(&document.app, name).unwrap_or(&NO_CLAIMS);
        Job { spec, revision: revision_of(document, name, spec), claims, outcomes, is_away }
    }

    fn job_run(
        &self,
        document: &Document,
        (service, revision): (&str, u64),
        run: Option<String>,
        (user, submitted_at_ms): Submission,
        tasks: Vec<JobTask>,
    ) -> JobRun {
        let app = &document.app;
        let name = match &run {
            Some(run) => format!("{}.{service}.{run}", app.name),
            None if document.spec.single_run && document.spec.services.len() == 1 => app.name.clone(),
            None => format!("{}.{service}", app.name),
        };
        let id = cron::run_id(app, service, &run.clone().unwrap_or_else(|| format!("{revision:016x}")));

        let mut found = build!(JobRun {
            name,
            app: app.name.clone(),
            service: service.into(),
            run,
            id,
            user,
            submitted_at_ms,
            tasks,
            ..JobRun::default()
        });
        sum_up(&mut found);

        if found.counts.queued > 0 {
            let dependency = steward::blocking_dependency(&self.brain.env, document, service, &mut BTreeMap::new());

            // The next runs of a schedule may still satisfy its dependencies.
            let is_scheduled = found.run.as_deref().is_some_and(|run| instant_of(run).is_some());
            found.blocked = dependency.is_some() && !is_scheduled && self.awaits_broken_job(document, service);
            found.reason = dependency.or_else(|| self.reasons(app, service).into_iter().next());
        }
        found
    }

    fn has_stale_claims(&self, machine: &PeerId) -> bool {
        self.brain.members().state(machine) > State::Suspect
    }

    /// Whether a service depends on a job whose run can no longer succeed, also through other jobs that wait.
    fn awaits_broken_job(&self, document: &Document, service: &str) -> bool {
        let services = &document.spec.services;
        let (mut seen, mut next) = (BTreeSet::from([service]), vec![service]);
        while let Some(name) = next.pop() {
            for (other, condition) in services.get(name).into_iter().flat_map(|spec| &spec.depends_on) {
                let is_new = *condition == Condition::ServiceCompletedSuccessfully && seen.insert(other.as_str());
                let Some(spec) = services.get(other).filter(|_| is_new) else { continue };

                let counts = self.own_counts(document, other, spec);
                if counts.failed + counts.cancelled > 0 {
                    return true;
                }
                if counts.queued == counts.total() {
                    next.push(other.as_str());
                }
            }
        }
        false
    }

    /// The states of the tasks in the run that a deploy has started.
    fn own_counts(&self, document: &Document, name: &str, spec: &ServiceSpec) -> TaskCounts {
        let outcomes = document.outcomes_by_slot(name);
        let is_away = |machine: &PeerId| self.has_stale_claims(machine);
        let mut job = self.judge_of(document, (name, spec), outcomes.as_deref(), &is_away);

        let is_stopped = spec.replicas == 0 && spec.schedule.is_none() && spec.may_end();
        let slots = match is_stopped {
            true => self.stopped_slots(document, name, &mut job),
            false => steward::shown_slots(&self.brain.env, &document.app, document, name, spec),
        };
        let own = slots.iter().filter(|slot| array::parts(slot).0.is_none());
        TaskCounts::of(own.map(|slot| job.task(slot, !is_stopped).state))
    }

    pub(super) fn job_task(&self, task: String, (index, slot): (u32, String), verdict: &Verdict<'_>) -> JobTask {
        let Verdict { state, outcome, claim: entry, started_at } = *verdict;
        let claim = entry.map(|entry| &*entry.claim);

        // A cancellation is written before the task ends, so only the claim has that end.
        let recorded = outcome.filter(|outcome| !outcome.is_cancelled() || claim.is_none());
        let (attempt, machine, exit_code, ended_at) = match (recorded, entry) {
            (Some(outcome), _) => (outcome.attempt, outcome.machine, outcome.exit_code, outcome.ended_at),
            (None, Some(entry)) => {
                (entry.claim.attempt, Some(entry.owner), entry.claim.exit_code, entry.claim.ended_at)
            }
            (None, None) => (0, None, None, None),
        };
        let ended_at = ended_at.max(outcome.and_then(|outcome| outcome.ended_at));

        let cause = outcome.map_or(claim.and_then(|claim| claim.reason.as_deref()), |one| one.reason.as_deref());
        let reason = match state {
            JobState::Failed if outcome.is_some_and(|outcome| outcome.lost) => Some("its machine was lost".into()),
            JobState::Failed if cause.is_some_and(is_follower_reason) => cause.map(String::from),
            JobState::Failed if claim.is_some_and(|claim| claim.oom_killed) => Some("out of memory".into()),
            JobState::Failed => Some(ending(exit_code, cause)),
            JobState::Cancelled if outcome.is_none() && slot_is_own(&slot) => Some("the job was stopped".into()),
            JobState::Cancelled => cause.map(String::from),
            JobState::Running => outcome.and_then(|cancellation| cancellation.reason.clone()),
            _ => None,
        };

        build!(JobTask {
            task,
            slot,
            index,
            state,
            attempt,
            machine: machine.map(|machine| self.name_of(&machine)),
            exit_code,
            reason,
            started_at_ms: started_at,
            ended_at_ms: ended_at.filter(|_| state.has_ended()),
        })
    }

    /// The slots of the own run of a job that has no replicas.
    fn stopped_slots(&self, document: &Document, name: &str, job: &mut Job<'_>) -> Vec<String> {
        // The changes of a single run carry no requests, but its first change has its size.
        let first_size = || {
            let (change, _) = self.first_deploy(document)?;
            let mut first = Document::new(document.app.clone());
            first.apply(&change.value.bytes).ok()?;
            Some(first.spec.services.get(name)?.replicas)
        };
        match document.app.is_drawn().then(first_size).flatten() {
            Some(size) => array::slots(None, size).collect(),
            None => job.find_stopped_run(name, document.results()),
        }
    }

    /// The change that has given a job this revision.
    pub(super) fn deployment(&self, document: &Document, name: &str, revision: u64) -> Submission {
        let request = document.results().requests().rev().find(|(_, request)| {
            request.targets.get(name).is_some_and(|target| target.is_revised && target.revision == Some(revision))
        });
        match request {
            Some((_, request)) => (request.author.clone(), request.at),
            None => self.first_deploy(document).map(|(change, at)| (change.value.author, at)).unwrap_or_default(),
        }
    }

    /// The change that has created an app, and its time.
    fn first_deploy(&self, document: &Document) -> Option<(ClassifiedChange, u64)> {
        let changes = self.brain.index().changes_of(&document.app);
        let mut records: Vec<_> = changes.filter_map(|(owner, key)| self.brain.state().record(owner, key)).collect();
        records.order_by_key(|record| record.stamp);

        let mut decoded = records
            .iter()
            .filter_map(|record| Some((ClassifiedChange::decode(record.value.as_deref()?)?, record.stamp)));
        decoded.find(|(change, _)| change.class.kind == ChangeKind::Deploy)
    }

    /// By the name of each requested run, who has asked for it. The name has the first digits of the change's ID.
    pub(super) fn requesters(&self, document: &Document, service: &str) -> BTreeMap<String, String> {
        let Some(runs) = document.runs.get(service) else { return BTreeMap::new() };

        let changes = self.brain.index().changes_of(&document.app).filter_map(|(owner, key)| {
            let run = Some(format!("r{}", key.id.get(..7)?)).filter(|run| runs.contains_key(run))?;
            let change = ClassifiedChange::decode(self.brain.state().record(owner, key)?.value.as_deref()?)?;
            (change.class.kind == ChangeKind::Dispatch).then_some((run, change.value.author))
        });
        changes.collect()
    }
}

fn slot_is_own(slot: &str) -> bool {
    array::parts(slot).0.is_none()
}

/// Whether a deploy of the service starts a run.
fn is_job(document: &Document, spec: &ServiceSpec) -> bool {
    (spec.is_batch() || document.spec.single_run) && spec.sidecar_of().is_none()
}

/// A task of a run.
struct Member {
    index: u32,
    slot: String,
    /// Whether the steward would start it if it were missing.
    is_wanted: bool,
}

/// The tasks of the job's own run, in the order of their indexes. `None` if it has none.
fn own_run(wanted: Vec<String>, stopped: Vec<String>) -> Option<Vec<Member>> {
    let slots = wanted.into_iter().map(|slot| (slot, true)).chain(stopped.into_iter().map(|slot| (slot, false)));
    let member = |(slot, is_wanted): (String, bool)| Member { index: array::parts(&slot).1, slot, is_wanted };
    let mut members: Vec<Member> = slots.map(member).collect();
    members.order_by(|one, other| (one.index, &one.slot).cmp(&(other.index, &other.slot)));
    members.dedup_by(|later, earlier| later.slot == earlier.slot);
    (!members.is_empty()).then_some(members)
}

/// The tasks of each scheduled or requested run. `wanted` has the slots of such runs that the steward would start.
fn runs_apart(job: &Job<'_>, wanted: &[String]) -> BTreeMap<Option<String>, Vec<Member>> {
    let wanted: BTreeSet<&str> = wanted.iter().map(String::as_str).collect();
    let mut runs = scheduled_runs(job, &wanted);
    for slot in &wanted {
        let (run, index) = array::parts(slot);
        runs.entry(run.map(String::from)).or_default().insert((index, slot.to_string()));
    }

    let member = |(index, slot): (u32, String)| Member { index, is_wanted: wanted.contains(slot.as_str()), slot };
    runs.into_iter().map(|(run, slots)| (run, slots.into_iter().map(member).collect())).collect()
}

/// By run, the index and the name of each slot.
type RunSlots = BTreeMap<Option<String>, BTreeSet<(u32, String)>>;

/// The scheduled runs that have begun or were cancelled.
fn scheduled_runs(job: &Job<'_>, wanted: &BTreeSet<&str>) -> RunSlots {
    let mut members = RunSlots::new();
    let mut sizes: BTreeMap<&str, u32> = BTreeMap::new();
    for slot in job.claims.keys().chain(job.outcomes.into_iter().flat_map(BTreeMap::keys)) {
        let (Some(run), index) = array::parts(slot) else { continue };
        if instant_of(run).is_none() {
            continue;
        }
        members.entry(Some(run.to_string())).or_default().insert((index, slot.clone()));

        let stated = job.claims.get(slot).into_iter().flatten().map(|entry| entry.claim.of).max().unwrap_or(0);
        let size = sizes.entry(run).or_default();
        *size = stated.max(*size);
    }

    // Machines drop the claims of an old run one by one. The rest shows a result only if one of them is no success.
    members.retain(|run, slots| {
        let size = run.as_deref().and_then(|run| sizes.get(run)).copied().unwrap_or(0);
        // The claims of failed tasks stay, so the outcome of a retry completes the picture.
        let was_retried = |slot: &str| job.outcomes.is_some_and(|outcomes| outcomes.contains_key(slot));
        let is_telling = |slot: &str| {
            wanted.contains(slot) || was_retried(slot) || job.task(slot, false).state != JobState::Succeeded
        };
        let is_due = || array::slots(run.as_deref(), size).any(|slot| wanted.contains(slot.as_str()));
        slots.len() >= size as usize || slots.iter().any(|(_, slot)| is_telling(slot)) || is_due()
    });
    members
}

/// Derives a run's state, times and cause from its tasks.
pub(super) fn sum_up(run: &mut JobRun) {
    run.counts = TaskCounts::of(run.tasks.iter().map(|task| task.state));
    run.state = state_of(run.counts);
    run.started_at_ms = run.tasks.iter().filter_map(|task| task.started_at_ms).min();
    run.ended_at_ms = run.tasks.iter().filter_map(|task| task.ended_at_ms).max().filter(|_| run.state.has_ended());

    // The members that a failed gang has stopped come last.
    let candidates = run.tasks.iter().filter(|task| task.state == run.state && task.reason.is_some());
    let blamed = candidates.min_by_key(|task| task.reason.as_deref().is_some_and(is_follower_reason));
    let cause = blamed.map(|task| match (&task.reason, run.state) {
        (Some(reason), JobState::Failed) => format!("{}: {reason}", task.task),
        (reason, _) => reason.clone().unwrap_or_default(),
    });
    if run.counts.queued == 0 {
        run.reason = cause.filter(|_| run.state.has_ended());
        run.blocked = false;
    }
}

/// Reduces a run to the task in `slot`, if it has that task.
fn only_task(mut run: JobRun, slot: &str) -> Option<JobRun> {
    run.tasks.retain(|task| task.slot == slot && task.service() == run.service);
    run.name = run.tasks.first()?.task.clone();
    sum_up(&mut run);
    Some(run)
}
