//! Writes a task's plan and starts its shim.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::future::OptionFuture;
use rialto_data::base::ids::ClaimId;
use rialto_data::model::{Guard, Subnet, TaskSpec, port_variable};
use rialto_node_images::Lease;
use rialto_node_network::namespace::Namespace;
use rialto_node_task::caches::Caches;
use rialto_node_task::dir::{Image, Lease as TaskLease, Limits, Plan, VERSION};
use rialto_node_task::fork_request::ForkRequest;
use rialto_node_task::outputs::Outputs;
use rialto_node_task::reservation::Reservation;
use rialto_node_task::start_gate::Opener;
use rialto_node_task::{devices, mounts, userns};
use tokio::time::Instant;

use super::{SECCOMP_CACHE, SecretFiles, Supervisor, TaskImages};
use crate::daemon::docker_socket;
use crate::daemon::shim_client::ShimClient;
use crate::start_fault::of_machine;

/// The environment variable that gives tasks the address of the etcd API.
const ETCD: &str = "RIALTO_ETCD";
/// The greatest age of the copy of the host's `/etc` for a task that has waited for its image or its turn.
const ETC_AGE_MAX: Duration = Duration::from_secs(1);

impl Supervisor {
    /// Writes a task's plan, meanwhile provides its network namespace, and then starts its shim.
    ///
    /// While the shim mounts the root, this function creates the task's cgroups and its link.
    pub(super) async fn launch(
        self: &Arc<Self>,
        claim: ClaimId,
        spec: Arc<TaskSpec>,
        ordered: Instant,
        (images, leases, secrets): (TaskImages, Vec<Lease>, SecretFiles),
    ) -> Result<ShimClient, String> {
        let since = if ordered.elapsed() < ETC_AGE_MAX { ordered } else { Instant::now() - ETC_AGE_MAX };
        let (supervisor, task, (provide, provided)) = (self.clone(), spec.clone(), tokio::sync::oneshot::channel());
        let launched = self.runtime.spawn_blocking(move || {
            supervisor.etc.update(since.into_std());
            let plan = supervisor.write_plan(claim, &task, images);
            // From here on, the task's plan protects the images from garbage collection.
            drop(leases);
            let namespace = provided.blocking_recv().map_err(|_| of_machine("the peer is shutting down"))?;
            // The task's own fault comes first, because no other start can cure it.
            let plan = plan.map_err(|error| format!("cannot start the task: {error}"))?;
            let started = supervisor.start_shim(claim, &plan, &secrets, namespace?);
            started.map_err(|error| of_machine(format!("cannot start the task's shim process: {error}")))
        });
        let mut provision = self.namespace_for(claim, &spec).await;
        let connect = provision.as_mut().ok().and_then(|(_, connect)| connect.take());
        drop(provide.send(provision.map(|(namespace, _)| namespace)));
        let (shim, gate) = launched.await.map_err(|error| format!("cannot start the task: {error}"))??;
        gate.decide(OptionFuture::from(connect).await.unwrap_or(Ok(())).map_err(of_machine));
        Ok(shim)
    }

    /// Assigns free device units to a task.
    fn units_for(&self, claim: ClaimId, spec: &TaskSpec) -> io::Result<Vec<devices::Unit>> {
        let classes = &self.config.provisions.devices;
        if classes.is_empty() || spec.takes.is_empty() {
            return Ok(Vec::new());
        }
        let mut held = self.units.lock().unwrap_or_else(PoisonError::into_inner);
        let alive: BTreeSet<ClaimId> = self.table.alive().into_iter().filter(|other| *other != claim).collect();
        held.retain(|other, _| alive.contains(other));
        for other in &alive {
            // For an adopted task, only its plan records the devices.
            let planned = || self.dir(*other).read_plan().map(|plan| plan.units).unwrap_or_default();
            held.entry(*other).or_insert_with(planned);
        }
        let used = held.values().flatten().cloned().collect();
        let units = devices::units(classes, &spec.takes, &used).map_err(io::Error::other)?;
        held.insert(claim, units.clone());
        Ok(units)
    }

