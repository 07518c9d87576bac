//! Computes the effect of a deploy before it happens: the changed services and fields, and the tasks that start,
//! restart or stop.

mod anonymous;
mod auto_resources;
mod autoscale;
mod host_paths;
mod later_restarts;
mod left_data;
mod limits;
mod networks;
mod pipelines;
mod port_variable;
mod projects;
mod secrets;
mod servers;
mod survival;
mod wording;
mod written_files;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::findings::{AppVolume, app_volumes};
use crate::api::{VOLUME_MISSING, VolumeRow, listed};
use crate::model::{AppSpec, Mode, Sequence, ServiceSpec, template};
pub use anonymous::image_volume_note;
#[doc(hidden)]
pub use left_data::{data_notes, image_data_notes};
#[doc(hidden)]
pub use limits::has_changed_limits;
pub use projects::{NAME_THE_APP, other_project};
#[doc(hidden)]
pub use survival::CROSSING_COST;
pub use survival::{site_notes, survival_notes};
pub use wording::WordedPlan;
pub(super) use wording::conflict_changes;

/// Field values are truncated to this many characters.
const VALUE_CHARS_MAX: usize = 120;
/// A history summary has about this many characters, followed by the number of omitted changes.
const SUMMARY_CHARS_MAX: usize = 72;

/// The changes that a deploy would make.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Plan {
    pub app: String,
    /// Whether the app does not exist yet.
    pub is_new: bool,
    pub services: Vec<ServicePlan>,
    /// Messages for the user.
    pub notes: Vec<String>,
}

/// The changes to one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServicePlan {
    pub service: String,
    pub change: Change,
    pub fields: Vec<FieldChange>,
    /// The number of additional tasks.
    pub starts: u32,
    /// The number of tasks that are replaced by the new revision.
    pub restarts: u32,
    /// The number of tasks that stop without a replacement.
    pub stops: u32,
    /// The action for each task of a global service. The counts above exclude these tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each_machine: Option<TaskAction>,
    /// Whether the service is scheduled, so that no task starts at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scheduled: bool,
}

/// The action that a deploy takes on a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskAction {
    Starts,
    Restarts,
    Ends,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "ServiceChange")]
pub enum Change {
    Created,
    Changed,
    Removed,
    Unchanged,
}

/// A changed field of a service. Values are JSON, and `None` means unset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FieldChange {
    /// The field's path, such as `container.health.retries` or `environment.LEVEL`.
    pub field: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

impl Plan {
    /// Whether a deploy would change nothing.
    pub fn is_empty(&self) -> bool {
        self.services.iter().all(|service| service.change == Change::Unchanged)
    }
}

/// Compares an app's current spec with a new one. Values that the peer adds at deploy time, such as addresses and
/// digests, do not count as changes.
pub fn plan(app: &str, now: Option<&AppSpec>, then: &AppSpec) -> Plan {
    plan_in_cluster(app, now, then, true)
}

/// Like [`plan()`]. `keeps_revisions` is false if older members make a job run again for a changed limit.
#[doc(hidden)]
pub fn plan_in_cluster(app: &str, now: Option<&AppSpec>, then: &AppSpec, keeps_revisions: bool) -> Plan {
    let then = &then.clone().with_pipelines();
    let nothing = BTreeMap::new();
    let before = now.map_or(&nothing, |spec| &spec.services);
    let names: BTreeSet<&String> = before.keys().chain(then.services.keys()).collect();
    let services = names.into_iter().map(|name| service(name, before.get(name), then.services.get(name)));
    let marked = then.clone().with_servers_marked();
    let notes = now
        .into_iter()
        .flat_map(|now| data_notes(app, now, then))
        .chain(notes(&marked))
        .chain(servers::notes(now, &marked))
        .chain(start_first_notes(app, then))
        .chain(anonymous::notes(then))
        .chain(host_paths::notes(then))
        .chain(written_files::notes(now, then))
        .chain(autoscale::notes(then))
        .chain(auto_resources::notes(now, then))
        .chain(port_variable::notes(then))
        .chain(networks::notes(app, now, then))
        .chain(pipelines::notes(then))
        .collect();

    let mut plan = Plan { app: app.into(), is_new: now.is_none(), services: services.collect(), notes };
    if let Some(now) = now {
        plan.add_changed_limits(now, then, keeps_revisions);
        plan.add_later_restarts(now, then);
    }
    plan
}

