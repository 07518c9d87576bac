//! Queries about sleeping services and canaries, and about the traffic that stewards need.

use crate::base::ids::AppId;
use crate::model::format::time;
use crate::model::{AppSpec, RolloutCommand, ServiceSpec};
use crate::view::{Reach, View};

impl View<'_> {
    /// Whether a service sleeps: it has replicas, but runs no task until a request wakes it. A sidecar sleeps with its
    /// owner. A stopped service has no replicas and never sleeps.
    pub fn sleeps(&self, app: &AppId, service: &str) -> bool {
        self.brain.state().sleeps(app, service)
    }

    /// The sleeping services of all namespaces, as `APP.SERVICE`.
    pub fn sleeping_services(&self) -> Vec<String> {
        let title = |(app, name): (&AppId, &String)| self.titled(&app.namespace, format!("{}.{name}", app.name));
        self.sleeping(Reach::Cluster).map(title).collect()
    }

    pub(super) fn sleeping(&self, reach: Reach) -> impl Iterator<Item = (&AppId, &String)> {
        let apps = self.apps_within(reach).filter(|(app, _)| self.brain.index().sleep.latest(app).is_some());
        let services = apps.flat_map(|(app, document)| document.spec.services.keys().map(move |name| (app, name)));
        services.filter(|(app, name)| self.sleeps(app, name))
    }

    /// The routed services of all namespaces whose stewards need their traffic. See [`crate::Trigger::Traffic`].
    pub fn sampled_services(&self) -> Vec<(AppId, String)> {
        let mut sampled = Vec::new();
        for (app, document) in
            self.brain.state().routed_apps().keys().filter_map(|app| self.brain.documents().get_key_value(app))
        {
            let spec = &document.spec;
            for (name, service) in spec.services.iter().filter(|(_, service)| service.gets_requests()) {
                if service.needs_traffic()
                    || spec.services.get(spec.leader(name)).is_some_and(ServiceSpec::needs_traffic)
                {
                    sampled.push((app.clone(), name.clone()));
                }
            }
        }
        sampled
    }

    /// Says whether a service sleeps, or what keeps it awake. `None` if it cannot sleep.
    pub(super) fn explain_sleep(&self, app: &AppId, spec: &AppSpec, service: &str) -> Option<String> {
        let name = spec.leader(service);
        let leader = spec.services.get(name).filter(|leader| leader.can_sleep())?;
        let is_routed = spec.routed_leaders().contains(name);
        let is_awake = |other: &&str| {
            let one = &spec.services[*other];
            one.replicas > 0 && !one.is_batch() && !self.sleeps(app, other)
        };
        let needed = spec.needed_by(spec.services.keys().map(String::as_str).filter(is_awake));
        let silent = self.brain.state().machine_names(&self.brain.steward.silent_machines(app, name));
        Some(match (self.sleeps(app, name), needed.get(name)) {
            (true, _) if is_routed => "sleeping; the next request wakes it".into(),
            (true, _) => "sleeping; it wakes with the services that depend on it".into(),
            (false, Some(dependent)) => format!("awake, because {dependent} needs it"),
            _ if !silent.is_empty() => format!("awake, because the steward cannot rule out requests on {silent}"),
            _ => format!("awake until it has been idle for {}", time(leader.idle_ms(is_routed))),
        })
    }

    /// The revision of a service's canaries, and the percentage of its requests that their tasks get together. It
    /// applies while both that revision and another one have ready tasks. `None` if all tasks get equal shares.
    pub fn canary_share(&self, app: &AppId, service: &str) -> Option<(u64, u8)> {
        let document = self.brain.documents().get(app)?;
        let (spec, revision) = (document.spec.services.get(service)?, *document.revisions.get(service)?);
        let share = spec.options().canary_share.filter(|_| spec.rollout.canary > 0)?;
        // A canary can be ready before its steward's first report on the rollout arrives.
        let order = document.orders.get(service).filter(|order| order.revision == revision);
        let progress = self.brain.state().progress_of(app, service).filter(|held| held.to == revision);
        let is_trusted = order.is_some_and(|order| order.word != RolloutCommand::Pause)
            || progress.is_some_and(|held| held.word.is_some() || held.back || held.from == revision || !held.is_on());
        (!is_trusted).then_some((revision, share))
    }
}
