//! The services and tasks of one namespace, with the names, IDs and labels that they have in the Docker API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use rialto_protocol::api::MachineRow;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::metadata::exposed_ports;
use rialto_protocol::model::network::Block;
use rialto_protocol::model::ports::numbers;
use rialto_protocol::model::{Claim, ClaimState, NetworkMode, Ranges, ServiceSpec};
use rialto_protocol::view::{AppClaims, View};
use serde::Deserialize;

/// The network of the tasks that use their machine's address.
pub const HOST_NETWORK: &str = "host";
/// The number of ports that are reported of one range. Docker has an entry for each port.
pub const RANGE_MAX: usize = 100;
/// The label by which `docker stack` groups services.
const STACK_LABEL: &str = "com.docker.stack.namespace";

pub type Labels = BTreeMap<String, String>;
pub type Ports = BTreeMap<(u16, String), Option<SocketAddr>>;
/// An image's name and digest.
pub type ImageKey = (String, Option<String>);
pub type Images = BTreeMap<ImageKey, Arc<Image>>;

/// The part of an image's configuration that containers inherit and that holds no secrets.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Image {
    exposed_ports: Vec<String>,
    labels: Labels,
}

/// The data that is copied from the brain.
pub struct Snapshot {
    cluster: Cluster,
    apps: Vec<AppClaims>,
}

pub struct Cluster {
    pub id: String,
    pub namespace: String,
    pub machines: Vec<MachineRow>,
    /// The address ranges of the task network.
    pub ranges: Option<Ranges>,
}

pub struct Inventory {
    pub cluster: Cluster,
    pub services: Vec<Service>,
    pub images: Images,
    /// Whether the configuration of every image in use is known.
    pub is_complete: bool,
}

pub struct Service {
    pub id: String,
    /// `APP_SERVICE`, as in a stack.
    pub name: String,
    pub spec: ServiceSpec,
    pub labels: Labels,
    pub container_labels: Labels,
    pub networks: Vec<String>,
    /// The tasks, with those that run first.
    pub tasks: Vec<Task>,
}

/// A task and its container.
pub struct Task {
    pub id: String,
    /// The task's ID followed by a hash of its labels and ports. In Docker those change only with a new container, so
    /// clients read them again only for a new ID.
    pub container_id: String,
    pub container_name: String,
    pub labels: Labels,
    pub claim: Claim,
    pub node_id: String,
    pub address: Option<IpAddr>,
    pub networks: Vec<String>,
    /// The ports that the task listens on and their protocols, each with the address at which it is published.
    pub ports: Ports,
}

impl Snapshot {
    pub fn read(view: View<'_>, namespace: String) -> Self {
        let machines = view.machines().into_iter().filter(|machine| machine.state != "left").collect();
        let ranges = view.network_machines().ranges();
        Self {
            cluster: Cluster { id: view.cluster_id().hex(), namespace, machines, ranges },
            apps: view.apps_with_claims(),
        }
    }

    /// The images of the services that have a running task.
    pub fn images(&self) -> BTreeSet<ImageKey> {
        let running = self.apps.iter().flat_map(|app| {
            let claims = app.claims.iter().filter(|(_, claim)| claim.state == ClaimState::Running);
            claims.filter_map(|(_, claim)| app.spec.services.get(&claim.task.service))
        });
        running.filter(|spec| spec.image != "host").map(image_key).collect()
    }
}

fn image_key(spec: &ServiceSpec) -> ImageKey {
    (spec.image.clone(), spec.image_digest.clone())
}

impl Inventory {
    pub fn new(snapshot: Snapshot, images: Images) -> Self {
        let is_complete = snapshot.images().iter().all(|key| images.contains_key(key));
        let Snapshot { cluster, apps } = snapshot;
        let unknown = Image::default();
        let mut services = Vec::new();
        for app in &apps {
            for (name, spec) in &app.spec.services {
                let image = images.get(&image_key(spec)).map_or(&unknown, |image| &**image);
                let mut service = Service::new(&cluster, app, name, spec);
                let claims = app.claims.iter().filter(|(_, claim)| claim.task.service == *name);
                service.tasks =
                    claims.map(|(owner, claim)| Task::new(&cluster, app, &service, image, owner, claim)).collect();
                service.tasks.sort_by_key(|task| !task.is_running());
                services.push(service);
            }
        }
        Self { cluster, services, images, is_complete }
    }

    pub fn tasks(&self) -> impl Iterator<Item = (&Service, &Task)> {
        self.services.iter().flat_map(|service| service.tasks.iter().map(move |task| (service, task)))
    }
}

impl Cluster {
    /// A stable ID for an object of the namespace, of 64 hexadecimal digits.
    pub fn id_of(&self, kind: &str, name: &str) -> String {
        blake3::hash(format!("{} {} {kind} {name}", self.id, self.namespace).as_bytes()).to_hex().to_string()
    }

