//! Lists the probes that run on this machine, and adds them to the state that the reconciler applies.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use rialto_data::model::desired_network::AppNet;
use rialto_data::model::ports::HostPorts;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::member::Command;
use super::plan::{APP_PORTS_MAX, Plan};
use crate::ingress::PortMap;

/// The most probes that run on a machine at once.
pub(super) const PROBES_MAX: usize = 8;
/// The start of a run's key among the apps. No app's name starts with it.
const KEY_PREFIX: &str = "~probe ";

#[derive(Default)]
pub struct Registry {
    /// The probes by the ID of their run.
    running: watch::Sender<BTreeMap<String, Entry>>,
    /// Changes whenever `running` does.
    changed: watch::Sender<()>,
    loaded: watch::Sender<Loaded>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub plan: Arc<Plan>,
    pub address: Ipv4Addr,
    pub commands: mpsc::Sender<Command>,
    /// Cancelled when a task gets one of the run's addresses.
    pub displaced: CancellationToken,
}

/// The result of the reconciler's last update.
#[derive(Default)]
struct Loaded {
    /// The runs whose rules are in force.
    runs: BTreeSet<String>,
    app_ports: Vec<u16>,
}

/// The reason why a probe cannot start.
pub(super) enum Refusal {
    Full,
    Conflict,
}

impl Registry {
    pub(super) fn add(&self, entry: Entry) -> Result<(), Refusal> {
        let mut result = Ok(());
        self.running.send_modify(|running| {
            let overlaps = |other: &Entry| {
                let (one, two) = (&entry.plan, &other.plan);
                let mut pairs = one.probes.iter().flat_map(|a| two.probes.iter().map(move |b| (a, b)));
                one.run == two.run
                    || one.neighbourhood().gateway == two.neighbourhood().gateway
                    || pairs.any(|(a, b)| a.address == b.address || a.service == b.service || a.port == b.port)
            };
            if running.len() >= PROBES_MAX {
                result = Err(Refusal::Full);
            } else if running.values().any(overlaps) {
                result = Err(Refusal::Conflict);
            } else {
                running.insert(entry.plan.run.clone(), entry);
            }
        });
        self.changed.send_replace(());
        result
    }

    pub(super) fn remove(&self, run: &str) {
        self.running.send_modify(|running| drop(running.remove(run)));
        self.changed.send_replace(());
    }

    pub(super) fn commands(&self, run: &str) -> Option<mpsc::Sender<Command>> {
        self.running.borrow().get(run).map(|entry| entry.commands.clone())
    }

    /// Returns a channel that changes when a probe starts or ends.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the apps together with the probes. A probe gives way to a task that has one of its run's addresses.
    pub fn add_to<'a>(&self, apps: &'a BTreeMap<String, AppNet>) -> Cow<'a, BTreeMap<String, AppNet>> {
        let mut all = Cow::Borrowed(apps);
        for (run, entry) in self.running.borrow().iter() {
            let mut networks = apps.values().flat_map(|app| app.members.values());
            if networks.any(|members| entry.plan.addresses().any(|address| members.contains(&address))) {
                entry.displaced.cancel();
            } else {
                all.to_mut().insert(format!("{KEY_PREFIX}{run}"), entry.plan.app(entry.address));
            }
        }
        all
    }

    /// Records that the rules for a result of [`Registry::add_to`] are in force.
    pub fn set_loaded(&self, apps: &BTreeMap<String, AppNet>, published: &PortMap, held: &BTreeSet<HostPorts>) {
        let probes = || apps.iter().filter_map(|(key, app)| Some((key.strip_prefix(KEY_PREFIX)?, app)));
        let runs: BTreeSet<String> = probes().map(|(run, _)| run.to_owned()).collect();
        if runs.is_empty() && self.loaded.borrow().runs.is_empty() {
            return;
        }
        let services = probes().flat_map(|(_, app)| &app.services);
        let own: BTreeSet<u16> = services.flat_map(|service| &service.ingress).map(|(port, ..)| *port).collect();
        let served = published.iter().filter(|(ports, tasks)| !tasks.is_empty() && held.contains(*ports));
        let public = served.map(|(ports, _)| ports).filter(|ports| ports.protocol == "tcp" && ports.ip.is_none());
        let app_ports = public.map(|ports| ports.first).filter(|port| !own.contains(port));
        self.loaded.send_replace(Loaded { runs, app_ports: app_ports.take(APP_PORTS_MAX).collect() });
    }

    /// Waits until a run's rules are in force. Returns some of the TCP ports that apps publish on this machine.
    pub(super) async fn loaded(&self, run: &str) -> Vec<u16> {
        let mut loaded = self.loaded.subscribe();
        let found = loaded.wait_for(|loaded| loaded.runs.contains(run)).await;
        found.map(|loaded| loaded.app_ports.clone()).unwrap_or_default()
    }

    /// Waits until a run's rules are gone.
    pub(super) async fn unloaded(&self, run: &str) {
        let _ = self.loaded.subscribe().wait_for(|loaded| !loaded.runs.contains(run)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::cluster;
    use super::*;

    #[test]
    fn a_probe_gives_way_to_a_task_and_refuses_to_share_its_addresses() {
        let (registry, plan) = (Registry::default(), Arc::new(cluster(2).0));
        let (address, remote) = (plan.probes[0].address, plan.probes[1].address);
        let entry = Entry { plan, address, commands: mpsc::channel(1).0, displaced: CancellationToken::new() };
        assert!(registry.add(entry.clone()).is_ok());
        let mut other = Plan::clone(&entry.plan);
        other.run = "000000000000".into();
        assert!(matches!(registry.add(Entry { plan: Arc::new(other), ..entry.clone() }), Err(Refusal::Conflict)));

        assert_eq!(registry.add_to(&BTreeMap::new()).len(), 1);
        assert!(!entry.displaced.is_cancelled());
        let app = AppNet { members: [("net".into(), [remote].into())].into(), ..AppNet::default() };
        let apps = [("shop".to_string(), app)].into();
        assert_eq!(*registry.add_to(&apps), apps);
        assert!(entry.displaced.is_cancelled());
    }
}
