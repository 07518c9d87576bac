//! Queries for metrics and for Prometheus's service discovery.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::base::ids::{PeerId, TaskId};
use crate::base::order::OrderBy;
use crate::brain::{cluster, edits};
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::health::Health;
use crate::model::namespace::quota_amounts;
use crate::model::resources::{SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};
use crate::model::{Claim, ClaimState, Machine, Resources};
use crate::view::{Reach, View};

/// The label with the port at which a service's tasks serve metrics.
const PORT_LABEL: &str = "prometheus.io/port";
const PATH_LABEL: &str = "prometheus.io/path";
const SCHEME_LABEL: &str = "prometheus.io/scheme";

/// This machine's record and resources. The amounts are in the dimensions of [`quota_amounts`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OwnMachine {
    pub machine: Machine,
    pub capacity: Resources,
    /// The reservations of its ordinary tasks.
    pub allocated: Resources,
    /// The CPU and the memory that its spare tasks reserve.
    pub spare_allocated: Resources,
    /// Its estimate of the CPU and the memory that further spare tasks can get.
    pub spare_free: Resources,
    /// The spare tasks that it has evicted since its peer started.
    pub evictions: u64,
    /// The processes of its tasks that the kernel has killed for memory since then.
    pub oom_kills: u64,
}

/// The numbers of a service's tasks in the cluster. Each task counts once, and stopping tasks do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceCounts {
    pub namespace: String,
    pub app: String,
    pub service: String,
    /// Tasks without a machine.
    pub pending: u32,
    /// Tasks that have a machine, and do not run or have not passed their first health check.
    pub starting: u32,
    pub ready: u32,
    pub unhealthy: u32,
    /// For a service with a schedule, whether it is active and its latest run has failed.
    pub last_run_failed: Option<bool>,
}

/// A member whose API can be scraped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerTarget {
    pub peer: PeerId,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub address: SocketAddr,
}

/// A running task whose service asks to be scraped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TaskTarget {
    pub task: TaskId,
    pub machine: String,
    pub address: SocketAddr,
    pub path: String,
    pub is_https: bool,
}

