//! Reports work that keeps being preempted, and so may never finish.

use std::collections::BTreeSet;

use super::findings::of_service;
use super::{Finding, View, is_apart};
use crate::brain::{revision_of, rules};
use crate::ledger::Document;
use crate::model::Claim;

/// The number of preemptions that cause the warning.
const PREEMPTIONS_MIN: u32 = 3;
/// How long the warning outlasts the last preemption, in ms. Ended claims are kept no longer.
const RECENT_MS: u64 = 3_600_000;

impl View<'_> {
    /// A service with an unfinished task that keeps being preempted.
    pub(super) fn preemption_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let app = &document.app;
        let spec = document.spec.services.get(name)?;
        // A framework hears of each preemption, and decides itself what runs again.
        if spec.replicas == 0 || app.is_framework() {
            return None;
        }

        let now = self.cluster_time();
        let is_recent = |claim: &&Claim| {
            rules::was_preempted(claim) && claim.ended_at.is_none_or(|at| now.saturating_sub(at) < RECENT_MS)
        };

        let mut times: u32 = 0;
        let mut rounds = BTreeSet::new();
        for (slot, entries) in self.brain.index().slots(app, name)? {
            let recent: Vec<&Claim> = entries.iter().map(|entry| &*entry.claim).filter(is_recent).collect();
            if recent.is_empty() {
                continue;
            }
            let Some(last) = entries.iter().max_by_key(|entry| entry.claim.attempt) else { continue };
            let revision = revision_of(document, name, spec);
            let is_current = is_apart(slot) || last.claim.revision == revision;
            if !is_current || self.is_finished(document, name, revision, slot) {
                continue;
            }

            let recent = recent.iter().filter(|claim| claim.revision == last.claim.revision);
            let attempts: BTreeSet<u32> = recent.map(|claim| claim.attempt).collect();
            times = times.max(attempts.len() as u32);
            rounds.extend(attempts);

            // A job starts from the beginning each time, however far apart its preemptions are.
            if spec.is_batch() {
                let earlier = rules::earlier_preemptions(&self.brain.env, &last.owner, &last.claim);
                times = times.max(earlier.saturating_add(u32::from(rules::was_preempted(&last.claim))));
            }
        }

        // Each round may have lost another member.
        if spec.restarts_together() {
            times = times.max(rounds.len() as u32);
        }
        if times < PREEMPTIONS_MIN {
            return None;
        }

        let text = |service: &str| format!("{service} keeps being preempted ({times} times so far)");
        let cure = format!(
            "ask a cluster administrator for a minimum run time, as with `rialto namespace update {} --min-runtime 2h`, \
             or for a guarantee",
            app.namespace
        );
        Some(of_service(Finding::TASK_PREEMPTED, app, name, text).cured_by(cure))
    }
}
