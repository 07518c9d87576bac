//! States the facts for the history: what this machine's tasks reserve, and how runs stand.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::View;
use crate::api::{JobRun, JobState};
use crate::base::ids::AppId;
use crate::brain::edits;
use crate::ledger::Document;
use crate::model::app::STEWARD;
use crate::model::facts::{AppRuns, Fact, Owner, Reservation, RunFact, Size};
use crate::model::resources::{CPU_MILLIS, GPU_PREFIX, MEMORY_BYTES, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};
use crate::model::schedule::instant_of;
use crate::model::{Claim, Resources};
use crate::steward::array;

impl View<'_> {
    /// This machine's claims. `None` after a restart, until the executor has told which tasks still run.
    pub fn claims_to_meter(&self) -> Option<Vec<Arc<Claim>>> {
        let me = self.brain.me();
        self.brain.agent.knows_its_tasks().then(|| self.brain.index().claims_of(&me).cloned().collect())
    }

    /// The reservations of those of this machine's claims whose tasks have started.
    pub fn reservations(&self, claims: &[Arc<Claim>]) -> Vec<Fact> {
        let booted_at = self.now.wall.saturating_sub(self.now.ms);

        // Finding a user can read an app's whole history, so the tasks of a run share the search.
        let mut accounts = BTreeMap::new();
        let mut facts = Vec::new();
        for claim in claims {
            let size = size_of_need(&claim.need);
            let Some(started_at) = claim.started_at.filter(|_| size != Size::default()) else { continue };

            let task = &claim.task;
            let run = array::parts(&task.slot).0;
            let find = || (self.owner_of_app(&task.app), self.user_of_claim(claim, run));
            let (owner, user) = accounts.entry((&task.app, &task.service, run, claim.revision)).or_insert_with(find);

            // A container that vanished with its machine has the time of the machine's return as its end.
            let is_seen = |at: &u64| claim.exit_code.is_some() && !(started_at..*at).contains(&booted_at);
            let ended_at = claim.state.has_ended().then(|| claim.ended_at.filter(is_seen).unwrap_or(started_at));

            let as_of = self.now.wall;
            let reservation = Reservation { claim: claim.id, user: user.clone(), size, started_at, ended_at, as_of };
            facts.push(Fact::Reservation(owner.clone(), reservation));
        }
        facts
    }

    /// A later namespace of the same name may belong to another tenant, who must not get this app's history.
    fn owner_of_app(&self, app: &AppId) -> Owner {
        let is_inherited = edits::is_inherited(&self.brain.env, app);
        (app.namespace.clone(), self.incarnation_of(&app.namespace).saturating_sub(u32::from(is_inherited)))
    }

    /// Who has opened a task's framework, requested its run, or deployed its revision.
    fn user_of_claim(&self, claim: &Claim, run: Option<&str>) -> Option<String> {
        let task = &claim.task;
        if task.app.is_framework() {
            return self.brain.state().table(&task.app).map(|table| table.user.clone());
        }

        let document = self.brain.documents().get(&task.app)?;
        let requester = run.and_then(|run| self.requesters(document, &task.service).remove(run));
        let user = requester.unwrap_or_else(|| self.deployment(document, &task.service, claim.revision).0);
        if user != STEWARD {
            return Some(user).filter(|user| !user.is_empty());
        }

        // A steward acts for a user, as when it rolls a failed deploy back.
        let latest = document.results().requests().rev().find(|(_, request)| !request.by_steward);
        latest.map(|(_, request)| request.author.clone())
    }

    /// The number of peers that steward apps. Apps change their stewards when it changes.
    pub fn steward_count(&self) -> usize {
        self.brain.env.steward_count()
    }

    /// The IDs of all apps of which this peer has a document, including removed ones.
    pub fn known_apps(&self) -> Vec<AppId> {
        self.brain.documents().keys().cloned().collect()
    }

    /// The runs of an app, which may have been removed. `None` unless this peer is its steward and knows its services.
    pub fn stewarded_runs(&self, app: &AppId) -> Option<AppRuns> {
        let document = self.brain.documents().get(app)?;
        let is_steward = || self.brain.env.steward_of(app) == Some(self.brain.me());
        if app.is_framework() || document.spec.services.is_empty() || !is_steward() {
            return None;
        }

        let runs = self.in_namespace(&app.namespace).users_runs(document);
        let removed_at = document.deleted.then(|| self.last_change_at(app));
        let runs = runs.into_iter().map(|run| self.run_fact(document, run)).collect();
        Some(AppRuns { owner: self.owner_of_app(app), removed_at, runs })
    }

    /// The runs of one app or of all in the view's namespace. One that waits for capacity has its place in the queue.
    pub fn run_facts(&self, app: Option<&str>) -> Vec<(RunFact, Option<u32>)> {
        // Two stewards may each have queued a service for a moment.
        let mut places: BTreeMap<(&AppId, &str), u32> = BTreeMap::new();
        let in_turn = self.brain.env.queue_in_turn(self.namespace).into_iter().flatten();
        for (_, app, service, _) in in_turn.chain(self.brain.index().queues.of(self.namespace)) {
            let next = places.len() as u32 + 1;
            places.entry((app, service.as_str())).or_insert(next);
        }

        let mut facts = Vec::new();
        for (app, document) in self.living_of(app).filter(|(app, _)| !app.is_framework()) {
            for run in self.users_runs(document) {
                let place = places.get(&(app, run.service.as_str())).copied().filter(|_| run.counts.queued > 0);
                facts.push((self.run_fact(document, run), place));
            }
        }
        facts
    }

    /// The runs of an app, without those that a peer starts for itself.
    fn users_runs(&self, document: &Document) -> Vec<JobRun> {
        let services = document.spec.services.iter().filter(|(_, spec)| !spec.is_system_task());
        let mut runs: Vec<JobRun> =
            services.flat_map(|(name, spec)| self.whole_runs_of(document, name, spec)).collect();

        // The times of a removed schedule still come due, but they are no runs.
        if document.deleted {
            runs.retain(|run| run.state != JobState::Queued || run.run.as_deref().and_then(instant_of).is_none());
        }
        runs
    }

    fn run_fact(&self, document: &Document, run: JobRun) -> RunFact {
        // Nothing starts the remaining tasks of a removed app.
        let is_abandoned = document.deleted && !run.state.has_ended() && run.counts.running == 0;
        let state = if is_abandoned { JobState::Cancelled } else { run.state };
        let is_removal = document.deleted && state == JobState::Cancelled;

        // A run that ends while it is queued ends with the change that stops it.
        let is_inferred = state.has_ended() && run.ended_at_ms.is_none();
        let ended_at = if is_inferred { Some(self.last_change_at(&document.app)) } else { run.ended_at_ms };

        RunFact {
            run: run.name,
            serial: run.id,
            user: Some(run.user).filter(|user| !user.is_empty()),
            state: state.name().into(),
            reason: if is_removal { Some("its app was removed".into()) } else { run.reason },
            tasks: run.counts.total(),
            succeeded: run.counts.succeeded,
            failed: run.counts.failed,
            requested_at: Some(run.submitted_at_ms).filter(|at| *at > 0),
            started_at: run.started_at_ms,
            ended_at,
            is_inferred,
        }
    }

    /// The time of an app's latest change, in ms since the Unix epoch.
    fn last_change_at(&self, app: &AppId) -> u64 {
        let changes = self.brain.index().changes_of(app);

        // A change that this peer has only just written has no record yet.
        let stamps = changes
            .map(|(owner, key)| self.brain.state().record(owner, key).map_or(self.now.wall, |record| record.stamp));
        stamps.max().unwrap_or(0)
    }
}

fn size_of_need(need: &Resources) -> Size {
    let gpus = need.0.iter().filter(|(name, _)| name.starts_with(GPU_PREFIX));
    Size {
        cpu_millis: need.get(CPU_MILLIS) + need.get(SPARE_CPU_MILLIS),
        memory_bytes: need.get(MEMORY_BYTES) + need.get(SPARE_MEMORY_BYTES),
        gpu_milli: gpus.map(|(_, amount)| *amount).sum(),
    }
}
