//! Maps a client's source address to its namespace, for the peer's servers.
//!
//! The address can be trusted: `ports` lets a task send from its own address only, and a task starts only after it is
//! listed here.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, LazyLock};

use rialto_data::base::ids::ClaimId;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::{Range, Ranges, Subnet};
use tokio::sync::watch;

static DEFAULT: LazyLock<Arc<TaskIdentity>> =
    LazyLock::new(|| Arc::new(TaskIdentity { namespace: NAMESPACE.into(), incarnation: 0 }));

/// The sender of a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A process on this machine's own network, which includes tasks with `network_mode: host`.
    Machine,
    Task(Arc<TaskIdentity>),
    /// Another host. The tasks of other machines appear as their machine.
    Outside,
    /// An address of the task network that belongs to no local task of an existing namespace.
    Unknown,
}

/// The namespace of a task.
#[derive(Debug, PartialEq, Eq)]
pub struct TaskIdentity {
    pub namespace: String,
    pub incarnation: u32,
}

/// The local tasks by address. A task has no identity while its namespace does not exist.
pub(super) type LocalTasks = HashMap<Ipv4Addr, (ClaimId, Option<Arc<TaskIdentity>>)>;

/// A shared table of the machine's addresses and its tasks. The default value is for a machine without a task network.
#[derive(Clone, Default)]
pub struct Sources(watch::Sender<Table>);

#[derive(Default)]
struct Table {
    own: BTreeSet<IpAddr>,
    range: Option<Ranges>,
    /// The machine's subnet, once the rules are loaded.
    subnet: Option<Subnet>,
    /// `None` while the cluster does not separate namespaces.
    tasks: Option<LocalTasks>,
    /// The service names of the running probes, with their addresses.
    probe_names: HashMap<String, Ipv4Addr>,
}

impl Table {
    fn of(&self, address: IpAddr) -> Source {
        match address.to_canonical() {
            IpAddr::V4(address) if self.range.is_some_and(|range| range.contains(address)) => self.in_range(address),
            address if address.is_loopback() || self.own.contains(&address) => Source::Machine,
            _ => Source::Outside,
        }
    }

    fn in_range(&self, address: Ipv4Addr) -> Source {
        let Some(subnet) = self.subnet else { return Source::Unknown };
        if address == subnet.gateway() || address == subnet.base() {
            return Source::Machine;
        }
        let Some(tasks) = &self.tasks else { return Source::Task(DEFAULT.clone()) };
        tasks.get(&address).and_then(|(_, identity)| identity.clone()).map_or(Source::Unknown, Source::Task)
    }
}

impl Sources {
    pub(super) fn new(range: Range) -> Self {
        Self(watch::Sender::new(Table { range: Some(range.into()), ..Table::default() }))
    }

    /// Identifies the sender with this address.
    pub fn of(&self, address: IpAddr) -> Source {
        self.0.borrow().of(address)
    }

    /// Waits until [`Sources::of`] no longer returns `source`. A server then closes the client's connections.
    pub async fn changed(&self, address: IpAddr, source: &Source) {
        // The channel cannot close while `self` exists.
        let _ = self.0.subscribe().wait_for(|table| table.of(address) != *source).await;
    }

    /// Whether the address is in the task network of a cluster that separates namespaces.
    pub fn is_private(&self, address: IpAddr) -> bool {
        let table = self.0.borrow();
        let is_in = |range: Ranges| matches!(address, IpAddr::V4(address) if range.contains(address));
        table.tasks.is_some() && table.range.is_some_and(is_in)
    }

    /// Sets the addresses of the machine's interfaces.
    pub fn set_own(&self, own: BTreeSet<IpAddr>) {
        self.0.send_if_modified(|table| std::mem::replace(&mut table.own, own) != table.own);
    }

    /// Resolves the service name of a running probe.
    #[doc(hidden)]
    pub fn probe_service(&self, name: &str) -> Option<Ipv4Addr> {
        self.0.borrow().probe_names.get(name).copied()
    }

    /// Adds or removes the service name of a probe.
    pub(super) fn set_probe_name(&self, name: String, address: Option<Ipv4Addr>) {
        self.0.send_modify(|table| match address {
            Some(address) => _ = table.probe_names.insert(name, address),
            None => _ = table.probe_names.remove(&name),
        });
    }

    /// Sets the addresses of the task network.
    pub(super) fn set_ranges(&self, ranges: Ranges) {
        self.0.send_if_modified(|table| table.range.replace(ranges) != Some(ranges));
    }

    /// Lists the tasks whose rules are loaded.
    pub(super) fn publish(&self, subnet: Subnet, tasks: Option<LocalTasks>) {
        self.0.send_if_modified(|table| {
            let differs = table.subnet != Some(subnet) || table.tasks != tasks;
            (table.subnet, table.tasks) = (Some(subnet), tasks);
            differs
        });
    }

    /// Waits until the rules for a task are loaded. The default namespace needs no rules while it is the only one.
    pub(super) async fn admitted(&self, claim: ClaimId, namespace: &str, address: Ipv4Addr) {
        let is_admitted = |table: &Table| match &table.tasks {
            None => table.subnet.is_some() && namespace == NAMESPACE,
            Some(tasks) => tasks.get(&address).is_some_and(|(listed, identity)| *listed == claim && identity.is_some()),
        };
        let _ = self.0.subscribe().wait_for(is_admitted).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_task_is_unknown_and_waits_until_it_is_listed() {
        let (sources, subnet, claim) = (Sources::new(Range::DEFAULT), Range::DEFAULT.subnet(1), ClaimId([1; 16]));
        let address = Ipv4Addr::new(10, 208, 4, 2);
        let of = |text: &str| sources.of(text.parse().unwrap());
        let starts = |claim, namespace| sources.admitted(claim, namespace, address).now_or_never().is_some();
        assert_eq!((of("10.208.4.2"), starts(claim, "default")), (Source::Unknown, false));

        sources.publish(subnet, None);
        assert_eq!(of("10.208.4.2"), Source::Task(DEFAULT.clone()));
        assert!(starts(claim, "default") && !starts(claim, "team"));

        let team = Arc::new(TaskIdentity { namespace: "team".into(), incarnation: 2 });
        sources.publish(subnet, Some([(address, (claim, Some(team.clone())))].into()));
        sources.set_own([IpAddr::from([192, 0, 2, 1])].into());
        let task = Source::Task(team);
        assert_eq!(of("::ffff:10.208.4.2"), task);
        assert!(starts(claim, "team") && !starts(ClaimId([2; 16]), "default"));
        assert_eq!(["10.208.4.1", "127.0.0.1", "192.0.2.1"].map(of), [const { Source::Machine }; 3]);
        assert_eq!(
            ["10.208.4.3", "10.208.8.2", "192.0.2.2"].map(of),
            [Source::Unknown, Source::Unknown, Source::Outside]
        );

        assert!(sources.changed(address.into(), &task).now_or_never().is_none());
        sources.publish(subnet, Some([(address, (claim, None))].into()));
        sources.changed(address.into(), &task).await;
        assert_eq!(of("10.208.4.2"), Source::Unknown);
    }
}
