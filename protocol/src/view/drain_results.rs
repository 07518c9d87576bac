//! The judge of drains. A drain has succeeded when the machine is empty, and the successor of each task that served is
//! ready and stable. A task that no other machine can take has no successor. It causes only a warning, unless that
//! leaves a stateless service without a working task.

use super::drains::Survey;
use super::{Reach, View};
use crate::api::{ChangeResult, ChangeState};
use crate::base::ids::{PeerId, TaskId};
use crate::base::time::rfc3339;
use crate::brain::{revision_of, volumes};
use crate::ledger::index::ClaimEntry;
use crate::model::{Claim, ClaimState, Health, Mode, ServiceSpec};
use crate::steward::array;
use crate::steward::drain::{Blame, Drain, DrainEnd, Drains, Ending};
use crate::steward::failures::has_failed;
use crate::steward::slot::{ran_ms, serves};
use crate::wire::StopReason;

/// A drain fails if successors still fail this long after its request, in ms. Until then, another machine may work.
const FAILING_MS: u64 = 20_000;
/// A start time that is this far in the future comes from a wrong clock, in ms.
const SKEW_MS: u64 = 1_000;
/// The maximum number of sentences in a result's reason, and in its warnings.
const SENTENCES_MAX: usize = 3;
/// The maximum length of each of them, in characters.
const SENTENCE_CHARS_MAX: usize = 400;
/// The maximum length of a task's own reason within a sentence, in characters.
const CAUSE_CHARS_MAX: usize = 120;

/// The drain of this machine, while its end is not recorded.
#[derive(Debug)]
pub struct OpenDrain {
    pub id: String,
    /// The end that the judge sees now.
    pub verdict: Option<DrainEnd>,
}

