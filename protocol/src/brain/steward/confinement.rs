//! Selects the services whose new claims may stay out of the ledger. See `confined::claims`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Steward;
use crate::base::ids::AppId;
use crate::brain::env::{Env, PUBLISH_MS, is_plain_job};
use crate::brain::state::ClaimChange;
use crate::model::{AppSpec, ServiceSpec};

/// What the steward of one app knows about that.
#[derive(Debug, Default)]
pub(super) struct Confinable {
    /// The last result of [`is_plain_job`], which visits every service.
    checked: Option<(Arc<AppSpec>, bool)>,
    /// The templates of a framework whose last task succeeded within [`PUBLISH_MS`]. The others may be workers that
    /// connect to each other as soon as they run.
    brief: BTreeSet<String>,
}

impl Steward {
    /// Whether the next awards for a service may be confined.
    pub(super) fn confines_claims(&mut self, env: &Env, (app, name, service): (&AppId, &str, &ServiceSpec)) -> bool {
        let is_wanted = (app.is_framework() || !app.is_drawn()) && env.wants_confined_claims(app);
        let Some(stewarded) = self.stewarded.get_mut(app).filter(|_| is_wanted) else { return false };
        let Confinable { checked, brief } = &mut stewarded.confinable;
        if app.is_framework() {
            return brief.contains(name) && env.is_plain_template(app, service);
        }
        let Some(spec) = env.state.documents().get(app).map(|document| &document.spec) else { return false };
        checked.take_if(|(checked, _)| !Arc::ptr_eq(checked, spec));
        checked.get_or_insert_with(|| (spec.clone(), is_plain_job(spec))).1
    }

    /// Notes how long a framework's task took.
    pub(super) fn note_duration(&mut self, change: &ClaimChange) {
        let ended = change.after.as_ref().filter(|claim| claim.task.app.is_framework() && claim.state.has_ended());
        let Some((claim, stewarded)) = ended.and_then(|claim| Some((claim, self.stewarded.get_mut(&claim.task.app)?)))
        else {
            return;
        };
        let (brief, template) = (&mut stewarded.confinable.brief, &claim.task.service);
        if claim.ended_at.is_some_and(|at| at.saturating_sub(claim.accepted_at) >= PUBLISH_MS) {
            brief.remove(template);
        } else if claim.exit_code == Some(0) && !brief.contains(template) {
            brief.insert(template.clone());
        }
    }
}
