//! Builds the spec that the executor gets for a claim, with the `RIALTO_*` variables of its task.

use std::collections::BTreeMap;

use super::Agent;
use super::replicas::for_replica;
use super::required_ports::required_ports;
use crate::base::time::rfc3339;
use crate::brain::env::Env;
use crate::brain::rules::file_servers;
use crate::model::app::DEFAULT_CPU_MILLIS;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_PREFIX, MEMORY_BYTES, PORT_PREFIX};
use crate::model::{Claim, PortBinding, Resources, TaskOptions, TaskSpec, port_variable};
use crate::steward::{array, cron, pipeline};
use crate::wire::market::Award;

impl Agent {
    /// Builds the executor's task spec: the award's command, plus environment variables that identify the task and its
    /// address.
    pub(super) fn spec_for(&self, env: &Env, award: &Award, claim: &Claim) -> TaskSpec {
        // A task that joins the network of another has that task's address.
        let owner = claim.network_of.and_then(|owner| self.bidder.claims.get(&owner));
        let address = owner.map_or(claim.address, |owner| owner.claim.address);
        let network =
            &owner.and_then(|owner| owner.spec.as_ref()).map_or(&award.container, |spec| &spec.container).network;
        let route_ports = env.state.route_ports_of(claim);

        let mut environment = award.environment.clone();
        let own_address = match address {
            Some(address) => Some(address.to_string()),
            None if network.disabled => None,
            None => env.state.address_of(&env.cx.me()),
        };
        environment.insert("RIALTO_ADDRESS".into(), own_address.unwrap_or_else(|| "127.0.0.1".into()));
        if address.is_some()
            && !route_ports.is_empty()
            && let Some(ranges) = env.state.proxy_ranges(&env.cx.me())
        {
            environment.insert("RIALTO_PROXIES".into(), ranges);
        }
        describe_resources(&mut environment, claim);
        describe_task(&mut environment, env, award, claim);
        super::gangs::join_gang(&mut environment, &claim.task.slot);

        // A sidecar's reservation is part of its owner's, so it does not tell the sidecar's weight. A system task has
        // no reservation.
        let has_default_weight = award.container.network.sidecar || award.container.options().has_system_mark();
        let reserved_cpu_millis =
            if has_default_weight { DEFAULT_CPU_MILLIS } else { claim.need.as_ordinary().get(CPU_MILLIS) };

        // A program opens the ports of a large range on demand, so readiness does not wait for them.
        let tcp = claim.ports.iter().filter(|port| port.protocol == "tcp" && port.following == 0);
        let mut spec = TaskSpec {
            task: claim.task.clone(),
            attempt: claim.attempt,
            image: award.image.clone(),
            image_digest: award.image_digest.clone(),
            // The steward lists every machine that has some build of the tag, but a machine cannot fetch from itself.
            image_at: award.image_at.iter().copied().filter(|peer| *peer != env.cx.me()).collect(),
            pull: award.pull,
            command: award.command.clone(),
            environment,
            limits: self.with_reservation(award.limits.clone(), claim),
            reserved_cpu_millis,
            container: self.permitted_container(env, &claim.task.app, &award.container),
            grace_ms: award.grace_ms,
            api: award.api,
            stop_when_isolated_ms: award.stop_when_isolated_ms,
            address,
            network_of: claim.network_of,
            drain_ms: award.drain_ms,
            volumes: BTreeMap::new(),
            takes: device_resources(&claim.need.as_ordinary()),
            listens: tcp.map(|port| listening_port(claim, port)).filter(|port| *port > 0).collect(),
            deadline_ms: award.deadline_ms,
            guard: award.guard,
        };

        for &port in &route_ports {
            if !spec.listens.contains(&port) {
                spec.listens.push(port);
            }
        }
        if env.state.can_sleep(&claim.task.app, &claim.task.service) {
            spec.container.set_options(build!(TaskOptions { eager_checks: true, ..spec.container.options().clone() }));
        }
        if let Some(first) = claim.ports.first() {
            port_variable::assign(&mut spec, award.network_mode, &award.ports, listening_port(claim, first));
        }

        let required_ports = required_ports(env, &self.outgoing, claim, &spec);
        if required_ports != spec.container.options().required_ports {
            let mut options = spec.container.options().clone();
            options.required_ports = required_ports;
            spec.container.set_options(options);
        }

        // Loopback is enough for the other ports of a task on the host network, so the executor must tell them apart.
        if address.is_none() && !route_ports.is_empty() {
            let mut options = spec.container.options().clone();
            options.routed_host_ports = route_ports;
            spec.container.set_options(options);
        }

        // The runs of successive deploys share their slots, so only the revision tells their outputs apart.
        if spec.container.options().output_dir.is_some() && array::parts(&claim.task.slot).0.is_none() {
            let mut options = spec.container.options().clone();
            options.output_revision = claim.revision;
            spec.container.set_options(options);
        }

        let mut spec = for_replica(env, award, spec);
        file_servers::resolve(env, &mut spec);
        spec
    }
}

