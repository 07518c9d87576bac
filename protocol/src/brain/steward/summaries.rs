//! Merges the machines' reports of peak use into one record for each service, and deletes obsolete records.

use std::collections::BTreeMap;

use rialto_sizing::Summary;

use super::Steward;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::base::injected_bug::SummaryBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::index::summaries::{ServiceKey, Summaries};
use crate::ledger::record::Kind;

/// The shortest interval between writes of one app's summaries, in ms. Its machines often report together.
const WRITE_MS: u64 = 10_000;

/// The reports about one app that are not in the ledger yet. Machines repeat them if they are lost.
#[derive(Debug, Default)]
pub(super) struct Unwritten {
    services: BTreeMap<String, Summary>,
    /// The earliest monotonic time of the next write, in ms.
    write_ms: u64,
}

impl Steward {
    /// Handles a machine's report.
    pub(in crate::brain) fn handle_peaks(&mut self, env: &Env, reports: Vec<(AppId, String, Summary)>) {
        let now = env.majority_now();
        for (app, service, report) in reports {
            let is_wanted = report.is_valid() && env.state.is_summarised(&app, &service);
            let Some(stewarded) = self.stewarded.get_mut(&app).filter(|_| is_wanted) else { continue };
            stewarded.peaks.services.entry(service).or_default().merge(&report.until(now.wall));
            self.timers.schedule(&app, stewarded.peaks.write_ms.max(now.ms));
        }
    }

    /// Records the reports about an app, together with all that earlier stewards have recorded.
    pub(super) fn write_summaries(&mut self, env: &mut Env, app: &AppId) {
        let unwritten = self.stewarded.get_mut(app).map(|stewarded| &mut stewarded.peaks);
        let Some(unwritten) = unwritten.filter(|unwritten| !unwritten.services.is_empty()) else { return };
        let now = env.majority_now();
        if now.ms < unwritten.write_ms {
            return self.timers.schedule(app, unwritten.write_ms);
        }
        unwritten.write_ms = now.ms + WRITE_MS;
        for (service, mut summary) in std::mem::take(&mut unwritten.services) {
            let key = (app.clone(), service);
            let recorded = env.state.index().summaries.merged(&key, now.wall);
            if recorded.covers(&summary) || !env.state.is_summarised(app, &key.1) || !env.cx.may_write(&app.namespace) {
                continue;
            }
            if env.cx.summary_bug != Some(SummaryBug::Overwrite) {
                summary.merge(&recorded);
            }
            let value = encode(&summary);
            env.cx.charge(&app.namespace, value.len());
            env.write_and_apply(Kind::SUMMARY, &Summaries::record_id(&key), Some(value), Urgency::Ordinary);
        }
    }
}

/// Deletes this peer's summaries of removed services, and those that a later steward has merged.
pub(super) fn delete_obsolete(env: &mut Env) {
    let (me, summaries) = (env.cx.me(), &env.state.index().summaries);
    let is_merged = |key: &ServiceKey| {
        let steward = env.steward_of(&key.0).filter(|steward| *steward != me)?;
        let (own, later) = (summaries.get(key, &me)?, summaries.get(key, &steward)?);
        // Two peers can each take the other for the steward, so equal records must both stay.
        Some(later.covers(own) && !own.covers(later))
    };
    let is_obsolete = |key: &&ServiceKey| !env.state.is_summarised(&key.0, &key.1) || is_merged(key) == Some(true);
    let obsolete: Vec<String> = summaries.written_by(&me).filter(is_obsolete).map(Summaries::record_id).collect();
    for id in obsolete {
        env.write_and_apply(Kind::SUMMARY, &id, None, Urgency::Ordinary);
    }
}
