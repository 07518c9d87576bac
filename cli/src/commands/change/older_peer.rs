//! Estimates the result of a change at a peer of protocol 5 or below, from the routes that such a peer has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rialto_client::Client;
use rialto_operations::verdict::Rules;
use rialto_protocol::api::{ChangeResult, ChangeState, ErrorCode, RolloutRow, TaskRow, has_ended, present};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::change::ChangeKind;
use tokio::time::Instant;

use super::{Awaited, Subject, wait_running};
use crate::commands::deploy::progress::is_up;
use crate::commands::ps::state;
use crate::commands::wait::retry;
use crate::exit::Failure;

/// A program that cannot run usually exits within this time.
const SETTLED: Duration = Duration::from_secs(1);

/// What earlier polls have seen.
#[derive(Default)]
pub struct Estimate {
    /// The revision of each named service, when the definition was last known to be the change's own.
    revisions: Option<BTreeMap<String, u64>>,
    /// When each new task without a health check was first seen running, by claim.
    seen: BTreeMap<String, Instant>,
}

impl Estimate {
    pub async fn poll(
        &mut self,
        client: &Client,
        awaited: &Awaited<'_>,
        at_most: Duration,
    ) -> Result<ChangeResult, Failure> {
        let mut runs = true;
        for name in awaited.names {
            let at_most = if runs { at_most } else { Duration::ZERO };
            match retry(async || wait_running(client, name, at_most).await).await {
                Err(error) if error.code() == Some(ErrorCode::TimedOut) => runs = false,
                answer => answer?,
            }
        }
        let mut rows = retry(async || client.tasks(Some(awaited.name()), false).await).await?.data.tasks;
        rows.retain(|row| awaited.means(&row.service));
        let rollouts = retry(async || client.rollouts(awaited.app()).await).await?.data.rollouts;

        // The definition is read last, so the tasks above are not those of a later change.
        let spec = retry(async || awaited.read_spec(client).await).await?;
        if let Some(result) = self.replacement(client, awaited, &spec).await? {
            return Ok(result);
        }
        Ok(failed_task(awaited, &spec, &rows).unwrap_or_else(|| self.progress(awaited, &spec, &rows, &rollouts, runs)))
    }

    /// Finds the later change that has replaced the definition. The first poll may already come after it.
    async fn replacement(
        &mut self,
        client: &Client,
        awaited: &Awaited<'_>,
        spec: &AppSpec,
    ) -> Result<Option<ChangeResult>, Failure> {
        let revisions = spec.services.iter().map(|(name, service)| (name.clone(), service.revision())).collect();
        let earlier = self.revisions.replace(revisions);
        if earlier == self.revisions {
            return Ok(None);
        }
        let Subject::Change(id) = awaited.subject else { return Ok(earlier.map(|_| ended(ChangeState::Superseded))) };

        let history = retry(async || client.typed_history(awaited.app(), false).await).await?.data.revisions;
        let mut later = history.iter().skip_while(|one| one.row.revision != id).filter(|one| one.row.revision != id);
        let kinds = [ChangeKind::Deploy, ChangeKind::Rollback, ChangeKind::ServiceRollback];
        Ok(later.find(|one| kinds.contains(&one.kind)).map(|one| {
            let is_automatic = one.by_steward && one.kind != ChangeKind::Deploy;
            let mut result = ended(if is_automatic { ChangeState::RolledBack } else { ChangeState::Superseded });
            result.reason = is_automatic.then(|| "too many of its new tasks failed".into());
            result.replaced_by = Some(one.row.revision.clone());
            result
        }))
    }

