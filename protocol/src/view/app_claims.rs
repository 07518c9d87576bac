//! The apps of a namespace together with their claims, for the Docker API.

use std::cmp::Reverse;
use std::sync::Arc;

use super::{Reach, View};
use crate::base::ids::{ClusterId, PeerId};
use crate::base::order::OrderBy;
use crate::membership::State;
use crate::model::{AppSpec, Claim};

/// The number of ended claims that are included per service. Swarm keeps as many per task.
const ENDED_MAX: usize = 5;

/// An app and its tasks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AppClaims {
    pub name: String,
    pub spec: Arc<AppSpec>,
    /// The live claims on machines that are not down, and the latest ended ones, each with its machine.
    pub claims: Vec<(PeerId, Claim)>,
}

impl View<'_> {
    /// The ID of the cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.brain.config().cluster
    }

    /// The existing apps of the view's namespace, with their claims.
    pub fn apps_with_claims(&self) -> Vec<AppClaims> {
        let mut apps = Vec::new();
        for (app, document) in self.apps_within(Reach::Namespace) {
            let mut claims = Vec::new();
            for slots in document.spec.services.keys().filter_map(|name| self.brain.index().slots(app, name)) {
                let (mut ended, mut live): (Vec<_>, Vec<_>) =
                    slots.values().flatten().partition(|entry| entry.claim.state.has_ended());
                live.retain(|entry| self.brain.members().state(&entry.owner) <= State::Suspect);
                ended.order_by_key(|entry| Reverse(entry.claim.ended_at));
                ended.truncate(ENDED_MAX);
                claims.extend(live.into_iter().chain(ended).map(|entry| (entry.owner, Claim::clone(&entry.claim))));
            }
            apps.push(AppClaims { name: app.name.clone(), spec: document.spec.clone(), claims });
        }
        apps
    }
}