impl View<'_> {
    /// The result of a drain of any machine, by its full ID.
    pub fn drain_result(&self, id: &str) -> Option<ChangeResult> {
        self.reports::<Drains>().iter().find_map(|report| {
            let drain = report.value.all.iter().find(|drain| drain.id == id)?;
            let survey = match drain.end {
                Some(_) => Survey::default(),
                None => self.survey_drain(&report.peer, Reach::Cluster),
            };
            Some(self.result_of(&report.peer, drain, &survey))
        })
    }

    /// The ID of a machine's latest drain.
    pub fn latest_drain(&self, peer: &PeerId) -> Option<String> {
        self.brain.state().drains_of(peer).all.pop().map(|drain| drain.id)
    }

    /// Whether a machine's peer records its drains, and so can force one.
    pub fn records_drains(&self, peer: &PeerId) -> bool {
        self.brain.state().supports(peer, crate::wire::PROTOCOL_V6)
    }

    /// Judges this machine's open drain.
    pub fn open_drain(&self) -> Option<OpenDrain> {
        let me = self.brain.me();
        let drain = self.brain.state().drains_of(&me).all.pop().filter(|drain| drain.end.is_none())?;
        Some(OpenDrain { id: drain.id, verdict: self.judge_drain(&self.survey_drain(&me, Reach::Cluster)) })
    }

    /// The recorded end of a drain, or else what `survey` says about it.
    pub(super) fn result_of(&self, peer: &PeerId, drain: &Drain, survey: &Survey) -> ChangeResult {
        let mut result = ChangeResult::default();
        result.id.clone_from(&drain.id);
        result.kind = "drain".into();
        result.machine = Some(self.name_of(peer));
        result.author.clone_from(&drain.author);
        result.asked_at = rfc3339(drain.asked_at);
        result.recorded = drain.end.is_some();

        // Only the drained machine can tell whether an undrain, or an obstacle other than a failing task, is real. This
        // peer's view may lag.
        let is_certain = |end: &DrainEnd| end.ending == Ending::Succeeded || end.blame.is_some();
        let Some(end) = drain.end.clone().or_else(|| self.judge_drain(survey).filter(is_certain)) else {
            let report = &survey.report;
            let awaited = if report.obstacles.is_empty() { &report.remaining } else { &report.obstacles };
            let reason = if awaited.is_empty() { "waiting for the machine".into() } else { brief(awaited).join("; ") };
            result.reason = Some(reason);
            return result;
        };

        result.state = match end.ending {
            Ending::Succeeded => ChangeState::Succeeded,
            Ending::Failed => ChangeState::Failed,
            Ending::Cancelled => ChangeState::Cancelled,
        };
        result.ended_at = Some(rfc3339(end.at));
        result.reason = end.reason;
        result.warnings = end.warnings;
        if let Some(blame) = end.blame {
            result.service = Some(blame.service);
            result.task = Some(blame.task);
            result.claim = Some(blame.claim);
        }
        result
    }

    /// The end of an open drain, if it has reached one.
    fn judge_drain(&self, survey: &Survey) -> Option<DrainEnd> {
        let report = &survey.report;
        let end = DrainEnd { at: self.majority_wall(), warnings: brief(&report.warnings), ..DrainEnd::default() };

        if !report.draining {
            Some(DrainEnd { ending: Ending::Cancelled, reason: Some("the machine was undrained".into()), ..end })
        } else if report.remaining.is_empty() && !survey.outages.is_empty() {
            Some(DrainEnd { ending: Ending::Failed, reason: Some(brief(&survey.outages).join("; ")), ..end })
        } else if report.remaining.is_empty() {
            Some(DrainEnd { ending: Ending::Succeeded, ..end })
        } else if report.obstacles.is_empty() {
            None
        } else {
            let reason = Some(brief(&report.obstacles).join("; "));
            Some(DrainEnd { ending: Ending::Failed, reason, blame: survey.blame.clone(), ..end })
        }
    }

    /// The service of a task that served when the drain reached it, and so must get a stable successor.
    pub(super) fn owed_successor(&self, claim: &Claim, drain: Option<&Drain>) -> Option<&ServiceSpec> {
        let task = &claim.task;
        let spec = self.service_wanting(task)?;
        if spec.is_batch() || self.sleeps(&task.app, &task.service) {
            return None;
        }

        let was_ready = self.was_ready(claim);
        let has_served = match claim.ended_at {
            None => was_ready,
            Some(ended_at) => {
                let is_of_this_drain = drain.is_none_or(|drain| ended_at >= drain.since);
                was_ready && is_of_this_drain && ran_ms(claim) >= spec.stable_after_ms()
            }
        };
        has_served.then_some(spec)
    }

    /// Whether a task is ready, or was so when the drain stopped it.
    fn was_ready(&self, claim: &Claim) -> bool {
        claim.started_at.is_some() && claim.health.serves() && self.brain.state().unready_at_stop(&claim.id).is_none()
    }

    pub(super) fn has_stable_successor(&self, claim: &Claim, spec: &ServiceSpec) -> bool {
        let has_failures = self.successors(claim).any(has_failed);
        self.working_heirs(claim).any(|entry| {
            // The image's health check also stands in for the monitoring period.
            if spec.rollout.update.is_none() && entry.claim.health == Health::Healthy {
                return true;
            }

            if let Some(ready_ms) = self.brain.state().successor_ready_ms(&entry.claim.id) {
                return self.now.ms.saturating_sub(ready_ms) >= spec.stable_after_ms();
            }

            // It was ready before the drain, so only its start is known. A wrong clock must not delay the drain.
            let started_at = entry.claim.started_at.unwrap_or(0);
            if started_at > self.now.wall.saturating_add(SKEW_MS) {
                return !has_failures;
            }
            self.now.wall.saturating_sub(started_at) >= spec.stable_after_ms()
        })
    }

    /// The tasks that serve in the slot of a drained task. An earlier attempt counts too, as after a rollback.
    pub(super) fn working_heirs(&self, claim: &Claim) -> impl Iterator<Item = &ClaimEntry> {
        let (task, attempt) = (&claim.task, claim.attempt);
        let entries = self.brain.index().slots(&task.app, &task.service).and_then(|slots| slots.get(&task.slot));
        entries.into_iter().flatten().filter(move |entry| {
            let is_heir = entry.claim.attempt > attempt || !self.brain.state().is_draining(&entry.owner);
            is_heir && serves(entry) && self.is_up_now(&entry.owner)
        })
    }

    /// Describes the outage of a service whose task no other machine can take, if none of its tasks serves.
    pub(super) fn outage(&self, peer: &PeerId, claim: &Claim, drain: Option<&Drain>, why: &str) -> Option<String> {
        let task = &claim.task;
        let spec = self.owed_successor(claim, drain)?;

        // A service with data on the machine is expected to be down while the machine is serviced.
        if spec.container.mounts.has_named() || volumes::local_data_on(&self.brain.env, task, peer).is_some() {
            return None;
        }

        let slots = self.brain.index().slots(&task.app, &task.service)?;
        if slots.values().flatten().any(|entry| serves(entry) && self.is_up_now(&entry.owner)) {
            return None;
        }

        let service = self.titled(&task.app.namespace, format!("{}.{}", task.app.name, task.service));
        Some(format!("{} is empty, but {service} is down: no other machine can take it ({why})", self.name_of(peer)))
    }

    /// Describes the outage of a drained server whose successor has failed, and is not restarted.
    pub(super) fn final_failure(&self, peer: &PeerId, claim: &Claim, drain: &Drain) -> Option<String> {
        if !claim.state.has_ended() || StopReason::of_claim(claim) != Some(StopReason::Draining) {
            return None;
        }
        let task = &claim.task;
        let spec = self.owed_successor(claim, Some(drain)).filter(|spec| spec.is_ending_server())?;
        let last = self.successors(claim).max_by_key(|entry| entry.claim.attempt)?;
        if !has_failed(last) || last.claim.exit_code == Some(0) {
            return None;
        }

        let document = self.brain.documents().get(&task.app)?;
        if !self.is_finished(document, &task.service, revision_of(document, &task.service, spec), &task.slot) {
            return None;
        }
        let name = self.titled(&task.app.namespace, task.to_string());
        let (machine, other) = (self.name_of(peer), self.name_of(&last.owner));
        Some(format!("{name} has left {machine}, but its replacement has failed on {other}, and is not restarted"))
    }

    /// Describes how the successors of a drained task fail, if they do.
    pub(super) fn failed_handover(
        &self,
        peer: &PeerId,
        claim: &Claim,
        drain: Option<&Drain>,
    ) -> Option<(String, Blame)> {
        let spec = self.owed_successor(claim, drain)?;
        if self.has_stable_successor(claim, spec) {
            return None;
        }
        let (successor, cause) = self.failing_successor(claim, spec, drain)?;

        // A forced drain first empties the machine.
        let has_tasks = self.brain.index().claims_of(peer).any(|claim| !claim.state.has_ended());
        if has_tasks && !self.brain.state().holds_drain(peer) {
            return None;
        }

        let task = self.titled(&claim.task.app.namespace, claim.task.to_string());
        let machine = self.name_of(peer);
        let text = if claim.state >= ClaimState::Stopping {
            format!("{task} has left {machine}, but its replacement {cause}")
        } else {
            format!(
                "{task} keeps running on {machine}, because its replacement {cause}; \
                 `rialto machine drain {machine} --force` stops it anyway"
            )
        };
        Some((text, Blame { service: claim.task.service.clone(), task, claim: successor.claim.id.hex() }))
    }

    /// Describes a stand-in that holds a drain up, or that a forced drain has stopped although nothing else works.
    pub(super) fn survey_stand_in(&self, peer: &PeerId, claim: &Claim, drain: &Drain, survey: &mut Survey) {
        let task = &claim.task;
        let Some(spec) = self.brain.state().desired_service(&task.app, &task.service) else { return };
        let is_surplus = spec.replicas > 0 && task.slot.parse::<u32>().is_ok_and(|number| number > spec.replicas);
        if !is_surplus || spec.mode != Mode::Replicated || spec.is_batch() || !self.was_ready(claim) {
            return;
        }
        let Some(slots) = self.brain.index().slots(&task.app, &task.service) else { return };

        // Every task of a kept slot counts as a successor of the stand-in.
        let kept = slots.keys().filter(|slot| array::is_own(slot, spec.replicas));
        let origins = kept.map(|slot| Claim {
            task: TaskId { slot: slot.clone(), ..task.clone() },
            attempt: 0,
            ..Claim::default()
        });
        let (working, broken): (Vec<Claim>, Vec<Claim>) =
            origins.partition(|origin| self.has_stable_successor(origin, spec));

        let title = |task: &TaskId| self.titled(&task.app.namespace, task.to_string());
        let machine = self.name_of(peer);
        if claim.state == ClaimState::Running && self.brain.state().holds_drain(peer) {
            let failing = broken.iter().find_map(|origin| self.failing_successor(origin, spec, Some(drain)));
            let Some((entry, cause)) = failing else { return };
            let blamed = title(&entry.claim.task);
            survey.report.obstacles.push(format!(
                "{} keeps running on {machine}, because it stands in for {blamed}, which {cause}; \
                 `rialto machine drain {machine} --force` stops it anyway",
                title(task)
            ));
            survey.blame.get_or_insert(Blame {
                service: task.service.clone(),
                task: blamed,
                claim: entry.claim.id.hex(),
            });
            return;
        }

        let is_forced_out =
            drain.is_forced && claim.state == ClaimState::Stopped && claim.ended_at >= Some(drain.since);
        let has_crashes = broken.iter().any(|origin| self.successors(origin).any(has_failed));
        let is_unserved = broken.iter().all(|origin| self.working_heirs(origin).next().is_none());
        if is_forced_out && working.is_empty() && (has_crashes || is_unserved) && !self.sleeps(&task.app, &task.service)
        {
            survey.outages.push(format!("{} has left {machine}, and no other task of its service works", title(task)));
        }
    }

    /// The successor that shows that waiting will not help, with what is wrong with it.
    fn failing_successor(
        &self,
        claim: &Claim,
        spec: &ServiceSpec,
        drain: Option<&Drain>,
    ) -> Option<(&ClaimEntry, String)> {
        let waited_ms = drain.map_or(u64::MAX, |drain| self.majority_wall().saturating_sub(drain.asked_at));
        let describe = |entry: &ClaimEntry, what: &str| {
            let reason: String =
                entry.claim.reason.as_deref().unwrap_or_default().chars().take(CAUSE_CHARS_MAX).collect();
            let detail = if reason.is_empty() { reason } else { format!(" ({reason})") };
            format!("{what} on {}{detail}", self.name_of(&entry.owner))
        };

        let slots = self.brain.index().slots(&claim.task.app, &claim.task.service)?;
        let entries = slots.get(&claim.task.slot)?;
        let later = entries.iter().filter(|entry| entry.claim.attempt > claim.attempt);

        let latest = later.clone().max_by_key(|entry| entry.claim.attempt)?;
        if latest.claim.state < ClaimState::Stopping && !serves(latest) {
            if latest.claim.health == Health::Unhealthy && waited_ms >= FAILING_MS {
                return Some((latest, describe(latest, "is unhealthy")));
            }
            let age_ms = self.now.wall.saturating_sub(latest.claim.accepted_at);
            if age_ms.min(waited_ms) >= spec.start_deadline_ms() {
                return Some((latest, describe(latest, "does not become ready")));
            }
        }

        // One failure says little, and so do those of the first seconds.
        let failures = later.filter(|entry| has_failed(entry));
        let last = failures.clone().max_by_key(|entry| entry.claim.attempt)?;
        let failed_after_ms = waited_ms.saturating_sub(self.now.ms.saturating_sub(last.ended_ms));
        if failures.count() < 2 || failed_after_ms < FAILING_MS {
            return None;
        }

        let what = match last.claim.exit_code {
            Some(code) if last.claim.state == ClaimState::Exited => format!("exits with code {code}"),
            _ => "fails".to_string(),
        };
        Some((last, describe(last, &what)))
    }

    /// The time of this view by the majority clock, in ms since the Unix epoch.
    fn majority_wall(&self) -> u64 {
        let at_last_step = self.brain.env.majority_now();
        at_last_step.wall.saturating_add(self.now.ms.saturating_sub(at_last_step.ms))
    }
}

/// The first sentences of a list, cut to a length that suits a record.
fn brief(sentences: &[String]) -> Vec<String> {
    let first = sentences.iter().take(SENTENCES_MAX);
    let mut kept: Vec<String> = first.map(|text| text.chars().take(SENTENCE_CHARS_MAX).collect()).collect();
    if sentences.len() > SENTENCES_MAX {
        kept.push(format!("and {} more", sentences.len() - SENTENCES_MAX));
    }
    kept
}
