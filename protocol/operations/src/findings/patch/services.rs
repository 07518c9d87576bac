//! The routes, the update policies and the drill of a patch.
//!
//! A route in a later file replaces the whole route of an earlier one, with its password and its address filter. A patch
//! therefore repeats only what a patch has added, which a label of the service records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use rialto_protocol::api::findings::{Finding, plain_ports, web_port};
use rialto_protocol::model::port_variable::PORT;
use rialto_protocol::model::route::Route;
use rialto_protocol::model::{AppSpec, FailureAction, NetworkMode, PortSpec, ServiceSpec};
use serde_json::json;

use super::{Entries, Writer, extension, quoted};

/// Its value has the hosts of the patch's routes, and these words.
pub(super) const LABEL: &str = "rialto.patch";
const PORTS: &str = "ports";
const DRILL: &str = "drill";
const ROLLBACK: &str = "rollback";
const MIRRORS: &str = "mirrors";
/// SSH, mail, DNS, databases and queues. A route never guesses these.
const OTHER_PORTS: [u16; 10] = [22, 25, 53, 2181, 3306, 5432, 5672, 6379, 9092, 27017];

impl Writer<'_> {
    pub(super) fn services(&mut self, has_volumes: bool) -> Entries {
        let mut routes: BTreeMap<&str, Vec<Route>> = BTreeMap::new();
        let hosts: BTreeMap<_, _> =
            self.options.routes.iter().map(|(service, one)| (&one.host, (service, one))).collect();
        for (service, route) in hosts.into_values() {
            match place_route(self.spec, service.as_deref(), route) {
                Ok((name, route)) => routes.entry(name).or_default().push(route),
                Err(reason) => self.note(format!("The file has no route for {}: {reason}.", route.host)),
            }
        }
        let mut needs_drill = self.needs_drill();
        // A deploy recognizes a forgotten patch by its label or its secret. Mirrors alone would leave neither.
        let mut needs_mark = has_volumes && !self.needs_secret;
        let mut entries = Entries::new();
        let marked = self.spec.clone().with_servers_marked();
        for (name, service) in &marked.services {
            let label = service.metadata.deploy_labels.get(LABEL);
            let earlier: BTreeSet<&str> = label.iter().flat_map(|words| words.split(' ')).collect();
            let own = self.routes_of(name, &earlier, routes.remove(name.as_str()).unwrap_or_default());
            let mut added: Vec<&str> = own.iter().map(|route| route.host.as_str()).collect();
            let mut lines = Vec::new();
            let mut settings = Vec::new();
            let ports = self.ports_beside(name, &own);
            if earlier.contains(PORTS) || !own.is_empty() && ports != service.ports {
                added.push(PORTS);
                let kept = ports.iter().filter(|port| port.container > 0);
                let kept = Vec::from_iter(kept.map(port_entry)).join(", ");
                lines.push(format!("ports: !override [{kept}]  # the route replaces the ports of plain HTTP"));
            }
            if !own.is_empty() {
                settings.push("routes:  # with HTTPS; each replaces an earlier file's route for its host".into());
                settings.extend(
                    own.iter().map(|one| format!("  - {{host: {}, port: {}}}", quoted(&one.host), json!(one.port))),
                );
            }
            let stated =
                service.options().drill.as_ref().filter(|drill| earlier.contains(DRILL) && !drill.schedule.is_empty());
            let may_drill = service.container.mounts.has_named() && service.schedule.is_none() && !service.is_batch();
            let weekly = (may_drill && std::mem::take(&mut needs_drill)).then_some("@weekly");
            if let Some(schedule) = stated.map(|drill| drill.schedule.as_str()).or(weekly) {
                added.push(DRILL);
                self.cure(Finding::BACKUP_UNPROVEN, self.app);
                settings
                    .push(format!("drill: {{schedule: {}}}  # restores an isolated copy of the app", quoted(schedule)));
            }
            if !settings.is_empty() {
                lines.extend(extension(settings));
            }

            let is_found = self.cure(Finding::NO_ROLLBACK, &format!("{}.{name}", self.app));
            // The findings are those of the app without the patch's routes.
            let gets_first_route = !own.is_empty() && !service.gets_requests() && lacks_rollback(service);
            let rolls_back = is_found || gets_first_route || earlier.contains(ROLLBACK);
            added.extend(rolls_back.then_some(ROLLBACK));
            if service.container.mounts.has_named() && std::mem::take(&mut needs_mark) {
                added.push(MIRRORS);
            }

            if !added.is_empty() {
                let words = quoted(&added.join(" "));
                lines.push("deploy:".into());
                lines.extend(rolls_back.then(|| update_config(service)));
                lines.push(format!("  labels: {{{LABEL}: {words}}}  # what the next patch repeats"));
                entries.insert(name_in_file(name, service).into(), lines);
            }
        }
        entries
    }

    fn note(&mut self, text: String) {
        self.steps.push((text, None));
    }

    /// The ports of a service once it has the patch's `routes`. Notes each port of plain HTTP, whether it closes or not.
    fn ports_beside(&mut self, name: &str, routes: &[Route]) -> Vec<PortSpec> {
        let mut service = self.spec.services[name].clone();
        free_http_port(&mut service);
        if routes.is_empty() || service.accepts(Finding::NO_HTTPS) {
            return service.ports;
        }

        let mut options = service.options().clone();
        options.routes.extend_from_slice(routes);
        service.set_options(options);
        let plain: Vec<PortSpec> = plain_ports(&service).cloned().collect();

        // On the machine's network, the program opens its ports itself.
        let can_close = service.network_mode != NetworkMode::Host;
        let mut has_open_port = false;
        for port in service.ports.iter_mut().filter(|port| plain.contains(port)) {
            let is_replaced = port.following == 0 && routes.iter().any(|route| route.port == Some(port.container));
            // A user who has named an address has a reason for it.
            let is_everywhere = port.host_ip.is_none_or(|ip| ip == Ipv4Addr::UNSPECIFIED);
            let number = port.host.unwrap_or(port.container);

            if can_close && is_replaced && is_everywhere {
                // The entry stays, because it also gives the task its `PORT`, and other routes their default port.
                port.host_ip = Some(Ipv4Addr::LOCALHOST.into());
                self.note(format!(
                    "The file publishes port {number} of {name} only at 127.0.0.1, because it has no TLS."
                ));
            } else {
                has_open_port = true;
                self.note(format!(
                    "{name} still publishes port {number} without TLS. Remove it if the route is enough."
                ));
            }
        }

        let serves_plain_http =
            service.options().routes.iter().any(|route| route.plain_http && route.redirect.is_none());
        if !has_open_port && !serves_plain_http {
            self.cure(Finding::NO_HTTPS, &format!("{}.{name}", self.app));
        }
        service.ports
    }

    /// The routes that an earlier patch has added to a service, and the new ones.
    fn routes_of(&mut self, name: &str, earlier: &BTreeSet<&str>, mut new: Vec<Route>) -> Vec<Route> {
        let stated = &self.spec.services[name].options().routes;
        new.retain(|route| stated.iter().all(|other| other.address() != route.address()));
        let is_guarded = |one: &Route| one.basic_auth.is_some() || one.forward_auth.is_some() || !one.allow.is_empty();
        if !new.is_empty() && stated.iter().any(is_guarded) {
            self.note(format!(
                "The file adds no route to {name}: it would bypass the access rules of its other routes."
            ));
            new.clear();
        }
        let mut all = Vec::new();
        for route in stated.iter().filter(|route| route.path == "/" && earlier.contains(route.host.as_str())) {
            let mut plain = Route::new(&route.host);
            plain.port = route.port.or(Some(0));
            match plain == *route {
                true => all.push(plain),
                false => self.note(format!("The file omits the edited route {}. Keep it in another file.", route.host)),
            }
        }
        [all, new].concat()
    }

    fn needs_drill(&mut self) -> bool {
        let services = || self.spec.services.values();
        let is_accepted = services().any(|service| service.accepts(Finding::BACKUP_UNPROVEN));
        let has_backups = self.needs_secret || self.open.iter().any(|one| one.kind == Finding::BACKUP_UNPROVEN);
        if is_accepted || !has_backups || self.spec.drill_schedules().next().is_some() {
            return false;
        }
        let mut policies =
            services().flat_map(|one| one.options().volumes()).filter_map(|(_, one)| one.backup.as_ref());
        let can_load = services().filter_map(|one| one.options().drill.as_ref()).any(|drill| !drill.load.is_empty());
        let lacks_load = policies.any(|policy| !policy.dump.is_empty()) && !can_load;
        if lacks_load {
            self.note("The file has no drill: a volume's dump needs a command in `x-rialto.drill.load`.".into());
        }
        !lacks_load
    }
}

