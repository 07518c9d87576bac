//! Tracks which namespace uses each task address, so that a task inherits nothing from an earlier user of its address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Subnet;
use rialto_data::model::desired_network::AppNet;
use rialto_data::model::desired_network::Tenancy;
use rialto_data::model::namespace::unqualify;

use super::sources::{LocalTasks, TaskIdentity};

/// The namespaces of past and present tasks.
#[derive(Default)]
pub struct Owners {
    /// The namespace that last used each address of the cluster. The address range bounds its size.
    last: HashMap<Ipv4Addr, Arc<TaskIdentity>>,
    /// The namespace in which each local task started.
    local: HashMap<ClaimId, Arc<TaskIdentity>>,
}

/// The addresses whose owner differs from the recorded one.
#[derive(Default)]
pub struct Changes {
    owners: Vec<(Ipv4Addr, Arc<TaskIdentity>)>,
    /// Those that another namespace may have used. A local address without a recorded owner counts, because an earlier
    /// run of the peer may have assigned it.
    pub reused: BTreeSet<Ipv4Addr>,
}

impl Owners {
    /// Compares the current tasks with the recorded owners.
    pub fn changes(&self, subnet: Subnet, apps: &BTreeMap<String, AppNet>, tenancy: &Tenancy) -> Changes {
        let mut current = HashMap::new();
        for (key, app) in apps {
            let (namespace, _) = unqualify(key);
            let Some(net) = tenancy.namespaces.get(namespace) else { continue };
            current.extend(app.members.values().flatten().map(|address| (*address, (namespace, net.incarnation))));
        }
        let mut changes = Changes::default();
        for (address, (namespace, incarnation)) in current {
            let last = self.last.get(&address);
            if last.is_some_and(|last| last.namespace == namespace && last.incarnation == incarnation) {
                continue;
            }
            if last.is_some() || subnet.contains(address) {
                changes.reused.insert(address);
            }
            changes.owners.push((address, Arc::new(TaskIdentity { namespace: namespace.into(), incarnation })));
        }
        changes
    }

    /// Records the new owners and returns the local tasks. Call it after the connections of the reused addresses have
    /// ended. A task that outlives its namespace gets no identity in a later namespace of that name.
    pub fn record(&mut self, changes: Changes, apps: &BTreeMap<String, AppNet>, tenancy: &Tenancy) -> LocalTasks {
        self.last.extend(changes.owners);
        let (before, mut tasks) = (std::mem::take(&mut self.local), LocalTasks::new());
        for (key, app) in apps {
            let (namespace, _) = unqualify(key);
            let current = tenancy.namespaces.get(namespace).map(|net| net.incarnation);
            for task in &app.here {
                let recorded =
                    || self.last.get(&task.address).filter(|last| last.namespace == namespace && current.is_some());
                let identity = before.get(&task.claim).or_else(recorded);
                self.local.extend(identity.map(|identity| (task.claim, identity.clone())));
                let identity = identity.filter(|identity| Some(identity.incarnation) == current);
                tasks.insert(task.address, (task.claim, identity.cloned()));
            }
        }
        tasks
    }
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;
    use rialto_data::model::desired_network::NamespaceNet;
    use rialto_data::model::desired_network::TaskNet;
    use rialto_data::model::namespace::qualify;

    use super::*;

    #[test]
    fn an_address_is_reused_when_its_namespace_changes() {
        let (local, remote) = (Ipv4Addr::new(10, 208, 4, 2), Ipv4Addr::new(10, 208, 8, 2));
        let mut owners = Owners::default();
        let mut step = |namespace: &str, incarnation, claim| {
            let (mut tenancy, mut net) = (Tenancy::default(), NamespaceNet::default());
            net.incarnation = incarnation;
            tenancy.namespaces.insert(namespace.into(), net);
            let task = TaskNet { claim: ClaimId([claim; 16]), address: local, networks: Vec::new(), lent: Vec::new() };
            let members = [("app".to_string(), [local, remote].into())].into();
            let apps =
                [(qualify(namespace, "shop"), AppNet { members, here: vec![task], services: Vec::new() })].into();
            let changes = owners.changes(Range::DEFAULT.subnet(1), &apps, &tenancy);
            let reused = changes.reused.len();
            let (_, identity) = owners.record(changes, &apps, &tenancy).remove(&local).unwrap();
            (reused, identity.map(|identity| format!("{} {}", identity.namespace, identity.incarnation)))
        };
        assert_eq!(step("red", 0, 1), (1, Some("red 0".into())));
        assert_eq!(step("red", 0, 2), (0, Some("red 0".into())));
        assert_eq!(step("blue", 0, 3), (2, Some("blue 0".into())));
        assert_eq!(step("blue", 1, 3), (2, None), "the task has outlived its namespace");
        assert_eq!(step("blue", 1, 4), (0, Some("blue 1".into())));
    }
}