/// A task with its own address listens on the container port. Any other task listens on the assigned host port.
fn listening_port(claim: &Claim, port: &PortBinding) -> u16 {
    if claim.address.is_some() { port.container } else { port.host }
}

/// Sets the variables that tell a task its ports and GPUs.
fn describe_resources(environment: &mut BTreeMap<String, String>, claim: &Claim) {
    for port in claim.ports.iter().filter(|port| port.container > 0) {
        environment.insert(format!("RIALTO_PORT_{}", port.container), listening_port(claim, port).to_string());
    }

    if claim.need.has_gpus() {
        let none = Resources::default();
        let gpus = claim.need.gpus(&none).map(|(name, _)| name.trim_start_matches(GPU_PREFIX));
        environment.insert("RIALTO_GPUS".into(), gpus.collect::<Vec<_>>().join(","));
    }
}

/// Sets the variables that identify a task, its machine and its run.
fn describe_task(environment: &mut BTreeMap<String, String>, env: &Env, award: &Award, claim: &Claim) {
    // All steps of a pipeline share the ID of their run.
    let job = environment.remove(pipeline::FIRST_STEP).unwrap_or_else(|| claim.task.service.clone());

    let mut set = |name: String, value: String| {
        environment.insert(name, value);
    };

    set("RIALTO_MACHINE".into(), env.state.machine_name(&env.cx.me()));
    set("RIALTO_NAMESPACE".into(), claim.task.app.namespace.clone());
    set("RIALTO_APP".into(), claim.task.app.name.clone());
    set("RIALTO_SERVICE".into(), claim.task.service.clone());
    set("RIALTO_TASK".into(), claim.task.to_string());

    let (run, index) = array::parts(&claim.task.slot);
    set("RIALTO_TASK_INDEX".into(), index.to_string());
    let count = if claim.of > 0 { claim.of } else { award.count.max(1) };
    set("RIALTO_TASK_COUNT".into(), count.to_string());

    if let Some(run) = run {
        set("RIALTO_RUN_ID".into(), cron::run_id(&claim.task.app, &job, run));
    }
    if let Some(instant) = array::instant(&claim.task.slot) {
        set("RIALTO_SCHEDULED_AT".into(), rfc3339(instant));
    }
}

/// Returns the device resources in `need`: everything except CPU, memory, disk and ports.
fn device_resources(need: &Resources) -> BTreeMap<String, u64> {
    let is_device =
        |name: &str| !matches!(name, CPU_MILLIS | MEMORY_BYTES | DISK_BYTES) && !name.starts_with(PORT_PREFIX);
    need.0.iter().filter(|(name, _)| is_device(name)).map(|(name, amount)| (name.clone(), *amount)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::brain::test_support::founder;

    #[test]
    fn port_variable_comes_from_the_spec_unless_the_task_must_listen_on_a_picked_port() {
        let brain = founder();
        let port = PortBinding { container: 80, host: 20_001, ..PortBinding::default() };
        for (own, address, expected) in [
            ("", Some(Ipv4Addr::LOCALHOST), "80"),
            ("3000", Some(Ipv4Addr::LOCALHOST), "3000"),
            ("", None, "20001"),
            ("3000", None, "20001"),
        ] {
            let entry = crate::model::PortSpec { container: 80, ..Default::default() };
            let mut award = Award { ports: vec![entry], ..Award::default() };
            if !own.is_empty() {
                award.environment.insert("PORT".into(), own.into());
            }
            let claim = Claim { ports: vec![port.clone()], address, ..Claim::default() };
            assert_eq!(
                brain.agent.spec_for(&brain.env, &award, &claim).environment["PORT"],
                expected,
                "{own}, {address:?}"
            );
        }
    }
}
