//! What each replica of a service has for itself: its volumes, its full host name and its stable address.
//!
//! A per-replica volume is an ordinary named volume. The service holds a template of its name, and each task fills in
//! its own values.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use super::template::{self, Placeholder};
use super::volume::{Mounts, NAME_BYTES_MAX, Named, name_fault};
use super::{Container, Mode, NetworkMode, Sequence, ServiceSpec};
use crate::base::ids::TaskId;

/// The maximum number of replicas with stable addresses. They use the addresses that follow the service's own.
pub const STABLE_REPLICAS_MAX: u32 = 255;
/// The maximum length of the template of a volume's name, in bytes.
const TEMPLATE_BYTES_MAX: usize = 2 * NAME_BYTES_MAX;

/// Returns an error message unless `name` is a valid name for a volume, or a template of one.
pub fn volume_name_fault(name: &str) -> Option<String> {
    if !name.contains("{{") {
        return name_fault(name);
    }
    (name.len() > TEMPLATE_BYTES_MAX || name_fault(&template::sample(name)).is_some()).then(|| {
        format!(
            "invalid volume name; use at most {NAME_BYTES_MAX} letters, digits, dots, hyphens and underscores, and the \
             placeholders {}",
            template::SUPPORTED
        )
    })
}

/// Replaces the middle of a name that is too long with a hash.
fn shortened(name: String) -> String {
    const KEPT_BYTES: usize = 26;
    if name.len() <= NAME_BYTES_MAX || !name.is_ascii() {
        return name;
    }
    let hash = blake3::hash(name.as_bytes()).to_hex();
    format!("{}-{}-{}", &name[..KEPT_BYTES], &hash[..8], &name[name.len() - KEPT_BYTES..])
}

/// The stable address of a slot, from the virtual address of its service.
pub fn stable_address(service: Ipv4Addr, slot: &str) -> Option<Ipv4Addr> {
    let number = slot.parse::<u32>().ok().filter(|number| (1..=STABLE_REPLICAS_MAX).contains(number))?;
    service.to_bits().checked_add(number).map(Ipv4Addr::from_bits)
}

impl Named {
    /// The name without the suffix that `per_replica` adds.
    #[doc(hidden)]
    pub fn declared_name(&self) -> &str {
        let stem = self.name().strip_suffix(template::SLOT).and_then(|rest| rest.strip_suffix('-'));
        stem.unwrap_or(self.name())
    }

    /// Whether the name has a placeholder.
    #[doc(hidden)]
    pub fn is_template(&self) -> bool {
        template::is_template(self.name())
    }

    /// A name of the same scope.
    #[doc(hidden)]
    pub fn renamed(&self, name: String) -> Named {
        match self {
            Named::Own(_) => Named::Own(name),
            Named::Shared { external, .. } => Named::Shared { name, external: *external },
        }
    }

    /// The name with the placeholders filled in for a task on `machine`.
    #[doc(hidden)]
    pub fn filled(&self, task: &TaskId, machine: &str) -> Named {
        // A one-off task names the volumes of its base service with their app, which does not count for the length.
        let (app, own) = self.name().split_at(self.name().find('/').map_or(0, |at| at + 1));
        let own = template::fill(own, task, machine);
        self.renamed(format!("{app}{}", if template::is_template(&own) { own } else { shortened(own) }))
    }
}

impl Mounts {
    /// The templates among the names of the volumes.
    #[doc(hidden)]
    pub fn templates(&self) -> impl Iterator<Item = &Named> {
        self.volumes.iter().filter_map(|volume| volume.name.as_ref()).filter(|name| name.is_template())
    }

    /// Whether the name of any volume depends on the task.
    #[doc(hidden)]
    pub fn has_per_replica(&self) -> bool {
        self.templates().next().is_some()
    }

    /// The stored names of a task's own volumes, each with whether it must already exist. Without `machine`, it omits
    /// the volumes that are named after their machine, and so returns those that tie the task to one.
    #[doc(hidden)]
    pub fn replica_names(&self, task: &TaskId, machine: Option<&str>) -> Vec<(String, bool)> {
        let known =
            self.templates().filter(|name| machine.is_some() || !template::has(name.name(), Placeholder::Machine));
        known
            .map(|name| (name.filled(task, machine.unwrap_or_default()).stored(&task.app), name.is_external()))
            .collect()
    }

    /// The stored names of all named volumes of a task on `machine`, each with whether it must already exist.
    #[doc(hidden)]
    pub fn task_names(&self, task: &TaskId, machine: &str) -> Vec<(String, bool)> {
        self.names(&task.app).chain(self.replica_names(task, Some(machine))).collect()
    }

