//! Checks the routes of a deploy against the other apps, gives them their histories, and stores the cluster's settings
//! for routes.

use std::collections::{BTreeMap, BTreeSet};

use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::state::routes::Contender;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::ports::HostPorts;
use crate::model::route::{AUTO, Route, RouteHistory, RouteRefusal, RouteSettingsChange, SettingsRecord};
use crate::model::route_names::may_be_auto_label;
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::PROTOCOL_POOL;

/// The maximum number of earlier revisions whose ports a route remembers.
const EARLIER_PORTS_MAX: usize = 8;
/// The maximum number of a namespace's routes, and of those with one host. They bound the work of every peer.
const NAMESPACE_ROUTES_MAX: usize = 4_096;
const HOST_ROUTES_MAX: usize = 256;
/// The maximum size of the headers in a namespace's routes, in bytes.
const NAMESPACE_HEADER_BYTES_MAX: usize = 2 << 20;
/// The route that replaces the published ports 80 and 443.
const PASSTHROUGH: &str = "`x-rialto: {routes: [{host: NAME, port: 80, passthrough: 443}]}`";

/// Changes the cluster's settings for routes, and replies once that is durable.
pub(in crate::brain) fn change_route_settings(env: &mut Env, request: u64, user: &str, change: RouteSettingsChange) {
    match write_settings(env, user, change) {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

fn write_settings(env: &mut Env, user: &str, change: RouteSettingsChange) -> Result<(), RequestError> {
    let old = env.state.route_settings();
    let settings = old.settings.clone().changed(change).map_err(RequestError::Invalid)?;
    if settings != old.settings {
        let record = SettingsRecord { settings, version: old.version.saturating_add(1) };
        env.require_protocol(PROTOCOL_POOL, "rialto route update")?;
        env.write_and_apply(Kind::ROUTE_SETTINGS, "", Some(encode(&record)), Urgency::Now);
        env.cx.note_here("route", "cluster".to_string(), format!("{user} changed the settings for routes"));
    }
    Ok(())
}

/// Refuses a spec with a route that would not be served, and one that would make routes and published ports collide.
pub(in crate::brain) fn check_routes(env: &Env, app: &AppId, spec: &AppSpec) -> Result<(), RequestError> {
    // A deploy of some services can repeat a route of the others.
    if let Some((_, message)) = spec.repeated_route() {
        return Err(RequestError::Invalid(message));
    }
    check_counts(env, app, spec)?;
    check_passthroughs(env, app, spec)?;
    for (name, _, route) in spec.routes() {
        let Some(refusal) = refusal(env, app, name, route) else { continue };
        let message = format!("cannot use the route {} of {name}: {refusal}", route.address());
        let is_denied = matches!(refusal, RouteRefusal::DomainNotAllowed { .. });
        return Err(if is_denied { RequestError::Denied(message) } else { RequestError::Invalid(message) });
    }
    proxy_port_clash(env, app, spec).map_or(Ok(()), |message| Err(RequestError::Invalid(message)))
}

fn check_counts(env: &Env, app: &AppId, spec: &AppSpec) -> Result<(), RequestError> {
    let mut own: BTreeMap<&str, usize> = BTreeMap::new();
    spec.routes().for_each(|(.., route)| *own.entry(&route.host).or_default() += 1);
    let is_neighbour = |other: &AppId| other.namespace == app.namespace && other != app;
    let others = env.state.routed_apps().iter().filter(|(other, _)| is_neighbour(other));
    let all = || others.clone().flat_map(|(_, other)| other.routes()).chain(spec.routes());
    let has_headers = spec.routes().any(|(.., route)| route.header_bytes() > 0);
    if has_headers && all().map(|(.., route)| route.header_bytes()).sum::<usize>() > NAMESPACE_HEADER_BYTES_MAX {
        let limit = NAMESPACE_HEADER_BYTES_MAX >> 20;
        return Err(RequestError::Denied(format!("the routes of a namespace can have at most {limit} MiB of headers")));
    }
    if !own.is_empty() && all().count() > NAMESPACE_ROUTES_MAX {
        let message =
            format!("a namespace can have at most {NAMESPACE_ROUTES_MAX} routes; a wildcard can replace many");
        return Err(RequestError::Denied(message));
    }
    // Each service has its own automatic name.
    own.remove(AUTO);
    for (host, count) in own {
        if count + env.state.contenders(host).filter(|one| is_neighbour(&one.app)).count() > HOST_ROUTES_MAX {
            return Err(RequestError::Denied(format!("{host} can have at most {HOST_ROUTES_MAX} routes")));
        }
    }
    Ok(())
}

/// Refuses to share a host with another app if either passes it through.
fn check_passthroughs(env: &Env, app: &AppId, spec: &AppSpec) -> Result<(), RequestError> {
    for (.., route) in spec.routes().filter(|(.., route)| route.host != AUTO) {
        let passes = |other: &Contender| route.passthrough.is_some() || other.is_passthrough;
        let mut others = env.state.contenders(&route.host).filter(|one| one.app.namespace == app.namespace);
        if let Some(other) = others.find(|other| other.app != *app && passes(other)) {
            return Err(RequestError::Invalid(format!(
                "app {} (service {}) also has a route for {}, but a host that passes through can have only one",
                other.app.name, other.service, route.host
            )));
        }
    }
    Ok(())
}

fn refusal(env: &Env, app: &AppId, service: &str, route: &Route) -> Option<RouteRefusal> {
    let Some(host) = env.state.route_host(app, service, route) else { return Some(RouteRefusal::NoClusterDomain) };
    if let Some(refusal) = env.state.domain_refusal(app, route) {
        return Some(refusal);
    }
    let is_other = |name: &str| name != app.namespace && env.state.index().namespaces.get(name).is_some();
    let is_reserved = env.state.label_in_cluster_domain(&host).is_some_and(|label| may_be_auto_label(label, is_other));
    if is_reserved && route.host != AUTO && !env.state.contenders(&host).any(|one| one.app.namespace == app.namespace) {
        return Some(RouteRefusal::Reserved);
    }
    match env.state.route_holder(&app.namespace, &host, &route.path) {
        Ok(holder) => holder
            .filter(|one| one.app != *app)
            .map(|one| RouteRefusal::PathTaken { app: one.app.name.clone(), service: one.service.clone() }),
        Err(refusal) => Some(refusal),
    }
}

/// Describes a port that both the proxy and a service would use after a deploy.
fn proxy_port_clash(env: &Env, app: &AppId, spec: &AppSpec) -> Option<String> {
    let has_routes = spec.routes().next().is_some();
    if !has_routes && env.state.routed_apps().keys().all(|other| other == app) {
        return None;
    }
    let of_proxy = env.state.index().proxy_ports();
    let taken = |spec: &AppSpec| {
        spec.services.iter().find_map(|(name, service)| {
            let mut published = service.ports.iter().filter_map(|port| port.host_ports());
            let port = published
                .find_map(|ports| of_proxy.iter().find(|port| ports.overlaps(&HostPorts::one(**port, "tcp"))))?;
            Some((name.clone(), *port))
        })
    };
    let advice = "a cluster administrator can also move the proxy with the settings --http and --https of rialtod";
    if let Some((name, port)) = taken(spec) {
        return Some(format!(
            "port {port} of {name} belongs to the proxy while the cluster has routes; give {name} a route or another \
             port. If {name} is a proxy with its own certificates, replace its ports with {PASSTHROUGH} ({advice})"
        ));
    }
    let mut others = super::subnets::publishers(env).filter(|(other, _)| has_routes && *other != app);
    let (other, (name, port)) = others.find_map(|(other, spec)| Some((other, taken(spec)?)))?;
    let by = match other.namespace == app.namespace {
        true => format!("app {} (service {name})", other.name),
        false => "another namespace".into(),
    };
    Some(format!(
        "routes need port {port}, which is published by {by}; free that port first. A proxy with its own certificates \
         can replace its ports with {PASSTHROUGH} ({advice})"
    ))
}

/// Gives the routes of a spec their histories. Call it last, when the revisions are final.
pub(in crate::brain) fn with_route_histories(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    spec.services.iter_mut().for_each(|(name, service)| set_route_histories(env, app, name, service));
    spec
}

/// Like [`with_route_histories`], for one service.
pub(in crate::brain) fn set_route_histories(env: &Env, app: &AppId, name: &str, service: &mut ServiceSpec) {
    // The new revision's ports are the stated ones, whatever history the spec has brought along.
    let mut options = service.options().clone();
    options.route_history.clear();
    service.set_options(options.clone());

    for route in &options.routes {
        let earlier = |key: &str, port_at: PortAt| {
            earlier_ports(env, (app, name, &*service), route, key, port_at).unwrap_or_default()
        };

        let (host_since, path_since) = ages(env, app, name, route);
        let earlier_ports = earlier(&route.address(), ServiceSpec::route_port_at);
        options.route_history.insert(route.address(), RouteHistory { host_since, path_since, earlier_ports });

        // Older peers do not look for this entry.
        let earlier_ports = earlier(&route.passthrough_key(), ServiceSpec::passthrough_port_at);
        if !earlier_ports.is_empty() {
            let history = RouteHistory { earlier_ports, ..RouteHistory::default() };
            options.route_history.insert(route.passthrough_key(), history);
        }
    }
    service.set_options(options);
}

/// Since when the namespace has had a route's host, and since when the app has had its path. What is new is newer than
/// all routes that this peer knows, whatever the clocks say.
fn ages(env: &Env, app: &AppId, service: &str, route: &Route) -> (u64, u64) {
    let host = env.state.route_host(app, service, route).unwrap_or_default();
    let known = env.state.contenders(&host).filter(|one| one.host_since < u64::MAX);
    let latest = known.clone().map(|one| one.host_since.max(one.path_since).saturating_add(1)).max();
    let now = env.majority_now().wall.max(latest.unwrap_or(0));
    let own = known.filter(|one| one.app.namespace == app.namespace);
    let same = own.clone().filter(|one| one.app == *app && one.path == route.path);
    (own.map(|one| one.host_since).min().unwrap_or(now), same.map(|one| one.path_since).min().unwrap_or(now))
}

/// Finds one of a route's ports in a revision.
type PortAt = fn(&ServiceSpec, &Route, u64) -> Option<u16>;

/// The revisions that may still have tasks after a deploy, and in which a route has another port than in `service`.
/// `key` names the history of that port.
fn earlier_ports(
    env: &Env,
    (app, name, service): (&AppId, &str, &ServiceSpec),
    route: &Route,
    key: &str,
    port_at: PortAt,
) -> Option<Vec<(u64, u16)>> {
    let document = env.state.documents().get(app)?;
    let (old, old_revision) = (document.spec.services.get(name)?, *document.revisions.get(name)?);
    let old_route = old.options().routes.iter().find(|old| (&old.host, &old.path) == (&route.host, &route.path))?;
    let revision = service.revision();
    let port = port_at(service, route, revision)?;
    if (revision, Some(port)) == (old_revision, port_at(old, old_route, old_revision)) {
        // A deploy of the same file must change nothing.
        return Some(old.options().route_history.get(key)?.earlier_ports.clone());
    }
    let claims = env.state.index().slots(app, name).into_iter().flat_map(|slots| slots.values().flatten());
    let live: BTreeSet<u64> =
        claims.filter(|entry| !entry.claim.state.has_ended()).map(|entry| entry.claim.revision).collect();
    let earlier = [old_revision].into_iter().chain(live.into_iter().filter(|other| *other != old_revision));
    let ports = earlier.filter_map(|other| Some((other, port_at(old, old_route, other)?)));
    Some(ports.filter(|earlier| earlier.0 != revision && earlier.1 != port).take(EARLIER_PORTS_MAX).collect())
}