    /// Creates the task's directory, with its plan and its lease.
    fn write_plan(&self, claim: ClaimId, spec: &TaskSpec, images: TaskImages) -> io::Result<Plan> {
        let TaskImages { main: image, steps: step_images } = images;
        let spec = &*docker_socket::without_missing_socket(spec);
        let dir = self.dir(claim);
        dir.create().map_err(|error| in_data_directory(&error))?;
        let remap = userns::of_task(self.config.remap, &spec.container);
        if let Some(unsupported) = remap.and_then(|_| userns::unsupported_option(&spec.container)) {
            return Err(io::Error::other(unsupported));
        }
        let (stores, allows) = ((&self.volumes, &self.anonymous), &self.config.provisions.allows);
        mounts::require_direct_binds(spec, &[])?;
        let mounted = mounts::find(spec, &image, &dir, stores, allows, &self.config.hide, remap);
        if mounted.as_ref().ok().is_none_or(|all| all.iter().any(|one| one.source == mounts::Source::Volume)) {
            self.volumes_used.notify_one();
        }
        let mut mounted = mounted?;
        mounts::require_direct_binds(spec, &mounted)?;
        crate::daemon::shipped::mount(&self.images, spec, &dir, &mut mounted)?;
        mounted.extend(Caches::at(&self.config.data).mount(spec, &image)?);
        if let Some(output) = Outputs::at(&self.config.data).mount(claim, spec, &image)? {
            mounted.push(output);
            self.volumes_used.notify_one();
        }
        mounted.extend(rialto_node_task::backup_source::mount(&self.config.data, spec));
        mounted.extend(rialto_node_task::backup_source::scratch_mounts(&self.config.data, spec));
        let units = self.units_for(claim, spec)?;
        let (files, variables) = devices::files(&self.config.provisions.devices, &units);
        let mut plan = Plan { mounts: mounted, units, step_images, ..self.plan(claim, spec, image) };
        let of_image: &[String] = if let Image::Layers(image) = &plan.image { &image.environment } else { &[] };
        port_variable::prefer_image(spec, of_image, &mut plan.environment, &mut plan.listens);
        plan.container.devices.extend(files);
        plan.environment.extend(variables);
        self.config.provisions.gpus.add_to(&mut plan, &spec.takes, dir.path())?;
        plan.environment.extend(self.etcd_for(spec).map(|etcd| (ETCD.to_string(), etcd.to_string())));
        self.add_names(claim, spec, &mut plan)?;
        self.add_workload(claim, spec, &mut plan)?;
        docker_socket::add_to_plan(&dir, spec, &mut plan);
        dir.write_plan(&plan).map_err(|error| in_data_directory(&error))?;
        Reservation::of(&spec.limits).into_iter().for_each(|reserved| reserved.write(&dir));
        if plan.leased {
            let none = || io::Error::other("the task needs a lease and has none");
            let until_ms = self.config.deadlines.of(claim).borrow().ok_or_else(none)?;
            dir.write_lease(&TaskLease { until_ms, grace_ms: spec.grace_ms })?;
        }
        Ok(plan)
    }

    /// Starts the shim. The control socket is bound first, so a running shim is always reachable.
    fn start_shim(
        &self,
        claim: ClaimId,
        plan: &Plan,
        secrets: &SecretFiles,
        namespace: Option<Namespace>,
    ) -> io::Result<(ShimClient, Opener)> {
        let dir = self.dir(claim);
        let listener = dir.listen()?;
        // No step may fail after the fork: the next start would share the directory with this shim.
        let client = ShimClient::over(dir.connect()?)?;
        let stdout = match mounts::has_secrets(plan) {
            true => mounts::secrets_memfd(secrets)?,
            false => File::options().write(true).open("/dev/null")?.into(),
        };
        let (opener, gate) = Opener::new()?;
        self.shims.fork(ForkRequest {
            name: plan.claim.as_bytes().try_into().map_err(io::Error::other)?,
            streams: [listener.into(), stdout, File::create(dir.stderr_path())?.into()],
            gate,
            // The container inherits the shim's network namespace.
            network: namespace.map(Namespace::into_descriptor),
        })?;
        self.serve_docker_api(claim, plan);
        // Under cgroup v2 there is only one directory, and the shim may have to join its systemd unit first.
        if !self.hierarchies.is_unified() {
            // The shim repeats this step, and reports an error.
            let _ = self.hierarchies.hold(&plan.cgroup);
        }
        Ok((client, opener))
    }

    /// Returns the address at which a task reaches the etcd API, if this peer serves it.
    fn etcd_for(&self, spec: &TaskSpec) -> Option<SocketAddr> {
        let mut etcd = self.config.etcd.filter(|_| !spec.environment.contains_key(ETCD))?;
        match spec.address {
            _ if spec.container.network.disabled => return None,
            Some(address) => etcd.set_ip(Subnet::of(address).gateway().into()),
            // Without an address of its own, a task would be served as the namespace `default`.
            None if spec.task.app.namespace != rialto_data::model::app::NAMESPACE => return None,
            None if etcd.ip().is_unspecified() => etcd.set_ip(Ipv4Addr::LOCALHOST.into()),
            None => {}
        }
        Some(etcd)
    }

    fn plan(&self, claim: ClaimId, spec: &TaskSpec, image: Image) -> Plan {
        let (log_bytes_max, archives_log) = self.log_limits(spec);
        Plan {
            version: VERSION,
            claim: claim.hex(),
            task: Some(spec.task.clone()),
            cgroup: self.cgroup(claim, spec),
            hostname: String::new(),
            image,
            step_images: Vec::new(),
            command: spec.command.clone(),
            environment: spec.environment.clone(),
            limits: Limits::of(spec.reserved_cpu_millis, &spec.limits),
            container: spec.container.clone(),
            mounts: Vec::new(),
            units: Vec::new(),
            cdi: Default::default(),
            etc: self.etc.path.clone(),
            names: None,
            host_network: false,
            bench: self.bench(),
            seccomp_cache: Some(self.config.data.join(SECCOMP_CACHE)),
            remap: userns::of_task(self.config.remap, &spec.container),
            hide: self.config.hide.clone(),
            log_bytes_max,
            archives_log,
            listens: spec.listens.clone(),
            leased: spec.guard == Some(Guard::Lease),
            workload: None,
            docker_api: None,
        }
    }
}

fn in_data_directory(error: &io::Error) -> io::Error {
    io::Error::other(of_machine(format!("cannot write to the data directory: {error}")))
}
