//! Draws an app as a user of Docker Compose would write it: without mirrors, `sync` or backups.

use rialto_sim::SimRng;
use serde_json::{Map, Value, json};

const SERVICES: [&str; 2] = ["web", "worker"];
const RESTART_POLICIES: [&str; 5] = ["always", "unless-stopped", "on-failure", "on-failure:3", "no"];
/// Each copy reserves its size on the host's disk.
const SIZES: [&str; 4] = ["32m", "48m", "64m", "96m"];

pub struct App {
    pub name: String,
    pub services: Vec<Service>,
    pub volumes: Vec<Volume>,
    /// Whether it runs on plain volumes first, which the patch then converts.
    pub is_converted: bool,
}

pub struct Service {
    pub name: &'static str,
    restart: &'static str,
    /// The volumes that it mounts, as indexes of [`App::volumes`].
    volumes: Vec<usize>,
}

pub struct Volume {
    pub name: String,
    pub kind: Kind,
    size: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Own,
    /// It has a `name`, so it belongs to the namespace.
    Shared,
    /// A writable `./directory`.
    Local,
}

impl App {
    /// The seed is part of the name, so that one app of a failed run can be repeated alone.
    pub fn draw(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "survival");

        let mut services = Vec::new();
        for name in SERVICES.into_iter().take(rng.between(1, 2) as usize) {
            services.push(Service { name, restart: rng.pick(&RESTART_POLICIES).unwrap(), volumes: Vec::new() });
        }

        let mut volumes = Vec::new();
        for index in 0..rng.between(1, 3) as usize {
            let kind = *rng.pick(&[Kind::Own, Kind::Shared, Kind::Local]).unwrap();
            volumes.push(Volume { name: format!("v{index}"), kind, size: rng.pick(&SIZES).unwrap() });

            let users = rng.between(1, services.len() as u64) as usize;
            for user in rng.sample(services.len(), users) {
                services[user].volumes.push(index);
            }
        }
        for service in services.iter_mut().filter(|service| service.volumes.is_empty()) {
            service.volumes.push(0);
        }

        Self { name: format!("app{seed}"), services, volumes, is_converted: rng.chance(0.25) }
    }

    /// The directories at which a service mounts its volumes, with spaces between them.
    pub fn directories_of(&self, service: &Service) -> String {
        Vec::from_iter(service.volumes.iter().map(|index| self.volumes[*index].directory())).join(" ")
    }

    /// The paths of its restic repositories below the backup target.
    pub fn repositories(&self) -> Vec<String> {
        let of_volumes = self.volumes.iter().map(|volume| match volume.kind {
            Kind::Shared => format!("default/_shared/{}", self.shared_name(volume)),
            Kind::Own | Kind::Local => format!("default/{}/{}", self.name, volume.key()),
        });
        of_volumes.chain([format!("default/{}/_app", self.name)]).collect()
    }

    pub fn compose_file(&self) -> Value {
        let mut services = Map::new();
        for service in &self.services {
            services.insert(service.name.into(), self.definition_of(service));
        }

        let mut volumes = Map::new();
        for volume in &self.volumes {
            let mut entry = json!({"x-rialto": {"size": volume.size}});
            if volume.kind == Kind::Shared {
                entry["name"] = json!(self.shared_name(volume));
            }
            volumes.insert(volume.key(), entry);
        }

        json!({"name": self.name, "services": services, "volumes": volumes})
    }

    fn definition_of(&self, service: &Service) -> Value {
        let mounts = Vec::from_iter(service.volumes.iter().map(|index| self.volumes[*index].mount()));
        let mut definition = json!({
            "image": "host",
            "command": ["sleep", "infinity"],
            "restart": service.restart,
            "stop_grace_period": "0s",
            "volumes": mounts,
            "deploy": {"resources": {"reservations": {"cpus": "0.01", "memory": "16m"}}},
        });

        // Without a health check, a service with another policy would be a job.
        if !matches!(service.restart, "always" | "unless-stopped") {
            definition["healthcheck"] = json!({"test": ["CMD", "true"], "interval": "10s"});
        }
        definition
    }

    fn shared_name(&self, volume: &Volume) -> String {
        format!("{}-{}", self.name, volume.name)
    }
}

impl Volume {
    /// Its path in every task that mounts it.
    pub fn directory(&self) -> String {
        format!("/{}", self.name)
    }

    /// Its key in the top-level section `volumes`.
    fn key(&self) -> String {
        if self.kind == Kind::Local { format!("dir-{}", self.name) } else { self.name.clone() }
    }

    fn mount(&self) -> String {
        let prefix = if self.kind == Kind::Local { "./" } else { "" };
        format!("{prefix}{}:{}", self.name, self.directory())
    }
}
