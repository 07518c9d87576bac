//! Finds what is wrong in the cluster, as facts that a notification can follow from their start to their end.

use std::collections::BTreeSet;

use super::failed_jobs::ending;
use super::{Reach, TokenFault, View, is_apart};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::{revision_of, steward};
use crate::ledger::Document;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::index::ClaimEntry;
use crate::ledger::index::tokens::TokenRecord;
use crate::membership::State;
use crate::model::change::ChangeKind;
use crate::model::namespace::{cli_for, unqualify};
use crate::model::rollout::Phase;
use crate::model::{Claim, ClaimState, Outcome};
use crate::steward::failures::has_failed;
use crate::steward::slot::{last_first, ran_ms};
use crate::steward::unhealthy::is_unhealthy;

/// A task keeps failing once this many attempts in a row have failed.
const FAILURES_MIN: usize = 3;
/// A task has recovered once it runs for this long, and twice as long as its recent failures did, in ms.
const RECOVERED_MS: u64 = 30_000;
/// The longest time between the change that orders a rollback and the start of that rollback, in ms.
const ROLLBACK_MS: u64 = 600_000;
/// A token with a shorter lifetime is meant to expire, in ms.
const TOKEN_LIFETIME_MS_MIN: u64 = 86_400_000;
/// The earliest warning about a token, before its expiry, in ms.
const TOKEN_EXPIRING_MS: u64 = 7 * 86_400_000;

/// Something that is wrong now. Its kind, namespace and subject identify it on every peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trouble {
    pub kind: &'static str,
    /// `None` if it belongs to no single namespace.
    pub namespace: Option<String>,
    /// The name of the machine, service, volume, host or token.
    pub subject: String,
    pub text: String,
    /// The machine, if the trouble affects everything on one.
    pub machine: Option<PeerId>,
    /// It changes when there is something new to say, unlike the text, which can change at any time.
    pub stage: u64,
    /// Whether it may be beginning or ending, so that it is neither a failure nor a recovery yet.
    pub is_uncertain: bool,
    /// Whether an administrator has probably caused it on purpose.
    pub is_planned: bool,
}

impl Trouble {
    pub const MACHINE_DOWN: &'static str = "machine_down";
    pub const DISK_FILLING: &'static str = "disk_filling";
    pub const TASK_FAILING: &'static str = "task_failing";
    pub const ROLLOUT_FAILED: &'static str = "rollout_failed";
    pub const JOB_FAILED: &'static str = "job_failed";
    pub const BACKUP_FAILED: &'static str = "backup_failed";
    pub const CERTIFICATE_EXPIRING: &'static str = "certificate_expiring";
    pub const TOKEN_EXPIRING: &'static str = "token_expiring";

    pub fn new(kind: &'static str, namespace: Option<&str>, subject: impl Into<String>, text: String) -> Self {
        Self { kind, namespace: namespace.map(Into::into), subject: subject.into(), text, ..Self::default() }
    }
}