fn service(name: &str, now: Option<&ServiceSpec>, then: Option<&ServiceSpec>) -> ServicePlan {
    let then = then.map(|then| as_stored(then, now));
    let (change, fields) = match (now, &then) {
        (Some(now), Some(then)) => {
            let fields = fields(now, then);
            (if fields.is_empty() { Change::Unchanged } else { Change::Changed }, fields)
        }
        (None, Some(then)) => {
            // Default values are omitted.
            let plain = ServiceSpec { replicas: 1, ..ServiceSpec::default() };
            let mut fields = fields(&plain, then);
            fields.iter_mut().for_each(|field| field.before = None);
            (Change::Created, fields)
        }
        (Some(_), None) => (Change::Removed, vec![]),
        (None, None) => (Change::Unchanged, vec![]),
    };
    let is_new = now.map(ServiceSpec::revision) != then.as_ref().map(ServiceSpec::revision);
    let (before, after) = (now.map_or(0, numbered), then.as_ref().map_or(0, numbered));
    let each_machine = match (now.is_some_and(is_everywhere), then.as_ref().is_some_and(is_everywhere)) {
        (false, true) => Some(TaskAction::Starts),
        (true, true) => is_new.then_some(TaskAction::Restarts),
        (true, false) => Some(TaskAction::Ends),
        (false, false) => None,
    };
    ServicePlan {
        service: name.into(),
        change,
        fields,
        starts: after.saturating_sub(before),
        restarts: if is_new { before.min(after) } else { 0 },
        stops: before.saturating_sub(after),
        each_machine,
        scheduled: then.is_some_and(|then| then.schedule.is_some()),
    }
}

/// The number of numbered tasks. Scheduled and global services have none.
fn numbered(service: &ServiceSpec) -> u32 {
    if service.mode == Mode::Replicated && service.schedule.is_none() { service.replicas } else { 0 }
}

/// Whether the service is global and not stopped.
fn is_everywhere(service: &ServiceSpec) -> bool {
    service.mode == Mode::Global && service.replicas > 0
}

/// The spec as the peer would store it, with the values that it assigned earlier.
fn as_stored(then: &ServiceSpec, now: Option<&ServiceSpec>) -> ServiceSpec {
    let mut then = then.clone();
    then.keep_size(now);
    let Some(now) = now else { return then };
    then.address = now.address;
    then.restarts = now.restarts;
    then.inherit_revision(Some(now));
    let mut options = then.options().clone();
    options.route_history.clone_from(&now.options().route_history);
    options.server = now.options().server;
    // An earlier release stored a job without this mark.
    options.job &= now.is_stated_job() || !now.is_batch();
    then.set_options(options);
    then.join_pipeline(Some(now), 0);
    then.placement.image_architectures.clone_from(&now.placement.image_architectures);
    if let (Some(then), Some(now)) = (&mut then.schedule, &now.schedule) {
        then.since = now.since;
    }
    if then.image == now.image && then.image_digest.is_none() {
        then.image_digest.clone_from(&now.image_digest);
    }
    then
}

fn fields(now: &ServiceSpec, then: &ServiceSpec) -> Vec<FieldChange> {
    let flat = |spec: &ServiceSpec| {
        let mut found = BTreeMap::new();
        flatten(&serde_json::to_value(spec).unwrap_or_default(), String::new(), &mut found);
        found.remove("metadata.options.kept_revision");
        found
    };
    let (before, after) = (flat(now), flat(then));
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = names.into_iter().filter(|name| before.get(*name) != after.get(*name));
    let shown = |value: Option<&Value>| value.map(|value| shortened(value.to_string(), VALUE_CHARS_MAX));
    changed
        .map(|name| FieldChange { field: name.clone(), before: shown(before.get(name)), after: shown(after.get(name)) })
        .collect()
}

