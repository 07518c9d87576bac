//! Explains each pending task and the steward's placement attempts.

use std::collections::BTreeSet;

use super::TASKS_MAX;
use super::format::{count, time};
use crate::api::{ServiceExplained, WaitingTask};
use crate::base::ids::{AppId, PeerId};
use crate::brain::{PlacementAttempts, revision_of, steward};
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::ClaimState;
use crate::steward::reconcile::Wait;
use crate::view::View;

impl View<'_> {
    /// Adds the reason for each task that is not running. Returns the number of unplaced tasks.
    pub(super) fn explain_tasks(
        &self,
        app: &AppId,
        document: &Document,
        service: &str,
        only: Option<&str>,
        attempts: &PlacementAttempts<'_>,
        told: &mut ServiceExplained,
    ) -> u32 {
        let spec = &document.spec.services[service];
        let revision = revision_of(document, service, spec);
        let slots = self.brain.index().slots(app, service);
        let volume = self.waits_for_volume(app, spec);
        let missing: BTreeSet<&str> = attempts.plan.missing.iter().map(|missing| missing.slot.as_str()).collect();

        let mut placeless = 0;
        for slot in steward::shown_slots(&self.brain.env, app, document, service, spec) {
            if only.is_some_and(|only| only != slot) {
                continue;
            }
            if self.is_finished(document, service, revision, &slot) {
                told.finished += 1;
                continue;
            }

            let entries = slots.and_then(|slots| slots.get(&slot)).map_or(&[][..], Vec::as_slice);
            let here = |entry: &&ClaimEntry| {
                !entry.claim.state.has_ended() && self.brain.members().state(&entry.owner) <= State::Suspect
            };
            let live = entries.iter().filter(here).min_by_key(|entry| entry.claim.state != ClaimState::Running);
            if live.is_some_and(|entry| entry.claim.state == ClaimState::Running) {
                told.running += 1;
                // A start-first replacement may be pending while the old task still runs.
                if attempts.waiting.is_some() && missing.contains(slot.as_str()) {
                    placeless += 1;
                    let why = "running, but no machine accepts its replacement".to_string();
                    told.tasks.push(WaitingTask { task: format!("{}.{service}.{slot}", app.name), why });
                    told.tasks.truncate(TASKS_MAX);
                }
                continue;
            }

            told.waiting += 1;
            if live.is_none() && !attempts.plan.waits.contains_key(&slot) {
                placeless += 1;
            }
            if told.tasks.len() < TASKS_MAX {
                let volume = volume.clone().or_else(|| self.waits_for_own_volume(app, service, spec, &slot));
                let why = match (volume, live) {
                    (Some(volume), None) => volume,
                    _ => self.why(&slot, spec.gang, live, entries, attempts),
                };
                told.tasks.push(WaitingTask { task: format!("{}.{service}.{slot}", app.name), why });
            }
        }
        placeless
    }

    /// Why a slot's task is not running. `live` is its current claim, and `all` are all of its claims.
    pub(super) fn why(
        &self,
        slot: &str,
        gang: bool,
        live: Option<&ClaimEntry>,
        all: &[ClaimEntry],
        attempts: &PlacementAttempts<'_>,
    ) -> String {
        if let Some(entry) = live {
            return self.why_not_running(entry, gang);
        }

        if let Some(settle_ms) = attempts.settle_ms.filter(|settle_ms| *settle_ms > self.now.ms) {
            return format!(
                "the app has a new steward, which waits another {} to learn about running tasks",
                self.time_until(settle_ms)
            );
        }
        if let Some(wait) = attempts.plan.waits.get(slot) {
            return self.why_not_auctioned(wait, all);
        }

        if let Some(machine) = attempts.awarded.get(slot) {
            return format!("awarded to {}; waiting for its confirmation", self.brain.state().machine_name(machine));
        }
        if let Some(until_ms) = attempts.in_auction.get(slot) {
            let (asked, heard) = attempts.asked;
            return format!(
                "auction in progress: {heard} of {asked} machines have responded; it closes in {}",
                self.time_until(*until_ms)
            );
        }

        match attempts.waiting {
            _ if attempts.quota.is_some() => "the quota of its namespace does not allow it yet".into(),
            Some(_) if attempts.plan.together => "its gang must start together, and not all of its tasks fit".into(),
            Some(_) => "no machine accepts it".into(),
            None => "queued for placement".into(),
        }
    }

    /// Why a task that has a claim is not running yet.
    fn why_not_running(&self, entry: &ClaimEntry, gang: bool) -> String {
        let at = self.brain.state().machine_name(&entry.owner);
        let age = time(self.wall_at(&entry.owner).saturating_sub(entry.claim.accepted_at));

        match (entry.claim.state, &entry.claim.reason) {
            (ClaimState::Stopping, _) => format!("its previous run is stopping on {at}"),
            (ClaimState::Starting, _) => {
                format!("{at} is pulling its image or creating its container; placed {age} ago")
            }
            (ClaimState::Accepted, _) if gang => {
                format!("{at} reserves capacity for it until its whole gang is placed")
            }
            (ClaimState::Accepted, Some(reason)) => format!("{at} {reason}"),
            _ => format!("{at} accepted it {age} ago and is about to start it"),
        }
    }

    /// Why the steward does not auction a slot yet. `claims` are the slot's earlier claims.
    fn why_not_auctioned(&self, wait: &Wait, claims: &[ClaimEntry]) -> String {
        let name = |peer: &PeerId| self.brain.state().machine_name(peer);

        match wait {
            Wait::Lost { machine, until_ms } => format!(
                "{} is down; the task is replaced in {} unless the machine returns",
                name(machine),
                self.time_until(*until_ms)
            ),
            Wait::Held { machine, until_ms: Some(until_ms) } => format!(
                "{} is down; the replacement is held for another {}, because too few machines are reachable",
                name(machine),
                self.time_until(*until_ms)
            ),
            Wait::Held { machine, until_ms: None } => {
                format!("{} is down; the replacement is held until more machines are reachable", name(machine))
            }
            Wait::SwitchedOff { machine, until_ms } => format!(
                "{} was shut down; the task is placed when the machine returns, or in {}",
                name(machine),
                self.time_until(*until_ms)
            ),
            Wait::BackOff { times, until_ms } => {
                let last = claims.iter().max_by_key(|entry| entry.claim.attempt);
                let how = last.map_or(String::new(), |entry| match (&entry.claim.reason, entry.claim.exit_code) {
                    (Some(reason), _) => format!(" ({reason})"),
                    (None, Some(code)) => format!(" (last exit code {code})"),
                    (None, None) => String::new(),
                });
                let times = count(u64::from(*times), "time");
                let left = self.time_until(*until_ms);
                format!("exited {times} in a row soon after starting{how}; next restart in {left}")
            }
            Wait::Depends(on) => on.clone(),
            Wait::Turn => "the service's parallelism limit is reached".into(),
        }
    }

    /// Formats the time that is left until a monotonic time in ms.
    fn time_until(&self, until_ms: u64) -> String {
        time(until_ms.saturating_sub(self.now.ms))
    }

    /// An estimate of a machine's wall clock in ms. Its claims use that clock.
    fn wall_at(&self, machine: &PeerId) -> u64 {
        let right_ms = self.brain.majority_offset_ms(self.now);
        let offset_ms = self.brain.env.clock_offset_ms(self.now, machine, right_ms).unwrap_or(0);
        self.now.wall.saturating_add_signed(right_ms.saturating_add(offset_ms))
    }

    /// Describes the steward's placement attempts. Other peers have no such information.
    pub(super) fn explain_steward(&self, attempts: &PlacementAttempts<'_>, placeless: u32) -> Vec<String> {
        let mut said = Vec::new();
        if let Some(waiting) = attempts.waiting
            && placeless > 0
        {
            let since = time(self.brain.env.majority_now().wall.saturating_sub(waiting.rank.since));
            let again = time(waiting.due_ms().saturating_sub(self.now.ms));
            let tries = count(u64::from(waiting.tries) + 1, "time");
            let tasks = count(u64::from(waiting.count), "task");
            said.push(format!(
                "{tasks} unplaced for {since}; placement was tried {tries}, next try in {again} or when \
                     capacity is freed"
            ));
        }
        said
    }
}
