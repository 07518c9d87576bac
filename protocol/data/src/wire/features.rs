//! Decides which protocol version an app needs. A feature that older peers would misread needs one row in `FEATURES`.

use super::{PROTOCOL_POOL, PROTOCOL_SAFETY, PROTOCOL_TRUST, PROTOCOL_V6};
use crate::model::app::is_dns_label;
use crate::model::attachment::{Membership, NetworkOptions};
use crate::model::health::{HealthTest, OnUnhealthy};
use crate::model::options::{Logging, Routing};
use crate::model::{AppSpec, ServiceSpec, route, shipped};

/// A feature that an app uses, and the first protocol version that has it.
#[derive(Debug)]
pub struct Requirement {
    pub protocol: u32,
    /// The feature's name, as the subject of an error message.
    pub feature: String,
    /// Without a fallback, a cluster with older peers refuses the app.
    pub fallback: Option<Fallback>,
}

/// Removes a feature from an app. Peers of protocol 2 accepted some keys and ignored them, so app files with those keys
/// must still deploy while such a peer is a member.
#[derive(Clone, Copy, Debug)]
pub struct Fallback {
    /// Removes the feature from one service.
    pub remove: fn(&mut ServiceSpec),
    /// The consequence, for an event that warns the user.
    pub warning: Option<&'static str>,
}