/// Flattens a value into fields by path. A list is one field.
fn flatten(value: &Value, path: String, found: &mut BTreeMap<String, Value>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                flatten(value, path, found);
            }
        }
        Value::Null => {}
        value => drop(found.insert(path, value.clone())),
    }
}

fn shortened(text: String, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text,
    }
}

/// Summarises a deploy or rollback for the history, such as `deploy: web.image shop:2, web.environment.LEVEL`.
pub fn summary(verb: &str, now: &AppSpec, then: &AppSpec) -> String {
    // The first deploy lists no changes.
    let services = if now.services.is_empty() { Vec::new() } else { plan("", Some(now), then).services };
    let changes: Vec<String> =
        services.iter().flat_map(|one| changes(one, now, then)).chain(secrets::restarted(now, then)).collect();
    let mut text = verb.to_string();
    for (at, change) in changes.iter().enumerate() {
        if at > 0 && text.chars().count() + change.chars().count() > SUMMARY_CHARS_MAX {
            return format!("{text} and {} more", changes.len() - at);
        }
        text += if at == 0 { ": " } else { ", " };
        text += change;
    }
    text
}

/// The changes of a deploy for the audit log: the names of the settings, and the values that cannot be secret.
#[doc(hidden)]
pub fn audited_changes(now: &AppSpec, then: &AppSpec) -> Vec<String> {
    let mut all = Vec::new();
    for service in plan("", Some(now), then).services {
        let name = &service.service;
        let old_asks = now.services.get(name).map(|old| old.container.asks()).unwrap_or_default();
        let asks = then.services.get(name).map(|new| new.container.asks()).unwrap_or_default();
        // An entry has a limited length, and access to the host matters most.
        all.splice(0..0, asks.iter().filter(|ask| !old_asks.contains(*ask)).map(|ask| format!("{name} needs {ask}")));
        all.extend(changes(&service, now, then));
    }
    all
}

/// The changes of one service, with the image first.
fn changes(plan: &ServicePlan, now: &AppSpec, then: &AppSpec) -> Vec<String> {
    let ServicePlan { service, change, .. } = plan;
    match change {
        Change::Created => return vec![format!("{service} added")],
        Change::Removed => return vec![format!("{service} removed")],
        Change::Unchanged => return Vec::new(),
        Change::Changed => {}
    }
    let fields = wording::changes_of(service, Some(now), then);
    let text = |field: &FieldChange| match safe_value(field) {
        Some(value) => format!("{service}.{} {value}", field.field),
        None => format!("{service}.{}", field.field),
    };
    let mut texts: Vec<String> = fields.iter().map(|field| shortened(text(field), SUMMARY_CHARS_MAX)).collect();
    texts.dedup();
    texts
}

/// The new value, if it is an amount or an image name without its registry. Other strings may be secret.
fn safe_value(change: &FieldChange) -> Option<&str> {
    let value = change.after.as_deref()?;
    match change.field.as_str() {
        "image" => value.split(['@', ' ']).next()?.rsplit('/').next(),
        _ => value.split(' ').next().filter(|amount| amount.starts_with(|c: char| c.is_ascii_digit() || c == '-')),
    }
}

/// One note for all single-replica services that may run twice.
fn notes(spec: &AppSpec) -> Vec<String> {
    let is_alone = |service: &ServiceSpec| {
        service.replicas == 1
            && service.mode == Mode::Replicated
            && service.autoscale.is_none()
            && service.may_overlap()
    };
    let alone: Vec<&str> =
        spec.services.iter().filter(|(_, service)| is_alone(service)).map(|(name, _)| name.as_str()).collect();
    let named = match alone[..] {
        [] => return Vec::new(),
        [one] => format!("{one} has one replica and"),
        [.., last] => {
            format!("{} and {last} have one replica each and", alone[..alone.len() - 1].join(", "))
        }
    };
    vec![format!(
        "{named} may run twice during a network partition; 'x-rialto: {{singleton: strict}}' prevents that but \
             needs a lock quorum"
    )]
}