impl View<'_> {
    /// The troubles that the ledger and the failure detector show, in all namespaces. A text names nothing of another
    /// namespace. Single runs, frameworks and the copies of drills are left out, because their callers see their results.
    pub fn troubles(&self) -> Vec<Trouble> {
        let mut all = self.machine_troubles();
        let is_watched = |document: &Document| !document.spec.single_run && document.spec.drill_mark().is_none();
        for (_, document) in self.apps_within(Reach::Cluster).filter(|(_, document)| is_watched(document)) {
            for name in document.spec.services.keys() {
                all.extend(self.rollout_trouble(document, name));
                all.extend(self.task_trouble(document, name));
                all.extend(self.job_trouble(document, name));
            }
        }
        for backup in self.backup_statuses(Reach::Cluster) {
            let view = self.in_namespace(&backup.namespace);
            let trouble = |text| Trouble::new(Trouble::BACKUP_FAILED, Some(&backup.namespace), &backup.volume, text);
            all.extend(view.backup_warnings(std::slice::from_ref(&backup)).into_iter().map(trouble));
        }
        all.extend(self.drill_troubles());
        all.extend(self.certificate_troubles());
        all.extend(self.token_troubles());
        all
    }

    /// The namespaces that have a task or a volume on a machine.
    pub fn namespaces_on(&self, peer: &PeerId) -> BTreeSet<&str> {
        let index = self.brain.index();
        let tasks = index.claims_of(peer).filter(|claim| !claim.state.has_ended());
        let volumes = index.volumes.of(peer).filter(|volume| !volume.given_up).map(|volume| unqualify(&volume.name).0);
        tasks.map(|claim| claim.task.app.namespace.as_str()).chain(volumes).collect()
    }

    fn machine_troubles(&self) -> Vec<Trouble> {
        let (index, mut all) = (self.brain.index(), Vec::new());
        for (peer, machine) in index.machines.iter() {
            let (name, state) = (&machine.name, self.brain.members().state(peer));
            let trouble = |kind, text| Trouble { machine: Some(*peer), ..Trouble::new(kind, None, name, text) };
            if matches!(state, State::Suspect | State::Down) {
                let verb = if machine.switched_off { "was shut down, and has not returned" } else { "is down" };
                let down = trouble(Trouble::MACHINE_DOWN, format!("machine {name} {verb}"));
                all.push(Trouble { is_uncertain: state == State::Suspect, is_planned: machine.draining, ..down });
            }
            if state != State::Left && index.vitals.get(peer).is_some_and(|one| one.signed.vitals.is_disk_full()) {
                let text = format!("the disk of {name} is full; no task starts there until space is freed");
                all.push(Trouble {
                    stage: 1,
                    is_uncertain: state != State::Alive,
                    ..trouble(Trouble::DISK_FILLING, text)
                });
            }
        }
        all
    }

    /// A rollout that has stopped or was rolled back automatically. The next one that succeeds ends the trouble.
    fn rollout_trouble(&self, document: &Document, name: &str) -> Option<Trouble> {
        let (app, progress) = (&document.app, self.brain.state().progress_of(&document.app, name)?);
        let outcome = match progress.phase {
            Phase::Failed => Some("failed"),
            _ if progress.back && self.is_automatic_rollback(document, progress.began) => {
                Some("failed and was rolled back")
            }
            Phase::Done => return None,
            _ => None,
        };
        let reason = progress.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        let (service, cli, verb) = (format!("{}.{name}", app.name), cli_for(&app.namespace), outcome.unwrap_or("runs"));
        let text = format!("the rollout of {service} {verb}{reason}; see `{cli} events {}`", app.name);
        Some(Trouble {
            stage: progress.began.wrapping_add(u64::from(progress.phase == Phase::Failed)),
            is_uncertain: outcome.is_none(),
            ..Trouble::new(Trouble::ROLLOUT_FAILED, Some(&app.namespace), service, text)
        })
    }

    /// Whether a steward ordered the rollback that is closest in time to `began`.
    fn is_automatic_rollback(&self, document: &Document, began: u64) -> bool {
        let changes = self.brain.index().changes_of(&document.app);
        let records = changes.filter_map(|(owner, key)| Some(&self.brain.ledger().get(owner, key)?.record));
        let rollbacks = records.filter(|record| record.stamp.abs_diff(began) < ROLLBACK_MS).filter_map(|record| {
            let class = ClassifiedChange::decode(record.value.as_deref()?)?.class;
            let is_rollback = matches!(class.kind, ChangeKind::Rollback | ChangeKind::ServiceRollback);
            is_rollback.then_some((record.stamp.abs_diff(began), class.by_steward))
        });
        rollbacks.min().is_some_and(|(_, by_steward)| by_steward)
    }

    /// A service whose tasks crash again and again, or fail their health checks.
    fn task_trouble(&self, document: &Document, name: &str) -> Option<Trouble> {
        let (app, spec) = (&document.app, &document.spec.services[name]);
        // These are reported as jobs, once they have no retry left.
        if spec.schedule.is_some() || spec.batch.retries.is_some() {
            return None;
        }
        let (revision, slots) = (revision_of(document, name, spec), self.brain.index().slots(app, name)?);
        let failing = slots.iter().filter_map(|(slot, entries)| Some((slot, self.failure(entries, revision)?)));
        let mut failing: Vec<_> = failing.collect();
        failing.retain(|(slot, _)| !self.is_finished(document, name, revision, slot));
        if !failing.is_empty() {
            let wanted = BTreeSet::from_iter(steward::shown_slots(&self.brain.env, app, document, name, spec));
            failing.retain(|(slot, _)| wanted.contains(*slot) && !self.sleeps(app, name));
        }
        let (_, (is_certain, claim)) = failing.iter().rev().max_by_key(|(_, (is_certain, _))| *is_certain)?;
        let cause = match claim.state {
            ClaimState::Running => "it is unhealthy".into(),
            _ if claim.oom_killed => "out of memory".into(),
            ClaimState::Exited => ending(claim.exit_code, claim.reason.as_deref()),
            _ => ending(None, claim.reason.as_deref()),
        };
        let (service, cli) = (format!("{}.{name}", app.name), cli_for(&app.namespace));
        let text = format!("{service} keeps failing ({cause}); see `{cli} logs {service}.{}`", claim.task.slot);
        let trouble = Trouble::new(Trouble::TASK_FAILING, Some(&app.namespace), service, text);
        Some(Trouble { is_uncertain: !*is_certain, ..trouble })
    }

    /// The claim that shows a slot's latest failure if the slot has not recovered, and whether it keeps failing.
    fn failure<'e>(&self, entries: &'e [ClaimEntry], revision: u64) -> Option<(bool, &'e Claim)> {
        let live = || entries.iter().filter(|entry| !entry.claim.state.has_ended() && self.is_up_now(&entry.owner));
        if let Some(entry) = live().find(|entry| is_unhealthy(entry)) {
            return Some((true, &*entry.claim));
        }
        let is_past = |entry: &&ClaimEntry| entry.claim.revision == revision && entry.claim.state.has_ended();
        let mut ended: Vec<&ClaimEntry> = entries.iter().filter(is_past).collect();
        ended.order_by_key(last_first);
        let streak = ended.iter().take(FAILURES_MIN).take_while(|entry| has_failed(entry)).count();
        let longest = ended[..streak].iter().map(|entry| ran_ms(&entry.claim)).max()?;
        let (now, enough) = (self.cluster_time(), RECOVERED_MS.max(2 * longest));
        let has_recovered =
            live().any(|entry| entry.claim.started_at.is_some_and(|at| now.saturating_sub(at) >= enough));
        let last: &'e ClaimEntry = ended[0];
        (!has_recovered).then_some((streak == FAILURES_MIN, &*last.claim))
    }

    /// A job that has failed, or whose latest scheduled or requested run has.
    fn job_trouble(&self, document: &Document, name: &str) -> Option<Trouble> {
        let (app, spec) = (&document.app, &document.spec.services[name]);
        let (job, cli) = (format!("{}.{name}", app.name), cli_for(&app.namespace));
        let trouble = |text| Trouble::new(Trouble::JOB_FAILED, Some(&app.namespace), &job, text);
        if spec.schedule.is_some() {
            let run = self.failed_run(document, name)?;
            let text =
                format!("the last scheduled run of {job} failed ({}); see `{cli} logs {}`", run.reason, run.task);
            return Some(trouble(text));
        }
        let (revision, outcomes) = (revision_of(document, name, spec), || document.outcomes_of(name));
        let run_of = |outcome: &Outcome| crate::steward::array::parts(&outcome.slot).0.map(String::from);
        let latest = outcomes().filter(|outcome| is_apart(&outcome.slot)).max_by_key(|outcome| outcome.ended_at);
        let latest = latest.and_then(run_of);
        let counts = |outcome: &Outcome| match is_apart(&outcome.slot) {
            true => run_of(outcome) == latest,
            // A later requested run replaces the result of the job's own tasks.
            false => latest.is_none() && spec.replicas > 0,
        };
        let failed = outcomes().filter(|outcome| outcome.exit_code != Some(0) && counts(outcome));
        let outcome = failed.max_by_key(|outcome| outcome.revision == revision)?;
        let is_outdated = !is_apart(&outcome.slot) && outcome.revision != revision;
        // The new revision runs the slot again, and its outcome then replaces this one.
        let runs_again = || {
            let wanted = steward::shown_slots(&self.brain.env, app, document, name, spec);
            spec.is_batch() && wanted.contains(&outcome.slot)
        };
        if is_outdated && !runs_again() {
            return None;
        }
        let reason = ending(outcome.exit_code, outcome.reason.as_deref());
        let text = format!("the job {job} failed ({reason}); see `{cli} logs {job}.{}`", outcome.slot);
        Some(Trouble { stage: outcome.revision, is_uncertain: is_outdated, ..trouble(text) })
    }

    /// The tokens in the last quarter of their lifetime, and those that are still listed after their expiry.
    fn token_troubles(&self) -> Vec<Trouble> {
        let (checker, now) = (self.token_checker(), self.cluster_time());
        let trouble = |record: &TokenRecord| {
            let (grant, lifetime) = (&record.grant, record.grant.expires.saturating_sub(record.created));
            let is_due = now >= grant.expires.saturating_sub(TOKEN_EXPIRING_MS.min(lifetime / 4));
            if !is_due || lifetime < TOKEN_LIFETIME_MS_MIN || record.is_from_sign_on() {
                return None;
            }
            let (stage, verb) = match checker.check(grant, 0) {
                Ok(()) => (0, "expires"),
                Err(TokenFault::Expired(_)) if checker.survives(grant, None) => (1, "expired"),
                Err(_) => return None,
            };
            let namespaces: Vec<&String> = checker.namespaces_in(grant).collect();
            let only = namespaces.first().filter(|_| namespaces.len() == 1 && !grant.cluster_admin);
            let (id, user, at) = (grant.id.hex()[..12].to_string(), &grant.user, rfc3339(grant.expires));
            let text = format!("the token {id} of {user} {verb} at {at}; create another one, and revoke this one");
            Some(Trouble { stage, ..Trouble::new(Trouble::TOKEN_EXPIRING, only.map(|name| name.as_str()), id, text) })
        };
        self.token_records().filter_map(trouble).collect()
    }
}