    /// Judges a change in which no task has failed. It `runs` if the peer's wait has ended.
    fn progress(
        &mut self,
        awaited: &Awaited<'_>,
        spec: &AppSpec,
        rows: &[TaskRow],
        rollouts: &[RolloutRow],
        runs: bool,
    ) -> ChangeResult {
        let is_settled = self.is_settled(awaited, spec, rows);
        let mut result = ChangeResult::default();
        let mut is_done = runs && is_settled;
        for rollout in rollouts.iter().filter(|_| !matches!(awaited.subject, Subject::Successor(_))) {
            let RolloutRow { service, updated, total, .. } = rollout;
            let Some(own) = spec.services.get(service).filter(|own| !own.is_batch() && own.replicas > 0) else {
                continue;
            };
            let earlier = awaited.before.rollouts.iter().find(|one| one.service == *service && one.to == rollout.to);
            let had_failed = earlier.is_some_and(|earlier| earlier.phase == "failed");
            let is_stuck = !runs && updated < total && rollout.to == format!("{:016x}", own.revision());
            let is_unprepared = earlier.is_none() && rollout.failed > 0 && rollout.reason.is_some();

            let verb = match rollout.phase.as_str() {
                "failed" if !had_failed || is_stuck => "stopped",
                "going" if is_unprepared => "cannot go on",
                "going" | "reverting" => {
                    is_done = false;
                    continue;
                }
                "canary" if is_settled && has_canaries(service, rows) => {
                    result.awaits_promotion.push(service.clone());
                    continue;
                }
                _ => continue,
            };
            let cause = rollout.reason.as_deref().unwrap_or("too many tasks failed");
            let name = format!("{}.{service}", awaited.app());
            let mut result = ended(ChangeState::Failed);
            result.reason = Some(format!("rollout of {name} {verb} with {updated} of {total} tasks updated: {cause}"));
            result.service = Some(service.clone());
            return result;
        }
        if is_done { ended(ChangeState::Succeeded) } else { result }
    }

    /// Whether each new task of a server that has no health check has run for [`SETTLED`], and one of each job.
    fn is_settled(&mut self, awaited: &Awaited<'_>, spec: &AppSpec, rows: &[TaskRow]) -> bool {
        let new = || rows.iter().filter(|row| awaited.before.is_new(row) && !row.outdated);
        let mut settled: BTreeSet<&String> =
            new().filter(|row| row.exit_code == Some(0)).map(|row| &row.service).collect();
        let earlier = std::mem::take(&mut self.seen);
        let mut young = Vec::new();
        for row in new().filter(|row| row.state == "running" && row.health.is_none()) {
            let claim = row.claim.clone().unwrap_or_default();
            let since = earlier.get(&claim).copied().unwrap_or_else(Instant::now);
            self.seen.insert(claim, since);
            if since.elapsed() < SETTLED {
                young.push(&row.service);
            } else {
                settled.insert(&row.service);
            }
        }

        let is_exempt = |name: &String| {
            let service = spec.services.get(name);
            service.is_none_or(|one| one.schedule.is_some() || (one.is_batch() && settled.contains(name)))
        };
        let is_up_or_job =
            |row: &TaskRow| is_up(row) || spec.services.get(&row.service).is_none_or(|one| one.is_batch());
        // The peer's wait may have ended just before an exit.
        let has_crashed = present(new()).into_values().any(|row| row.state == "exited" && !is_up_or_job(row));
        young.into_iter().all(is_exempt) && !has_crashed
    }
}

fn ended(state: ChangeState) -> ChangeResult {
    let mut result = ChangeResult::default();
    result.state = state;
    result
}

fn has_canaries(service: &str, rows: &[TaskRow]) -> bool {
    let is_canary = |row: &&TaskRow| row.service == service && !row.outdated && !row.lost && !has_ended(row);
    let canaries: Vec<&TaskRow> = rows.iter().filter(is_canary).collect();
    !canaries.is_empty() && canaries.into_iter().all(is_up)
}

/// Finds a job that has failed for good, or a task in a crash loop.
fn failed_task(awaited: &Awaited<'_>, spec: &AppSpec, rows: &[TaskRow]) -> Option<ChangeResult> {
    let rules = Rules::new(spec);
    let before = awaited.before;
    let blame = |row: &TaskRow, what: String| {
        let why = row.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        let mut result = ended(ChangeState::Failed);
        result.reason = Some(format!("{what}: {}{why}", state(row)));
        result.service = Some(row.service.clone());
        result.task = Some(row.task.clone());
        result.claim.clone_from(&row.claim);
        result
    };

    // An earlier failure counts only if the unchanged definition has nothing but jobs.
    let has_only_jobs = spec.services.values().all(|one| one.is_batch() && one.schedule.is_none());
    let counts_earlier = awaited.subject == Subject::Definition && has_only_jobs;
    let is_failed = |row: &&TaskRow| rules.is_failed_job(row) && (counts_earlier || !before.had_ended(row));
    if let Some(row) = present(rows).into_values().find(is_failed) {
        return Some(blame(row, format!("the job {} has failed", row.task)));
    }

    let ends = rules.crash_loop(rows.iter().filter(|row| before.is_new(row)))?;
    let last = ends.iter().max_by_key(|row| row.attempt)?;
    Some(blame(last, format!("{} keeps crashing: it ended {} times; last state", last.task, ends.len())))
}