    /// The sizes of a task's volumes on `machine`, by their stored names. It is 0 for the app's own volumes that have none.
    /// A shared volume without a size is left out, because another app may give it one.
    #[doc(hidden)]
    pub fn task_sizes(&self, task: &TaskId, machine: &str) -> impl Iterator<Item = (String, u64)> {
        let names = self.volumes.iter().filter_map(|volume| volume.name.as_ref());
        let own = names.filter(|name| matches!(name, Named::Own(_))).map(|name| (name, 0));
        own.chain(self.sized()).map(move |(name, size)| (name.filled(task, machine).stored(&task.app), size))
    }

    /// Replaces the templates among the names of the volumes with a task's own names.
    #[doc(hidden)]
    pub fn fill_volumes(&mut self, task: &TaskId, machine: &str) {
        for name in self.volumes.iter_mut().filter_map(|volume| volume.name.as_mut()) {
            *name = name.filled(task, machine);
        }
    }

    /// The other sources that may have placeholders: host paths, devices and subpaths.
    #[doc(hidden)]
    pub fn sources_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let hosts = self.binds.iter_mut().map(|bind| &mut bind.host);
        hosts.chain(self.filesystems.iter_mut().map(|one| &mut one.device)).chain(self.subpaths.values_mut())
    }
}

impl Container {
    /// Whether a task with its own address has the full host name `HOST.APP.rialto.internal`, which reverse DNS returns
    /// too. Other tasks keep the plain host name that they have in Docker.
    #[doc(hidden)]
    pub fn has_replica_name(&self) -> bool {
        let is_distinct = match self.host_name_template() {
            None => self.network.stable_address || self.mounts.has_per_replica(),
            Some(name) => template::has(name, Placeholder::Slot) && !template::sample(name).contains('.'),
        };
        is_distinct && self.network.domainname.is_none()
    }
}

impl ServiceSpec {
    /// The stable address of a slot, if the service has them.
    #[doc(hidden)]
    pub fn stable_address(&self, slot: &str) -> Option<Ipv4Addr> {
        stable_address(self.address.filter(|_| self.container.network.stable_address)?, slot)
    }

    /// The virtual addresses, as numbers, that the service and its replicas take if its own is `address`.
    #[doc(hidden)]
    pub fn addresses_from(&self, address: Ipv4Addr) -> RangeInclusive<u32> {
        let replicas = if self.container.network.stable_address { STABLE_REPLICAS_MAX } else { 0 };
        address.to_bits()..=address.to_bits().saturating_add(replicas)
    }

    /// Whether a rollout may run a slot's old and new task on the same volumes. A service allows that with
    /// `start-first`, unless its replicas have their own volumes.
    pub fn shares_volumes_in_rollouts(&self) -> bool {
        let mut paces = [&self.rollout.update, &self.rollout.rollback].into_iter().flatten();
        paces.any(|pace| pace.order == Sequence::StartFirst) && !self.container.mounts.has_per_replica()
    }

    /// Validates the options of replicas. Returns the invalid field and an error message.
    pub(crate) fn replica_fault(&self) -> Option<(&'static str, String)> {
        let fault = |field, message: &str| Some((field, message.to_string()));
        let network = &self.container.network;
        let is_numbered = self.mode == Mode::Replicated && self.schedule.is_none();
        if self.schedule.is_some() && self.container.mounts.has_per_replica() {
            return fault("volumes", "a scheduled service cannot have a volume per replica; each run would create one");
        }
        if self.ordered && (!is_numbered || self.looks_like_job() || self.gang) {
            return fault("ordered", "only a long-running replicated service that is not a gang can start in order");
        }
        if !network.stable_address {
            return None;
        }
        if !is_numbered || self.network_mode == NetworkMode::Host || network.is_unattached() {
            return fault(
                "stable_address",
                "stable addresses need a replicated service without a schedule or network_mode",
            );
        }
        let most = self.autoscale.map_or(self.replicas, |policy| policy.max.max(self.replicas));
        let message = format!("a service with stable addresses can have at most {STABLE_REPLICAS_MAX} replicas");
        (most > STABLE_REPLICAS_MAX).then_some(("stable_address", message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::AppId;

    #[test]
    fn long_volume_names_stay_valid_and_distinct() {
        let name = Named::Own(format!("{}-{{{{.Node.Hostname}}}}-{}", "a".repeat(28), "b".repeat(28)));
        assert_eq!(volume_name_fault(name.name()), None);
        let task = TaskId { app: AppId::default(), service: "db".into(), slot: "1".into() };
        let [one, other] = ["machine-1", "machine-2"].map(|machine| name.filled(&task, machine));
        assert!(one != other && name_fault(one.name()).is_none(), "{one:?}");
    }
}
