//! Finds the protection that a change takes from an app, and whether a forgotten patch is the cause.

use rialto_protocol::api::findings::{AppVolume, app_volumes};
use rialto_protocol::api::listed;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::is_from_a_patch;
use super::services::LABEL;

/// What an app has now, and no longer has after a change. A volume that the app stops mounting does not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The volumes that keep only one copy.
    pub mirrors: Vec<String>,
    /// The volumes that lose their own backups.
    pub backups: Vec<String>,
    /// The hosts to which a patch has given a route.
    pub routes: Vec<String>,
    pub drills: bool,
    /// Whether the app had a patch that the new definition lacks.
    pub lacks_patch: bool,
}

impl Loss {
    pub fn of(app: &str, now: &AppSpec, then: &AppSpec) -> Self {
        let mut loss = Self::default();
        let volumes_then = app_volumes(app, then);
        for (name, before) in app_volumes(app, now) {
            let Some(after) = volumes_then.get(&name) else { continue };
            if before.options.copies > 1 && after.options.copies < 2 {
                loss.mirrors.push(name.clone());
            }
            if is_backed_up(&before) && !is_backed_up(after) {
                loss.backups.push(name);
            }
        }
        loss.drills = now.drill_schedules().next().is_some() && then.drill_schedules().next().is_none();
        loss.lacks_patch = has_backups_of_patch(now) && !has_backups_of_patch(then);

        for (name, before) in &now.services {
            let Some(words) = label_of(before) else { continue };
            let Some(after) = then.services.get(name) else { continue };
            loss.lacks_patch |= label_of(after).is_none();

            // The user may have moved a route to another file.
            let is_served = |host: &str| then.services.values().any(|service| has_route(service, host));
            let hosts = words.split(' ').filter(|host| has_route(before, host) && !is_served(host));
            loss.routes.extend(hosts.map(String::from));
        }
        loss
    }

    /// One phrase for each kind of loss, such as `the mirror of shop/data`.
    pub fn phrases(&self) -> Vec<String> {
        let kinds =
            [("the mirror of", &self.mirrors), ("the backups of", &self.backups), ("the route for", &self.routes)];
        let mut phrases = Vec::new();
        for (kind, names) in kinds {
            if !names.is_empty() {
                phrases.push(format!("{kind} {}", listed(names.iter().cloned())));
            }
        }
        if self.drills {
            phrases.push("the scheduled drills".into());
        }
        phrases
    }
}

/// Whether a patch has contributed to this definition.
pub fn is_patched(spec: &AppSpec) -> bool {
    has_backups_of_patch(spec) || spec.services.values().any(|service| label_of(service).is_some())
}

fn has_backups_of_patch(spec: &AppSpec) -> bool {
    let volumes = spec.services.values().flat_map(|service| service.options().volumes());
    volumes.filter_map(|(_, options)| options.backup.as_ref()).any(is_from_a_patch)
}

fn label_of(service: &ServiceSpec) -> Option<&String> {
    service.metadata.deploy_labels.get(LABEL)
}

fn has_route(service: &ServiceSpec, host: &str) -> bool {
    service.options().routes.iter().any(|route| route.host == host)
}

fn is_backed_up(volume: &AppVolume<'_>) -> bool {
    volume.options.backup.as_ref().is_some_and(|policy| !policy.disabled)
}