impl View<'_> {
    /// This machine, once it has described itself.
    pub fn own_machine(&self) -> Option<OwnMachine> {
        let (index, me) = (self.brain.index(), self.brain.me());
        let machine = Machine::clone(index.machines.get(&me)?);
        let (capacity, allocated) = (quota_amounts(&machine.capacity), quota_amounts(&index.used(&me).without_spare()));
        let (used, agent) = (index.used(&me), &self.brain.agent);
        let spare_allocated = Resources::of(used.get(SPARE_CPU_MILLIS), used.get(SPARE_MEMORY_BYTES));
        let (spare_free, evictions) = (agent.bidder().spare_free(), agent.evicted());
        Some(OwnMachine {
            machine,
            capacity,
            allocated,
            spare_allocated,
            spare_free,
            evictions,
            oom_kills: agent.oom_kills(),
        })
    }

    /// The members that are not down.
    pub fn live_members(&self) -> Vec<PeerId> {
        self.brain.members().live().collect()
    }

    /// This machine's claims that have not ended, in all namespaces.
    pub fn own_live_claims(&self) -> Vec<Arc<Claim>> {
        let me = self.brain.me();
        let claims = self.brain.index().claims_of(&me);
        claims
            .filter(|claim| !claim.state.has_ended() && !edits::is_inherited(&self.brain.env, &claim.task.app))
            .cloned()
            .collect()
    }

    /// This machine's ended claims whose tasks wait for a restart and have had no later attempt, in all namespaces.
    pub fn own_restarting_claims(&self) -> Vec<Arc<Claim>> {
        let me = self.brain.me();
        // Listing a service's pending slots visits all of its slots, so that is done only after a crash.
        let mut services = BTreeMap::new();
        let ended = |claim: &&Arc<Claim>| matches!(claim.state, ClaimState::Exited | ClaimState::Failed);
        for claim in self.brain.index().claims_of(&me).filter(ended) {
            let TaskId { app, service, slot } = &claim.task;
            let document = self.brain.documents().get(app).filter(|document| !document.deleted && !app.is_framework());
            if let Some(document) = document
                && document.spec.services.contains_key(service)
                && !self.is_finished(document, service, claim.revision, slot)
            {
                services.insert((app, service), document);
            }
        }
        let mut restarting = Vec::new();
        for ((_, service), document) in services {
            for claims in self.waiting(document, service) {
                let last = claims.iter().max_by_key(|entry| entry.claim.attempt);
                restarting.extend(last.filter(|entry| entry.owner == me).map(|entry| entry.claim.clone()));
            }
        }
        restarting
    }

    /// How long the apps that are due have waited for this peer to reconcile them, in ms.
    pub fn reconciliation_delay_ms(&self) -> u64 {
        self.brain.steward.delay_ms(self.now.ms)
    }

    /// The services and frameworks' templates that this peer stewards, in the namespaces that `is_meant` selects.
    /// One-off runs are left out.
    pub fn stewarded_services(&self, is_meant: impl Fn(&str) -> bool) -> Vec<ServiceCounts> {
        let services = self.services_within(Reach::Cluster).filter(|(document, _)| {
            let app = &document.app;
            is_meant(&app.namespace)
                && self.brain.steward.has_app(app)
                && (app.is_framework() || !document.spec.single_run)
        });
        let counted = services.map(|(document, name)| {
            let mut counts = ServiceCounts {
                namespace: document.app.namespace.clone(),
                app: document.app.name.clone(),
                service: name.clone(),
                pending: self.pending_of(document, name),
                last_run_failed: document.spec.services[name]
                    .schedule
                    .as_ref()
                    .map(|_| self.failed_run(document, name).is_some()),
                ..ServiceCounts::default()
            };
            let slots = self.brain.index().slots(&document.app, name).into_iter().flat_map(|slots| slots.values());
            for entry in slots.flatten().filter(|entry| self.is_on_live_machine(entry)) {
                match (entry.claim.state, entry.claim.health) {
                    (ClaimState::Running, Health::None | Health::Healthy) => counts.ready += 1,
                    (ClaimState::Running, Health::Unhealthy) => counts.unhealthy += 1,
                    (ClaimState::Accepted | ClaimState::Starting | ClaimState::Running, _) => counts.starting += 1,
                    _ => {}
                }
            }
            counts
        });
        counted.collect()
    }

    fn is_on_live_machine(&self, entry: &ClaimEntry) -> bool {
        self.brain.members().state(&entry.owner) <= State::Suspect
    }

    /// Whether this machine's record names a listener of the API without TLS.
    pub fn advertises_plain_api(&self) -> bool {
        self.brain.index().listeners.get(&self.brain.me()).is_some_and(|listeners| listeners.plain_api.is_some())
    }

    /// The members that serve the API with TLS, or those that serve it without, sorted by name. Members that are down
    /// are included.
    pub fn peer_targets(&self, is_tls: bool) -> Vec<PeerTarget> {
        let index = self.brain.index();
        let listeners: Vec<(PeerId, SocketAddr)> = match is_tls {
            true => {
                let all = cluster::tls_listeners(&self.brain.env);
                all.filter_map(|(peer, _, tls)| Some((peer, tls.addresses.first()?.parse().ok()?))).collect()
            }
            false => index.listeners.iter().filter_map(|(peer, own)| Some((*peer, own.plain_api?))).collect(),
        };
        let ip_of = |peer: &PeerId| self.brain.state().address_of(peer)?.parse::<IpAddr>().ok();
        let target = |(peer, mut address): (PeerId, SocketAddr)| {
            let machine = index.machines.get(&peer).filter(|_| !self.has_departed(&peer))?;
            let ip = ip_of(&peer)?;
            if address.ip().is_unspecified() {
                address.set_ip(ip);
            }
            // The loopback address of another host would lead a client to the wrong peer.
            let is_reachable = !address.ip().is_loopback() || ip.is_loopback() || Some(ip) == ip_of(&self.brain.me());
            is_reachable.then(|| PeerTarget {
                peer,
                name: machine.name.clone(),
                labels: machine.labels.clone(),
                address,
            })
        };
        let mut targets: Vec<PeerTarget> = listeners.into_iter().filter_map(target).collect();
        targets.order_by(|one, other| (&one.name, one.peer).cmp(&(&other.name, other.peer)));
        targets
    }

    /// The running tasks of the view's namespace whose service has the label `prometheus.io/port`.
    pub fn task_targets(&self) -> Vec<TaskTarget> {
        let mut targets = Vec::new();
        for (document, name) in self.services_within(Reach::Namespace) {
            let metadata = &document.spec.services[name].metadata;
            let label = |key: &str| metadata.labels.get(key).or_else(|| metadata.deploy_labels.get(key));
            let Some(port @ 1..) = label(PORT_LABEL).and_then(|port| port.parse::<u16>().ok()) else { continue };
            let path = format!("/{}", label(PATH_LABEL).map_or("metrics", |path| path.trim_start_matches('/')));
            let is_https = label(SCHEME_LABEL).is_some_and(|scheme| scheme == "https");
            let slots = self.brain.index().slots(&document.app, name).into_iter().flat_map(|slots| slots.values());
            for entry in slots.flatten().filter(|entry| entry.claim.state == ClaimState::Running) {
                let Some(address) = self.listen_address(entry, port) else { continue };
                let (task, machine) = (entry.claim.task.clone(), self.name_of(&entry.owner));
                targets.push(TaskTarget { task, machine, address, path: path.clone(), is_https });
            }
        }
        targets
    }

    /// The address at which a task serves a container port. A task on the host network uses the port that it was given.
    fn listen_address(&self, entry: &ClaimEntry, port: u16) -> Option<SocketAddr> {
        let (ip, is_own) = self.task_address(entry).filter(|_| self.is_on_live_machine(entry))?;
        let given = entry.claim.ports.iter().find(|one| !is_own && one.container == port && one.protocol == "tcp");
        Some(SocketAddr::new(ip.parse().ok()?, given.map_or(port, |given| given.host)))
    }
}
