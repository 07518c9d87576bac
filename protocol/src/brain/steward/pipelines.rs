//! Passes the requested runs of a pipeline on to its later steps.
//!
//! The steward requests the same run of each step when its turn comes. Two stewards write equal requests, so that
//! needs no agreement.

use crate::base::ids::{AppId, ChangeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::{edits, rules};
use crate::ledger::Edit;
use crate::model::AppSpec;

/// Records a request for each step whose turn has come.
pub(super) fn release_steps(env: &mut Env, app: &AppId, spec: &AppSpec) {
    for (first, _) in spec.services.iter().filter(|(_, service)| service.own_schedule().is_some()) {
        let document = env.state.documents().get(app).filter(|document| document.runs.contains_key(first));
        let pipeline = document.and_then(|document| rules::pipeline_of(env, document, first));
        let releases = pipeline.map(|pipeline| pipeline.releases()).unwrap_or_default();

        for (service, id, asked) in releases {
            let change = ChangeId(env.cx.draw16());
            edits::edit_as_steward(env, app, &Edit::Run { service, id, asked }, change, Urgency::Urgent);
        }
    }
}