/// A service with dots in its name is stored with hyphens, and keeps its name as an alias.
fn name_in_file<'a>(name: &'a str, service: &'a ServiceSpec) -> &'a str {
    let mut aliases = service.membership.aliases.iter().filter(|alias| alias.network.is_none());
    aliases.find(|alias| alias.name.replace('.', "-") == name).map_or(name, |alias| &alias.name)
}

fn lacks_rollback(service: &ServiceSpec) -> bool {
    service.rollout.pace(false).failure_action != FailureAction::Rollback
        && !service.is_batch()
        && !service.accepts(Finding::NO_ROLLBACK)
}

/// The line below `deploy` with which a bad release does the least harm.
fn update_config(service: &ServiceSpec) -> String {
    // Two tasks must not write to the same files, and they cannot share a fixed port of their machine.
    let mounts = &service.container.mounts;
    let writes_files = mounts.host_data().next().is_some()
        || !mounts.filesystems.is_empty()
        || mounts.volumes.iter().any(|volume| !volume.read_only);
    let takes_port = service.ports.iter().any(|port| port.host.is_some() && service.takes(port));
    let is_exclusive = writes_files || takes_port || service.container.network.stable_address;

    let order = if service.may_overlap() && !is_exclusive { ", order: start-first" } else { "" };
    format!("  update_config: {{failure_action: rollback{order}}}  # undoes a bad release")
}

