//! Cluster-wide resources that tasks use: volumes, secrets and network addresses.
//!
//! - `volumes`: creates named volumes and pins the tasks that use them to their machine.
//! - `volume_sizes`: reserves disk space for the volumes that have a size.
//! - `awaited`: holds back the tasks of a restored cluster until their volumes have come back.
//! - `listeners`: publishes the addresses and ports of this machine.
//! - `namespaces`: stores namespaces and applies their policies.
//! - `secrets`: stores sealed secrets and their keys in the ledger.
//! - `subnets`: assigns subnets and virtual addresses, and detects port conflicts.

mod awaited;
mod listeners;
mod namespaces;
mod secrets;
mod subnets;
mod volume_sizes;
mod volumes;

use std::collections::BTreeMap;

use crate::base::ids::AppId;
use crate::model::Range;
use crate::model::network::OverflowSetting;
#[cfg(test)]
pub(super) use volumes::VOLUMES_MAX;
pub(super) use volumes::volume_limit;

/// Local state for volumes and subnets. The resources themselves are records in the ledger.
#[derive(Debug, Default)]
pub(super) struct ResourceState {
    /// The address range of the task network, from this machine's description.
    range: Option<Range>,
    /// This machine's overflow range, from the driver.
    overflow: OverflowSetting,
    /// Apps that wait for another app to create a shared volume, with the monotonic start of the wait in ms.
    awaiting_volume: BTreeMap<AppId, u64>,
}

impl ResourceState {
    /// The address range of the task network, if this machine has one.
    pub(super) fn range(&self) -> Option<Range> {
        self.range
    }

    /// Adopts the address range from a new description of this machine.
    pub(super) fn set_range(&mut self, range: Option<Range>) {
        self.range = range;
    }

    /// Ends the wait of all apps that wait for a shared volume, and returns them.
    pub(super) fn take_waiting_apps(&mut self) -> impl Iterator<Item = AppId> + use<> {
        std::mem::take(&mut self.awaiting_volume).into_keys()
    }
}
