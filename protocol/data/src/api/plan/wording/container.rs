//! Lists the settings of a service's container, except its mounts.

use super::{Settings, command, duration, mounts, quoted, size, with_details};
use crate::model::Container;
use crate::model::attachment::NetworkOptions;
use crate::model::container::{DeviceFile, Seccomp, Ulimit};
use crate::model::health::{HealthCheck, HealthTest};

pub(super) fn list(all: &mut Settings, container: &Container) {
    all.optional("entrypoint", container.entrypoint.as_deref().map(command));
    all.optional("working_dir", container.working_dir.as_ref());
    all.optional("user", container.user.as_ref());
    all.list("group_add", &container.group_add);
    if container.stdin_open || container.stdin_once {
        let once = container.stdin_once.then(|| "for the first client".into());
        all.set("stdin_open", with_details(container.stdin_open, [once]));
    }
    all.unless_default("tty", &container.tty);
    all.unless_default("init", &container.init);
    all.optional("stop_signal", container.stop_signal.as_ref());
    all.optional("pre_stop", container.pre_stop.as_deref().map(command));
    for (number, step) in (1..).zip(&container.pre_start) {
        let key = format!("pre_start.{number}");
        all.set(format!("{key}.command"), command(&step.command));
        all.optional(format!("{key}.image"), step.image.as_ref());
        all.optional(format!("{key}.user"), step.user.as_ref());
        all.optional(format!("{key}.working_dir"), step.working_dir.as_ref());
        all.mapping(format!("{key}.environment"), &step.environment);
    }
    if let Some(check) = &container.health {
        health(all, check);
    }
    // Only `rialto run` sets it.
    all.optional("backup task", container.options().backup.as_ref().map(|_| "true"));
    all.unless_default("build task", &container.options().build);
    all.optional("provider task", container.options().provider.as_ref().map(|_| "true"));
    all.optional("--service", container.base_service().map(|base| format!("{}.{}", base.app, base.service)));
    isolation(all, container);
    network(all, &container.network);
}

fn health(all: &mut Settings, check: &HealthCheck) {
    let url = |text: String| ("x-rialto.health", quoted(&text));
    if let Some(test) = &check.test {
        let (key, text) = match test {
            HealthTest::Nothing => ("healthcheck.disable", "true".into()),
            HealthTest::Command(words) => ("healthcheck.test", command(&[&["CMD".to_string()], &words[..]].concat())),
            HealthTest::Shell(line) => ("healthcheck.test", quoted(line)),
            HealthTest::Http { port, path } => url(format!("http://:{port}{path}")),
            HealthTest::Https { port, path } => url(format!("https://:{port}{path}")),
            HealthTest::Tcp { port } => url(format!("tcp://:{port}")),
        };
        all.set(key, text);
    }
    all.optional("healthcheck.interval", check.interval_ms.map(duration));
    all.optional("healthcheck.timeout", check.timeout_ms.map(duration));
    all.optional("healthcheck.retries", check.retries);
    all.optional("healthcheck.start_period", check.start_period_ms.map(duration));
    all.optional("healthcheck.start_interval", check.start_interval_ms.map(duration));
}

fn isolation(all: &mut Settings, container: &Container) {
    all.unless_default("read_only", &container.read_only);
    all.unless_default("privileged", &container.privileged);
    all.list("cap_add", &container.cap_add);
    all.list("cap_drop", &container.cap_drop);
    let profile = match &container.seccomp {
        Seccomp::Default => None,
        Seccomp::Unconfined => Some("unconfined".into()),
        Seccomp::File(name) => Some(name.clone()),
        Seccomp::Profile { json, .. } => Some(with_details("FILE", [Some(mounts::content(json))])),
    };
    all.optional("security_opt", profile.map(|profile| format!("seccomp={profile}")));
    all.list("security_opt", container.privileges_option());
    for namespace in &container.host_namespaces {
        all.set(namespace.key(), "host");
    }
    for (name, Ulimit { soft, hard }) in &container.ulimits {
        let [soft, hard] = [*soft, *hard].map(|limit| if limit == u64::MAX { "-1".into() } else { limit.to_string() });
        all.set(format!("ulimits.{name}"), if soft == hard { soft } else { format!("{{soft: {soft}, hard: {hard}}}") });
    }
    all.mapping("sysctls", &container.sysctls);
    all.optional("shm_size", container.shm_bytes.map(size));
    for DeviceFile { host, container, access } in &container.devices {
        let access = if access == "rwm" { String::new() } else { format!(":{access}") };
        all.entry("devices", container, format!("{host}:{container}{access}"));
    }
}

fn network(all: &mut Settings, options: &NetworkOptions) {
    all.optional("network_mode", options.disabled.then_some("none"));
    match (options.sidecar, options.shared_with.as_deref()) {
        (true, owner) => all.set("x-rialto.sidecar_of", owner.unwrap_or_default()),
        (false, owner) => all.optional("network_mode", owner.map(|owner| format!("service:{owner}"))),
    }
    all.unless_default("networks.*.internal", &options.internal);
    all.unless_default("x-rialto.stable_address", &options.stable_address);
    all.optional("hostname", options.hostname.as_ref());
    all.optional("domainname", options.domainname.as_ref());
    for host in &options.extra_hosts {
        all.entry("extra_hosts", &host.name, format!("{}={}", host.name, host.address));
    }
    all.list("dns", &options.dns);
    match options.dns_search.as_deref() {
        Some([]) => all.set("dns_search", "."),
        domains => all.list("dns_search", domains.unwrap_or_default()),
    }
    all.list("dns_opt", &options.dns_options);
}