/// How a row of the table detects its features.
enum Usage {
    /// One feature, with a test of whether a service uses it.
    Flag(&'static str, fn(&ServiceSpec) -> bool),
    /// Several features, with a function that names the first one that a service uses.
    FirstOf(fn(&ServiceSpec) -> Option<String>),
    /// One feature, with a test of the whole app.
    App(&'static str, fn(&AppSpec) -> bool),
    /// One feature, with a test of the app's name and of each service's name.
    Name(&'static str, fn(&str) -> bool),
}

/// A row of the table: the protocol version, the features that need it, and their fallback.
type Row = (u32, Usage, Option<Fallback>);

/// The feature by which a job keeps its revision.
#[doc(hidden)]
pub const KEPT_REVISION: &str = "changing a job's limits without repeating its tasks";

/// Among features of the same version, messages name the one that comes first.
const FEATURES: &[Row] = {
    use Usage::{App, FirstOf, Flag, Name};
    &[
        (PROTOCOL_SAFETY, Flag("x-rialto.on_unhealthy", |one| one.on_unhealthy != OnUnhealthy::Keep), None),
        (PROTOCOL_SAFETY, Flag("x-rialto.autoscale", |one| one.autoscale.is_some()), None),
        (PROTOCOL_SAFETY, FirstOf(compose_key), None),
        (PROTOCOL_SAFETY, Flag("rialto run --interactive", |one| one.container.stdin_once), None),
        (PROTOCOL_SAFETY, Flag("the read-only Docker socket", has_docker_api), Some(PLAIN_DOCKER_SOCKET)),
        (PROTOCOL_SAFETY, Flag("a host address or a large range in ports", has_extended_port), None),
        (PROTOCOL_SAFETY, Flag("selecting GPUs with 'all' or by ID", |one| one.container.gpus.is_some()), None),
        (PROTOCOL_SAFETY, Flag(shipped::FEATURE, |one| !one.container.mounts.shipped.is_empty()), None),
        (PROTOCOL_SAFETY, FirstOf(replica_option), None),
        (PROTOCOL_SAFETY, Flag("filling them in", |one| one.container.templates), Some(LITERAL_PLACEHOLDERS)),
        (PROTOCOL_SAFETY, Name("a name that is not a DNS label", |name| !is_dns_label(name)), None),
        (PROTOCOL_SAFETY, FirstOf(network_option), None),
        (PROTOCOL_SAFETY, Flag("support for separate networks and host names", has_networks), Some(ONE_NETWORK)),
        (PROTOCOL_POOL, Flag("rialto run --service", |one| one.container.base_service().is_some()), None),
        (PROTOCOL_POOL, Flag("a backup task", |one| one.container.options().backup.is_some()), None),
        (PROTOCOL_POOL, Flag("the task of a provider", |one| one.is_provider_task()), None),
        (PROTOCOL_POOL, Flag("x-rialto.restart_together", ServiceSpec::restarts_together), None),
        (PROTOCOL_POOL, Flag("the spare tier", ServiceSpec::is_spare), None),
        (PROTOCOL_POOL, Flag("a cache", |one| one.container.options().cache.is_some()), None),
        (PROTOCOL_POOL, Flag("a comma in an SMB password", has_comma_in_password), None),
        (PROTOCOL_POOL, FirstOf(volume_option), None),
        (PROTOCOL_POOL, Flag("x-rialto.resources", |one| one.auto_resources().is_some()), None),
        (PROTOCOL_POOL, FirstOf(traffic_option), None),
        (PROTOCOL_POOL, Flag("x-rialto.routing: any", |one| one.options().routing == Routing::Any), None),
        (PROTOCOL_POOL, Flag(route::FEATURE, |one| !one.options().routes.is_empty()), None),
        (PROTOCOL_POOL, Flag("logging", |one| one.options().logging != Logging::default()), Some(USUAL_LOGS)),
        (PROTOCOL_TRUST, Flag("x-rialto.drill", |one| one.options().drill.is_some()), None),
        (PROTOCOL_TRUST, Flag("x-rialto.keeps_machine", |one| one.options().keeps_machine), None),
        (PROTOCOL_TRUST, Flag("x-rialto.follow_image", |one| one.options().follow_image_ms.is_some()), None),
        (PROTOCOL_TRUST, Flag("x-rialto.user_namespace", |one| one.container.options().user_namespace), None),
        (PROTOCOL_TRUST, Flag("a build in the cluster", |one| one.container.options().build), None),
        (PROTOCOL_TRUST, Flag("a service as the server in driver_opts", mounts_service), None),
        (PROTOCOL_TRUST, Flag("x-rialto.accept", accepts_findings), None),
        (PROTOCOL_TRUST, FirstOf(route_option), None),
        (PROTOCOL_TRUST, Flag("a drill", |one| one.container.options().drill.is_some()), None),
        (PROTOCOL_V6, Flag("an output directory", |one| one.container.options().output_dir.is_some()), None),
        (PROTOCOL_V6, Flag("depending on a scheduled job", |one| one.first_step().is_some()), None),
        (PROTOCOL_V6, Flag("accepting no_rollback", |one| one.accepts("no_rollback")), None),
        (PROTOCOL_V6, Flag("x-rialto.secret_env", |one| !one.container.options().secret_env.is_empty()), None),
        (PROTOCOL_V6, Flag("accepting plain_password", |one| one.accepts("plain_password")), None),
        (PROTOCOL_V6, Flag("x-rialto.ends_with", ServiceSpec::ends_with_first), None),
        (PROTOCOL_V6, Flag("accepting unflushed_writes", accepts_unflushed_writes), None),
        (PROTOCOL_V6, Flag("max_unavailable with restart: no or on-failure", has_budget_and_may_end), None),
        (PROTOCOL_V6, Flag("a drill's command with restart: no or on-failure", has_drill_command_and_may_end), None),
        (PROTOCOL_V6, Flag("autoscaling with restart: no or on-failure", autoscales_and_may_end), None),
        (PROTOCOL_V6, Flag("ordered with restart: no or on-failure", |one| one.ordered && one.may_end()), None),
        (PROTOCOL_V6, App("a sidecar's owner with restart: no or on-failure", has_owner_that_may_end), None),
        (PROTOCOL_V6, Flag("a server with restart: no or on-failure", |one| one.options().server), Some(ONLY_JOBS)),
        (PROTOCOL_V6, Flag("a job that resembles a server", ServiceSpec::is_stated_job), Some(UNSTATED_JOBS)),
        (PROTOCOL_V6, Flag(KEPT_REVISION, |one| one.options().kept_revision.is_some()), Some(NEW_REVISIONS)),
        (PROTOCOL_V6, Flag("dns", |one| !one.container.network.dns.is_empty()), Some(MACHINE_RESOLVERS)),
    ]
};

const PLAIN_DOCKER_SOCKET: Fallback =
    Fallback { remove: |service| service.container.mounts.docker_api.clear(), warning: None };
const LITERAL_PLACEHOLDERS: Fallback = Fallback {
    remove: |service| service.container.templates = false,
    warning: Some("placeholders in variables and mounts stay as they are"),
};
const ONE_NETWORK: Fallback = Fallback {
    remove: |service| {
        (service.membership, service.container.network) = (Membership::default(), NetworkOptions::default());
    },
    warning: Some("all services share one network and keep their default host names"),
};
const ONLY_JOBS: Fallback = Fallback {
    remove: |service| service.set_server(false),
    warning: Some("services with restart: no or on-failure are treated as jobs"),
};
const UNSTATED_JOBS: Fallback = Fallback { remove: |service| service.set_stated_job(false), warning: None };
const NEW_REVISIONS: Fallback = Fallback { remove: |service| service.inherit_revision(None), warning: None };
const MACHINE_RESOLVERS: Fallback = Fallback {
    remove: |service| service.container.network.dns.clear(),
    warning: Some("tasks use the name servers of their machine"),
};
const USUAL_LOGS: Fallback = Fallback {
    remove: |service| {
        let mut options = service.options().clone();
        options.logging = Logging::default();
        service.set_options(options);
    },
    warning: Some("machines keep the usual amount of each task's output"),
};

/// The feature of the app `name` that needs the highest protocol version, or `None` if every version can run the app.
///
/// A newer feature therefore comes before the fallback of an older one, which might remove it without a word.
pub fn required_protocol(name: &str, spec: &AppSpec) -> Option<Requirement> {
    highest(FEATURES, name, spec)
}

fn accepts_findings(service: &ServiceSpec) -> bool {
    !service.options().accept.is_empty() || service.options().volumes().any(|(_, volume)| !volume.accept.is_empty())
}

fn accepts_unflushed_writes(service: &ServiceSpec) -> bool {
    service.options().volumes().any(|(_, volume)| volume.accept.contains("unflushed_writes"))
}

fn highest(rows: &[Row], name: &str, spec: &AppSpec) -> Option<Requirement> {
    let used = rows.iter().filter_map(|(protocol, usage, fallback)| {
        let feature = match usage {
            Usage::Flag(feature, is_used) => spec.services.values().any(is_used).then(|| feature.to_string()),
            Usage::FirstOf(first) => spec.services.values().find_map(first),
            Usage::App(feature, is_used) => is_used(spec).then(|| feature.to_string()),
            Usage::Name(feature, is_used) => {
                (is_used(name) || spec.services.keys().any(|name| is_used(name))).then(|| feature.to_string())
            }
        };
        Some(Requirement { protocol: *protocol, feature: feature?, fallback: *fallback })
    });
    used.min_by_key(|requirement| std::cmp::Reverse(requirement.protocol))
}

fn first_used<const N: usize>(features: [(bool, &str); N]) -> Option<String> {
    features.into_iter().find(|(is_used, _)| *is_used).map(|(_, feature)| feature.into())
}

fn has_budget_and_may_end(service: &ServiceSpec) -> bool {
    service.rollout.max_unavailable.is_some() && service.may_end()
}

fn has_drill_command_and_may_end(service: &ServiceSpec) -> bool {
    let drill = service.options().drill.as_ref();
    service.may_end() && drill.is_some_and(|drill| !drill.command.is_empty() || !drill.load.is_empty())
}

fn autoscales_and_may_end(service: &ServiceSpec) -> bool {
    service.autoscale.is_some() && service.may_end()
}

fn has_owner_that_may_end(spec: &AppSpec) -> bool {
    let mut owners = spec.services.values().filter_map(|service| spec.services.get(service.sidecar_of()?));
    owners.any(ServiceSpec::may_end)
}

fn has_docker_api(service: &ServiceSpec) -> bool {
    !service.container.mounts.docker_api.is_empty()
}

fn has_extended_port(service: &ServiceSpec) -> bool {
    service.ports.iter().any(|port| !port.is_plain())
}

fn mounts_service(service: &ServiceSpec) -> bool {
    service.container.mounts.filesystems.iter().any(|filesystem| filesystem.serving_service().is_some())
}

fn has_comma_in_password(service: &ServiceSpec) -> bool {
    service.container.mounts.filesystems.iter().any(|filesystem| filesystem.has_comma())
}

fn has_networks(service: &ServiceSpec) -> bool {
    !service.membership.is_default() || !service.container.network.is_default()
}

fn compose_key(service: &ServiceSpec) -> Option<String> {
    let mounts = &service.container.mounts;
    let test = service.container.health.as_ref().and_then(|check| check.test.as_ref());
    let option = first_used([
        (!mounts.filesystems.is_empty(), "a volume with driver_opts"),
        (!mounts.subpaths.is_empty(), "mounting a part of a volume"),
        (!mounts.sizes.is_empty(), "x-rialto.size of a volume"),
        (!mounts.tmpfs_options.is_empty(), "a tmpfs option other than size and mode"),
        (service.rollout.max_unavailable.is_some(), "x-rialto.max_unavailable"),
        (service.container.network.sidecar, "x-rialto.sidecar_of"),
        (!service.container.pre_start.is_empty(), "pre_start"),
        (matches!(test, Some(HealthTest::Https { .. })), "an HTTPS health check"),
    ]);
    let namespace = service.container.host_namespaces.first().map(|namespace| format!("{}: host", namespace.key()));
    let key = service.constraints.iter().find_map(|constraint| constraint.built_in_key());
    option.or(namespace).or(key.map(|key| format!("the constraint {key}")))
}

fn volume_option(service: &ServiceSpec) -> Option<String> {
    service.options().volumes().find_map(|(_, options)| {
        first_used([
            (options.copies > 0, "x-rialto.copies of a volume"),
            (options.snapshots.is_some(), "x-rialto.snapshots of a volume"),
            (options.backup.is_some(), "x-rialto.backup of a volume"),
            (true, "an option of a volume"),
        ])
    })
}

fn route_option(service: &ServiceSpec) -> Option<String> {
    service.options().routes.iter().find_map(route::Route::newer_key).map(|key| format!("{key} in a route"))
}

fn traffic_option(service: &ServiceSpec) -> Option<String> {
    first_used([
        (service.scales_to_zero(), "x-rialto.autoscale with min: 0"),
        (service.autoscale.is_some_and(|policy| policy.requests.is_some()), "x-rialto.autoscale.requests"),
        (service.options().canary_share.is_some(), "x-rialto.canary_share"),
        (service.options().error_limit.is_some(), "x-rialto.error_limit"),
    ])
}

fn replica_option(service: &ServiceSpec) -> Option<String> {
    first_used([
        (service.container.mounts.has_per_replica(), "a volume per replica"),
        (service.ordered, "x-rialto.ordered"),
        (service.container.network.stable_address, "x-rialto.stable_address"),
    ])
}

fn network_option(service: &ServiceSpec) -> Option<String> {
    let options = &service.container.network;
    first_used([
        (options.disabled, "network_mode: none"),
        (options.shared_with.is_some(), "network_mode: service:NAME"),
        (options.internal, "an internal network"),
        (!options.extra_hosts.is_empty(), "extra_hosts"),
        (options.dns_search.is_some(), "dns_search"),
        (!service.membership.aliases.is_empty(), "a network alias"),
        (!service.membership.links.is_empty(), "a link alias"),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::volume::Bind;

    fn app(service: ServiceSpec) -> AppSpec {
        AppSpec { services: [("web".to_string(), service)].into(), ..AppSpec::default() }
    }

    #[test]
    fn only_the_name_of_a_plain_app_can_need_a_protocol() {
        let spec = app(ServiceSpec::default());
        assert!(required_protocol("shop", &spec).is_none());
        let required = required_protocol("my_shop", &spec).unwrap();
        assert_eq!((required.protocol, required.feature.as_str()), (3, "a name that is not a DNS label"));
    }

    #[test]
    fn the_options_of_a_volume_have_no_fallback() {
        for (feature, value) in [("copies", "2"), ("snapshots", "{}"), ("backup", "{}")] {
            let options =
                serde_json::from_str(&format!(r#"{{"volumes":{{"/data":{{"{feature}":{value}}}}}}}"#)).unwrap();
            let mut service = ServiceSpec::default();
            service.set_options(options);
            let required = required_protocol("shop", &app(service)).unwrap();
            assert_eq!(required.feature, format!("x-rialto.{feature} of a volume"));
            assert!(required.protocol == PROTOCOL_POOL && required.fallback.is_none());
        }
    }

    #[test]
    fn the_options_that_depend_on_requests_need_protocol_4() {
        for (feature, fields) in [
            ("min: 0", r#""autoscale":{"min":0,"max":1,"cpu_percent":80}"#),
            ("requests", r#""autoscale":{"min":1,"max":2,"cpu_percent":0,"requests":5}"#),
            ("routing: any", r#""metadata":{"options":{"routing":"any"}}"#),
            ("canary_share", r#""metadata":{"options":{"canary_share":10}}"#),
            ("error_limit", r#""metadata":{"options":{"error_limit":{"rate_ppm":1,"min_requests":1}}}"#),
        ] {
            let service = serde_json::from_str(&format!(r#"{{"image":"web",{fields}}}"#)).unwrap();
            let required = required_protocol("shop", &app(service)).unwrap();
            assert!(required.protocol == PROTOCOL_POOL && required.feature.ends_with(feature), "{required:?}");
        }
    }

    #[test]
    fn each_fallback_removes_its_feature() {
        let mut service = ServiceSpec::default();
        let socket = Bind { host: "/var/run/docker.sock".into(), path: "/docker.sock".into(), ..Bind::default() };
        service.container.mounts.binds.push(socket);
        service.container.mounts.add_docker_fallback();
        service.container.templates = true;
        service.set_options(serde_json::from_str(r#"{"logging":{"disabled":true}}"#).unwrap());
        service.container.network.hostname = Some("www".into());
        service.container.network.dns.push([192, 0, 2, 53].into());
        service.set_server(true);
        service.set_stated_job(true);
        service.keep_revision_of(&ServiceSpec::default());
        let mut spec = app(service);
        for _ in FEATURES.iter().filter(|(.., fallback)| fallback.is_some()) {
            let fallback = required_protocol("shop", &spec).unwrap().fallback.unwrap();
            spec.services.values_mut().for_each(fallback.remove);
        }
        assert!(required_protocol("shop", &spec).is_none());
    }

    #[test]
    fn a_newer_feature_comes_before_an_older_fallback() {
        let rows: [Row; 3] = [
            (3, Usage::Flag("older", |_| true), Some(ONE_NETWORK)),
            (4, Usage::Flag("newer", |_| true), None),
            (4, Usage::Flag("as new", |_| true), None),
        ];
        let required = highest(&rows, "shop", &app(ServiceSpec::default())).unwrap();
        assert_eq!((required.protocol, required.feature.as_str(), required.fallback.is_none()), (4, "newer", true));
    }
}
