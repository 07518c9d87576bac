//! Chooses the tasks and the machines that are near this one, and explains the tasks that are far from their app.

use std::collections::BTreeSet;

use super::View;
use crate::api::listed;
use crate::base::ids::{AppId, PeerId};
use crate::base::order::OrderBy;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::format::count;
use crate::model::options::Routing;
use crate::model::{Mode, ServiceSpec};

impl View<'_> {
    /// Whether a machine is in another site than this one.
    pub(super) fn is_far(&self, peer: &PeerId) -> bool {
        self.brain.index().are_far(&self.brain.me(), peer)
    }

    /// Whether a machine gets this one's traffic only if no nearer one can take it. It follows measured round trips.
    pub(super) fn is_distant(&self, peer: &PeerId) -> bool {
        self.brain.cluster.is_distant(self.brain.index(), &self.brain.me(), peer)
    }

    /// Whether any machine can be distant.
    pub(super) fn spans_distances(&self) -> bool {
        self.brain.cluster.spans_distances(self.brain.index())
    }

    /// Orders peers by distance: the near ones, and then the others by their round trip. Ties keep their order.
    pub fn near_first(&self, mut peers: Vec<PeerId>) -> Vec<PeerId> {
        peers.order_by_cached_key(|peer| self.is_distant(peer).then(|| self.round_trip_ms(peer)));
        peers
    }

    /// Whether this machine sends a service's traffic only to near machines, because one of `tasks` is healthy there.
    pub(super) fn stays_near<'e>(
        &self,
        service: &ServiceSpec,
        mut tasks: impl Iterator<Item = &'e ClaimEntry>,
    ) -> bool {
        let is_healthy = |entry: &ClaimEntry| {
            entry.claim.health.serves() && self.brain.members().state(&entry.owner) == State::Alive
        };
        self.spans_distances()
            && service.options().routing == Routing::Near
            && tasks.any(|entry| !self.is_distant(&entry.owner) && is_healthy(entry))
    }

    /// Splits the tasks that may receive requests into those that get this machine's, and those that are too far.
    pub(super) fn near_and_far(&self, app: &AppId, name: &str) -> (Vec<&ClaimEntry>, Vec<&ClaimEntry>) {
        let all = self.answering(app, name);
        let document = self.spans_distances().then(|| self.brain.documents().get(app)).flatten();
        match document.and_then(|document| document.known_service(name)) {
            Some(service) if self.stays_near(service, all.iter().copied()) => {
                all.into_iter().partition(|entry| !self.is_distant(&entry.owner))
            }
            _ => (all, Vec::new()),
        }
    }

    /// Says which of a service's tasks run outside the site that its app prefers. `None` if none does.
    pub(super) fn explain_site(&self, app: &AppId, name: &str, service: &ServiceSpec) -> Option<String> {
        let weights = self.brain.steward.site_weights(&self.brain.env, app);
        let (home, most) =
            weights.iter().max_by_key(|(_, weight)| **weight).filter(|_| service.mode != Mode::Global)?;
        let entries = self.brain.index().slots(app, name)?.values().flat_map(|entries| self.current(entries));
        let sites = entries.map(|entry| self.brain.index().site_of(&entry.owner));
        let away: Vec<&str> = sites.filter(|site| weights.get(*site) != Some(most)).collect();
        let others = listed(BTreeSet::from_iter(&away).into_iter().map(|site| site.to_string()));
        (!away.is_empty()).then(|| {
            format!(
                "the app prefers site {home}, but the service has {} in {others}; constraints, volumes, spreading and \
                 free capacity come first, and running tasks stay where they are",
                count(away.len() as u64, "task")
            )
        })
    }
}
