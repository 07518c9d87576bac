//! Adds changed secrets to a plan. An app spec holds only the names of its secrets, so comparing specs misses them.

use std::collections::BTreeMap;

use super::{Change, FieldChange, Plan, TaskAction, is_everywhere, numbered};
use crate::model::volume::Content;
use crate::model::{AppSpec, ServiceSpec};

impl Plan {
    /// Marks the services that restart because of their secrets.
    ///
    /// `outdated` lists, by service, the secrets that were set after its tasks were rolled out. `updated` lists the
    /// secrets to which the deploy gives a new value. Both use namespace-wide names.
    pub fn add_changed_secrets(
        &mut self,
        now: &AppSpec,
        then: &AppSpec,
        outdated: &BTreeMap<String, Vec<String>>,
        updated: &[String],
    ) {
        for plan in &mut self.services {
            let (Some(now), Some(then)) = (now.services.get(&plan.service), then.services.get(&plan.service)) else {
                continue;
            };
            let (before, mut changed) = (secrets(&self.app, now), secrets(&self.app, then));
            let outdated = outdated.get(&plan.service).map_or(&[][..], Vec::as_slice);
            changed.retain(|name| before.contains(name) && (outdated.contains(name) || updated.contains(name)));
            if changed.is_empty() {
                continue;
            }
            plan.change = Change::Changed;
            plan.fields.extend(changed.iter().map(|name| FieldChange {
                field: format!("secrets.{}", name.rsplit('/').next().unwrap_or(name)),
                before: Some("\"old value\"".into()),
                after: Some("\"new value\"".into()),
            }));
            plan.restarts = numbered(now).min(numbered(then));
            if is_everywhere(now) && is_everywhere(then) {
                plan.each_machine = Some(TaskAction::Restarts);
            }
        }
        self.add_network_guests(now, then);
    }
}

/// The entries of a history summary for the services with secrets whose restart counter a change raises.
pub(super) fn restarted<'a>(now: &'a AppSpec, then: &'a AppSpec) -> impl Iterator<Item = String> + 'a {
    then.services.iter().filter_map(move |(name, service)| {
        let is_raised = service.restarts > now.services.get(name)?.restarts;
        (is_raised && !secrets("", service).is_empty()).then(|| format!("{name}.secrets"))
    })
}

/// The namespace-wide names of a service's secrets and external configs, sorted.
fn secrets(app: &str, service: &ServiceSpec) -> Vec<String> {
    let names = service.container.mounts.files.iter().filter_map(|file| match &file.content {
        Content::Sealed(named) => Some(named.of(app)),
        _ => None,
    });
    let mut names: Vec<String> = names.collect();
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::plan::{plan, summary};
    use crate::model::volume::{FileMount, Named};

    fn using(secret: Named) -> ServiceSpec {
        let mut service = ServiceSpec { replicas: 2, ..ServiceSpec::default() };
        let file = FileMount { path: "/s".into(), content: Content::Sealed(secret), uid: 0, gid: 0, mode: 0o444 };
        service.container.mounts.files.push(file);
        service
    }

    #[test]
    fn only_the_users_of_a_changed_secret_restart() {
        let shared = || using(Named::Shared { name: "token".into(), external: true });
        let services = [("a", using(Named::Own("pw".into()))), ("b", shared()), ("c", shared())];
        let spec = AppSpec { services: services.map(|(name, one)| (name.to_string(), one)).into(), single_run: false };
        let mut found = plan("shop", Some(&spec), &spec);
        let outdated = BTreeMap::from([("b".to_string(), vec!["token".to_string()])]);
        found.add_changed_secrets(&spec, &spec, &outdated, &["shop/pw".into()]);
        let rows =
            found.services.iter().map(|one| (one.restarts, one.fields.first().map(|field| field.field.as_str())));
        assert_eq!(rows.collect::<Vec<_>>(), [(2, Some("secrets.pw")), (2, Some("secrets.token")), (0, None)]);
        assert!(!found.is_empty());

        let mut deployed = spec.clone();
        deployed.services.get_mut("b").unwrap().restarts += 1;
        assert_eq!(summary("deploy", &spec, &deployed), "deploy: b.secrets");
    }
}