/// Leaves port 80 to the proxy.
fn free_http_port(service: &mut ServiceSpec) {
    // The first entry gives the task its `PORT`. Without it, a program that obeys the variable would leave the route's port.
    let sets_variable = service.network_mode != NetworkMode::Host && !service.environment.contains_key(PORT);
    if sets_variable
        && let Some(first) = service.ports.first_mut()
        && is_http(first)
    {
        first.host = None;
        first.host_ip = Some(Ipv4Addr::LOCALHOST.into());
    }

    service.ports.retain(|port| !is_http(port));
}

fn is_http(port: &PortSpec) -> bool {
    port.host == Some(80) && port.protocol == "tcp" && port.following == 0
}

fn port_entry(port: &PortSpec) -> String {
    let range = |first: u16| match port.following {
        0 => first.to_string(),
        more => format!("{first}-{}", first.saturating_add(more)),
    };
    // Only the short syntax takes a range.
    if port.following > 0 {
        let address = port.host_ip.map(|ip| if ip.is_ipv6() { format!("[{ip}]:") } else { format!("{ip}:") });
        let published = port.host.map(range).or(address.as_ref().map(|_| String::new())).map(|ports| ports + ":");
        let start: String = address.into_iter().chain(published).collect();
        return quoted(&format!("{start}{}/{}", range(port.container), port.protocol));
    }
    let all = json!({
        "target": range(port.container), "published": port.host.map(range), "protocol": port.protocol,
        "host_ip": port.host_ip, "mode": port.mode, "name": port.name,
    });
    let stated = all
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some(format!("{key}: {}", quoted(value.as_str()?))));
    format!("{{{}}}", Vec::from_iter(stated).join(", "))
}

/// Finds the service and the port of a new route, or says what prevents it.
fn place_route<'a>(spec: &'a AppSpec, named: Option<&str>, route: &Route) -> Result<(&'a str, Route), String> {
    let all = || spec.services.iter();
    let may_be_web =
        |port: &PortSpec| port.container > 0 && port.protocol == "tcp" && !OTHER_PORTS.contains(&port.container);
    let tests: [&dyn Fn(&ServiceSpec) -> bool; 4] = [
        &|service| service.options().routes.iter().any(|one| one.host == route.host),
        &ServiceSpec::gets_requests,
        &|service| web_port(service).is_some(),
        &|service| service.ports.iter().any(may_be_web),
    ];
    let mut matches = tests.iter().map(|test| Vec::from_iter(all().filter(|(_, one)| test(one))));
    let found = match named.map(|named| named.replace('.', "-")) {
        Some(named) => vec![spec.services.get_key_value(&named).ok_or(format!("the app has no service {named}"))?],
        None => matches.find(|some| !some.is_empty()).unwrap_or_default(),
    };
    let form = format!("--host SERVICE:PORT={}", route.host);
    let [(name, service)] = found[..] else { return Err(format!("name its service, as in {form}")) };
    let takes_proxy_port = |(other, one): &(&String, &ServiceSpec)| {
        let mut kept = one.ports.iter().filter(|port| *other != name || !is_http(port));
        kept.any(|port| port.protocol == "tcp" && matches!(port.host, Some(80 | 443)))
    };
    if let Some((other, _)) = all().find(takes_proxy_port) {
        return Err(format!(
            "{other} publishes port 80 or 443; remove that port, or give it a route with `passthrough`"
        ));
    }
    let routed = service.options().routes.iter().find_map(|one| service.route_port(one));
    let mut route = route.clone();
    route.port = route.port.or(routed).or(web_port(service).map(|port| port.container)).or(service.route_port(&route));
    route.port.filter(|port| *port > 0).ok_or(format!("name its port, as in {form}"))?;
    service.route_fault(&route).map_or(Ok((name.as_str(), route)), |(_, fault)| Err(fault))
}