/// Warnings for services whose old and new tasks would write to the same storage during a rollout.
fn start_first_notes(app: &str, spec: &AppSpec) -> Vec<String> {
    let note = |(name, service): (&String, &ServiceSpec)| {
        let paces = [&service.rollout.update, &service.rollout.rollback];
        paces.into_iter().flatten().find(|pace| pace.order == Sequence::StartFirst)?;
        let mounts = &service.container.mounts;
        if mounts.has_per_replica() {
            return Some(format!("{name} is updated stop-first, because the volume of a replica has only one writer"));
        }
        let volumes = mounts.volumes.iter().filter(|volume| !volume.read_only);
        let volumes = volumes.filter_map(|volume| Some(format!("volume {}", volume.name.as_ref()?.of(app))));
        let binds = mounts
            .binds
            .iter()
            .filter(|bind| !bind.read_only && !mounts.has_fallback(bind))
            .map(|bind| bind.host.clone());
        let storage = volumes.chain(binds).next()?;
        Some(format!(
            "{name} uses start-first, so its old and new task can write to {storage} at the same time, which may \
             corrupt the data; set order: stop-first unless the program supports that"
        ))
    };
    spec.services.iter().filter_map(note).collect()
}

/// Notes on how volumes with one copy restrict the placement of an app. `volumes` lists the cluster's volumes, if they are
/// known.
pub fn volume_notes(app: &str, spec: &AppSpec, volumes: Option<&[VolumeRow]>) -> Vec<String> {
    let note = |(name, volume): (String, AppVolume<'_>)| {
        let users = listed(volume.services.iter().map(|name| name.to_string()));
        let (s, it) = if volume.services.len() == 1 { ("s", "it") } else { ("", "they") };
        let counts =
            |row: &&VolumeRow| row.name == name && matches!(row.state.as_str(), "here" | "down" | VOLUME_MISSING);
        match volumes.map(|rows| rows.iter().find(counts)) {
            _ if template::is_template(&name) => {
                format!("each task of {users} has its own volume {name}, and stays on that volume's machine")
            }
            None => format!("{users} run{s} on the machine that has volume {name}"),
            Some(None) => {
                format!(
                    "{users} stay{s} on the machine where {it} first start{s}, because volume {name} is created there"
                )
            }
            Some(Some(row)) if row.state == "down" => {
                format!("{users} wait{s} for {}, which has volume {name} and is down", row.machine)
            }
            Some(Some(row)) if row.state == VOLUME_MISSING => {
                format!("{users} wait{s} for volume {name}, whose data is missing on {}", row.machine)
            }
            Some(Some(row)) => format!("{users} run{s} only on {}, which has volume {name}", row.machine),
        }
    };
    app_volumes(app, spec).into_iter().filter(|(_, volume)| volume.options.copies < 2).map(note).collect()
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use TaskAction as Fate;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Schedule;
    use crate::model::volume::{Named, VolumeMount};
    use std::net::Ipv4Addr;

    fn spec(services: &[(&str, ServiceSpec)]) -> AppSpec {
        let services = services.iter().map(|(name, service)| (name.to_string(), service.clone())).collect();
        AppSpec { services, ..AppSpec::default() }
    }

    fn web(replicas: u32) -> ServiceSpec {
        ServiceSpec { image: "web:1".into(), replicas, ..ServiceSpec::default() }
    }

    fn counts(plan: &ServicePlan) -> (Change, u32, u32, u32) {
        (plan.change, plan.starts, plan.restarts, plan.stops)
    }

    #[test]
    fn services_are_created_changed_removed_or_left() {
        let now = spec(&[("a", web(2)), ("b", web(3)), ("c", web(2)), ("d", web(1))]);
        let b = ServiceSpec { environment: [("X".to_string(), "1".to_string())].into(), ..web(2) };
        let then = spec(&[("a", web(2)), ("b", b), ("c", web(4)), ("e", web(1))]);
        let plan = plan("shop", Some(&now), &then);
        let found: Vec<_> = plan.services.iter().map(counts).collect();
        let wanted = [
            (Change::Unchanged, 0, 0, 0),
            (Change::Changed, 0, 2, 1),
            (Change::Changed, 2, 0, 0),
            (Change::Removed, 0, 0, 1),
            (Change::Created, 1, 0, 0),
        ];
        assert_eq!(found, wanted);
        let fields: Vec<_> = plan.services[1].fields.iter().map(|field| field.field.as_str()).collect();
        assert_eq!(fields, ["environment.X", "replicas"]);
        assert_eq!(plan.services[1].fields[1].after.as_deref(), Some("2"));
        let of_new: Vec<_> =
            plan.services[4].fields.iter().map(|field| (field.field.as_str(), &field.before)).collect();
        assert_eq!(of_new, [("image", &None)], "default values are omitted");
        assert!(!plan.is_new && !plan.is_empty());
    }

    #[test]
    fn a_summary_lists_changes_without_secret_values() {
        let of = |change: fn(&mut ServiceSpec)| {
            let mut changed = web(2);
            change(&mut changed);
            spec(&[("db", web(1)), ("web", changed)])
        };
        let now = of(|_| {});
        let imaged = of(|web| {
            web.image = "r.example:5000/team/web:2@sha256:00".into();
            web.image_digest = Some("sha256:00".into());
            web.command = vec!["serve".into(), "--password=hush".into()];
            web.replicas = 3;
        });
        let environed = of(|web| web.environment = [("LEVEL".to_string(), "7".to_string())].into());
        let much = of(|web| web.environment = (10..30).map(|n| (format!("NAME_{n}"), "hush".to_string())).collect());
        let long = of(|web| web.environment = [("N".repeat(200), "hush".to_string())].into());
        for (now, then, text) in [
            (&AppSpec::default(), &now, "deploy"),
            (&now, &now, "deploy"),
            (&now, &imaged, "deploy: web.image web:2, web.command, web.deploy.replicas 3"),
            (&now, &environed, "deploy: web.environment.LEVEL"),
            (&now, &spec(&[("shop", web(1)), ("web", web(2))]), "deploy: db removed, shop added"),
            (&now, &much, "deploy: web.environment.NAME_10, web.environment.NAME_11 and 18 more"),
        ] {
            assert_eq!(summary("deploy", now, then), text);
        }
        assert!(summary("deploy", &now, &long).chars().count() < 90);
    }

    #[test]
    fn global_and_scheduled_tasks_are_not_counted() {
        let each = ServiceSpec { mode: Mode::Global, ..web(1) };
        let newer = ServiceSpec { image: "web:2".into(), ..each.clone() };
        let nightly = ServiceSpec { schedule: Some(Schedule::default()), ..web(3) };
        let one = |now: Option<&ServiceSpec>, then: Option<&ServiceSpec>| {
            let of = |service: Option<&ServiceSpec>| {
                spec(&service.map(|one| ("a", one.clone())).into_iter().collect::<Vec<_>>())
            };
            let plan = plan("shop", Some(&of(now)), &of(then)).services.remove(0);
            ((plan.starts, plan.restarts, plan.stops), plan.each_machine, plan.scheduled)
        };
        assert_eq!(one(None, Some(&each)), ((0, 0, 0), Some(TaskAction::Starts), false));
        assert_eq!(one(Some(&each), Some(&each)), ((0, 0, 0), None, false));
        assert_eq!(one(Some(&each), Some(&newer)), ((0, 0, 0), Some(TaskAction::Restarts), false));
        assert_eq!(one(Some(&each), None), ((0, 0, 0), Some(TaskAction::Ends), false));
        assert_eq!(one(Some(&web(2)), Some(&each)), ((0, 0, 2), Some(TaskAction::Starts), false));
        assert_eq!(one(None, Some(&nightly)), ((0, 0, 0), None, true));
        assert_eq!(one(Some(&nightly), None), ((0, 0, 0), None, false));
    }

    #[test]
    fn values_added_by_the_peer_are_not_changes() {
        let deployed = ServiceSpec {
            address: Some(Ipv4Addr::new(10, 216, 0, 9)),
            image_digest: Some("sha256:00".into()),
            restarts: 3,
            ..web(1)
        };
        let now = spec(&[("a", deployed)]);
        assert!(plan("shop", Some(&now), &spec(&[("a", web(1))])).is_empty());
        let nightly = |since| ServiceSpec { schedule: Some(Schedule { since, ..Schedule::default() }), ..web(1) };
        assert!(plan("shop", Some(&spec(&[("a", nightly(5))])), &spec(&[("a", nightly(0))])).is_empty());
        let moved = ServiceSpec { image_digest: Some("sha256:01".into()), ..web(1) };
        assert_eq!(plan("shop", Some(&now), &spec(&[("a", moved)])).services[0].restarts, 1);
        let other = ServiceSpec { image: "web:2".into(), ..web(1) };
        assert_eq!(plan("shop", Some(&now), &spec(&[("a", other)])).services[0].restarts, 1);
    }

    #[test]
    fn notes_give_the_location_of_volumes() {
        let mut db = web(1);
        let name = Some(Named::Own("data".into()));
        db.container.mounts.volumes =
            vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
        let then = spec(&[("db", db), ("web", web(1))]);
        assert!(
            plan("shop", None, &then).notes[0].starts_with("web has one replica"),
            "a service with a volume never runs twice"
        );
        let row = |state: &str| VolumeRow {
            name: "shop/data".into(),
            id: String::new(),
            machine: "m3".into(),
            state: state.into(),
            made_at: String::new(),
            services: vec![],
            bytes: None,
            files: None,
            path: None,
        };
        for (volumes, expected) in [
            (None, "db runs on the machine that has volume shop/data"),
            (Some(vec![]), "db stays on the machine where it first starts, because volume shop/data is created there"),
            (Some(vec![row("given up"), row("here")]), "db runs only on m3, which has volume shop/data"),
            (Some(vec![row("down")]), "db waits for m3, which has volume shop/data and is down"),
        ] {
            assert_eq!(volume_notes("shop", &then, volumes.as_deref()), [expected]);
        }
    }

    #[test]
    fn start_first_on_a_writable_volume_is_warned_of() {
        for (order, read_only, warns) in [
            (Sequence::StartFirst, false, true),
            (Sequence::StartFirst, true, false),
            (Sequence::StopFirst, false, false),
        ] {
            let mut db = web(1);
            let name = Some(Named::Own("data".into()));
            db.container.mounts.volumes = vec![VolumeMount { path: "/data".into(), name, read_only, no_copy: false }];
            db.rollout.update = Some(crate::model::Pace { order, ..Default::default() });
            let notes = plan("shop", None, &spec(&[("db", db)])).notes;
            let is_warning =
                |note: &String| note.starts_with("db uses start-first") && note.contains("volume shop/data");
            assert_eq!(notes.iter().any(is_warning), warns, "{order:?} {read_only}: {notes:?}");
        }
    }

    #[test]
    fn a_single_replica_is_warned_of_once() {
        let notes = |services: &[(&str, ServiceSpec)]| plan("shop", None, &spec(services)).notes;
        assert_eq!(notes(&[("a", web(2))]), Vec::<String>::new());
        let one = notes(&[("a", web(1)), ("b", web(1)), ("c", web(1))]);
        assert!(
            one.len() == 1
                && one[0].starts_with("a, b and c have one replica each")
                && one[0].contains("singleton: strict")
        );
    }
}
