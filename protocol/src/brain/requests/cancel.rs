//! Cancels tasks of jobs by giving them outcomes. The steward then stops them, and never starts them again.

use std::collections::{BTreeMap, BTreeSet};

use super::rollout::known;
use super::{Origin, Requests, check_change};
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::edits::{self, Purpose};
use crate::brain::env::Env;
use crate::brain::rules::{NO_SLOTS, revision_of};
use crate::effect::{Reply, RequestError};
use crate::ledger::Edit;
use crate::model::Outcome;
use crate::steward::array;
use crate::steward::run::Job;
use crate::wire::PROTOCOL_V6;

/// The maximum number of cancellations in one change, which must fit in a record.
const OUTCOMES_MAX: usize = 500;

impl Requests {
    /// Cancels those of `tasks` that have not finished. It lists slots by service.
    pub(super) fn cancel(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        name: &str,
        tasks: &BTreeMap<String, Vec<String>>,
    ) -> Result<(), RequestError> {
        let app = known(env, &origin.by, name)?;

        let mut batches = Vec::new();
        for (service, slots) in tasks {
            for some in cancellations(env, &app, service, slots, &origin.by.user).chunks(OUTCOMES_MAX) {
                batches.push(Edit::Outcomes {
                    batch: format!("{}-{}", origin.change.hex(), batches.len()),
                    by: env.cx.me().hex()[..16].to_string(),
                    outcomes: BTreeMap::from([(service.clone(), some.to_vec())]),
                    cursors: BTreeMap::new(),
                });
            }
        }

        // A repeated request must not cancel the runs that have begun since.
        let Some(last) = batches.pop().filter(|_| !env.state.is_made(&app, &origin.change)) else {
            env.cx.reply_when_durable(origin.request, Reply::Changed { app, copies: 1, changed: false });
            return Ok(());
        };

        // An older steward would withdraw a cancellation, or wait forever for a cancelled run of a schedule.
        check_change(env, origin, &app, &last)?;
        env.require_protocol(PROTOCOL_V6, "cancelling a run")?;

        // The reply waits for the copies of the last change, which depends on the others.
        for edit in &batches {
            let change = ChangeId(env.cx.draw16());
            edits::edit_for(env, &app, (edit, Purpose::Cancel), &origin.by.user, change, Urgency::Now);
        }
        self.change_for(env, origin, app, (&last, Purpose::Cancel), "cancelled")
    }
}

/// The outcomes that cancel the unfinished tasks among `slots`.
fn cancellations(env: &Env, app: &AppId, service: &str, slots: &[String], user: &str) -> Vec<Outcome> {
    let document = &env.state.documents()[app];
    let Some(spec) = document.spec.services.get(service) else { return Vec::new() };

    let outcomes = document.outcomes_by_slot(service);
    let job = Job {
        spec,
        revision: revision_of(document, service, spec),
        claims: env.state.index().slots(app, service).unwrap_or(&NO_SLOTS),
        outcomes: outcomes.as_deref(),
        is_away: &|_: &PeerId| false,
    };

    // The tasks of a gang are useless without each other.
    let mut slots: BTreeSet<String> = slots.iter().cloned().collect();
    if spec.gang && !slots.is_empty() {
        slots.extend(array::slots(None, spec.replicas));
    }

    let at = env.majority_now().wall;
    slots.iter().filter_map(|slot| job.cancellation(slot, user, at)).collect()
}