    /// The blocks from which a network has its addresses.
    pub fn blocks(&self, network: &str) -> Vec<Block> {
        self.ranges.iter().filter(|_| network != HOST_NETWORK).flat_map(Ranges::blocks).collect()
    }

    /// The prefix length of an address in a network. Without an address, it is that of the task range.
    pub fn prefix_length(&self, network: &str, address: Option<Ipv4Addr>) -> u8 {
        let blocks = self.blocks(network);
        let own = blocks.iter().find(|block| address.is_some_and(|address| block.contains(address)));
        own.or(blocks.first()).map_or(32, |block| block.prefix)
    }
}

/// The IP address of a machine.
pub fn address_of(machine: &MachineRow) -> Option<IpAddr> {
    Some(machine.address.as_ref()?.parse::<SocketAddr>().ok()?.ip())
}

impl Service {
    fn new(cluster: &Cluster, app: &AppClaims, name: &str, spec: &ServiceSpec) -> Self {
        let networks = match spec.network_mode {
            NetworkMode::Host => vec![HOST_NETWORK.into()],
            NetworkMode::Task => app.spec.networks_of(&app.name, spec),
        };
        let app = app.name.as_str();
        let full_name = format!("{app}_{name}");
        let mut labels = spec.metadata.deploy_labels.clone();
        labels.insert(STACK_LABEL.into(), app.into());
        let mut container_labels = spec.metadata.labels.clone();
        container_labels.insert(STACK_LABEL.into(), app.into());
        container_labels.insert("com.docker.compose.project".into(), app.into());
        container_labels.insert("com.docker.compose.service".into(), name.into());
        Self {
            id: cluster.id_of("service", &format!("{app}/{name}"))[..25].into(),
            name: full_name,
            spec: spec.clone(),
            labels,
            container_labels,
            networks,
            tasks: Vec::new(),
        }
    }
}

impl Task {
    fn new(
        cluster: &Cluster,
        app: &AppClaims,
        service: &Service,
        image: &Image,
        owner: &PeerId,
        claim: &Claim,
    ) -> Self {
        let (id, node_id, task) = (claim.id.hex(), owner.hex(), &claim.task);
        let mut labels = image.labels.clone();
        labels.extend(service.container_labels.clone());
        labels.insert("com.docker.compose.container-number".into(), task.slot.clone());
        labels.insert("com.docker.swarm.node.id".into(), node_id.clone());
        labels.insert("com.docker.swarm.service.name".into(), service.name.clone());
        let ports = ports(&service.spec, image, claim);
        let hash = blake3::hash(format!("{labels:?} {ports:?}").as_bytes()).to_hex();
        let (address, networks) = match own_address(app, claim) {
            Some(address) => (Some(address.into()), service.networks.clone()),
            None if service.spec.container.network.is_unattached() => (None, Vec::new()),
            None => {
                let machine = cluster.machines.iter().find(|machine| machine.id == node_id);
                (machine.and_then(address_of), vec![HOST_NETWORK.into()])
            }
        };
        let named = service.spec.membership.container_name.clone().filter(|_| service.spec.replicas <= 1);
        Self {
            container_id: format!("{id}{}", &hash[..32]),
            container_name: named.unwrap_or_else(|| format!("{}-{}-{}", task.app.name, task.service, task.slot)),
            address: address.filter(|_| !claim.state.has_ended()),
            claim: claim.clone(),
            id,
            labels,
            node_id,
            networks,
            ports,
        }
    }

    /// Whether the task runs and is not about to stop. A proxy must stop using a task while it drains.
    pub fn is_running(&self) -> bool {
        self.claim.state == ClaimState::Running
    }
}

/// A task's address in the task network. With `network_mode: service:NAME`, it is that of another task.
fn own_address(app: &AppClaims, claim: &Claim) -> Option<Ipv4Addr> {
    match claim.network_of {
        Some(other) => app.claims.iter().find(|(_, claim)| claim.id == other)?.1.address,
        None => claim.address,
    }
}

fn ports(spec: &ServiceSpec, image: &Image, claim: &Claim) -> Ports {
    let exposed = exposed_ports(&spec.metadata.expose).chain(exposed_ports(&image.exposed_ports));
    let mut ports: Ports = exposed.map(|(port, protocol)| ((port, protocol.to_string()), None)).collect();
    // On the host network, a service without `ports` gets one port. It matters only if the service names no other.
    if ports.is_empty() || spec.ports.iter().any(|port| port.container > 0) {
        for port in &claim.ports {
            let own = if claim.address.is_some() { port.container } else { port.host };
            let address = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            for (own, host) in numbers(own, port.following).zip(numbers(port.host, port.following)).take(RANGE_MAX) {
                ports.insert((own, port.protocol.clone()), Some(SocketAddr::new(address, host)));
            }
        }
    }
    ports
}
