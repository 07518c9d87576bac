//! Cluster-wide resources that tasks use: volumes, secrets and network addresses.
//!
//! - `volumes`: creates, removes and releases named volumes.
//! - `app_restores`: records the restores of whole apps, and keeps other changes away from those apps.
//! - `awaited`: ends a restored cluster's wait for a volume.
//! - `backups`: records the attempts to back up this machine's volumes.
//! - `presence`: records which volumes are missing from this machine's disks, and those that the ledger lacks.
//! - `restores`: records a volume whose data a restore has written.
//! - `cluster_backups`: records the scheduled backup of the cluster, and the recoveries of volumes.
//! - `certificates`: records the ACME setting, and this machine's orders.
//! - `settings`: records the settings of the features outside the brain, and this machine's reports.
//! - `floating`: records floating addresses, and this machine's reports about them.
//! - `listeners`: publishes the addresses and ports of this machine.
//! - `machine_pools`: records the definitions of pools, and the reports of their controller.
//! - `namespaces`: stores namespaces and applies their policies.
//! - `routes`: checks the routes of a deploy, and stores the cluster's settings for routes.
//! - `secrets`: stores sealed secrets and their keys in the ledger.
//! - `subnets`: assigns subnets and virtual addresses, and detects port conflicts.

mod app_restores;
mod awaited;
mod backups;
mod certificates;
mod cluster_backups;
mod floating;
mod listeners;
mod machine_pools;
mod namespaces;
mod presence;
mod restores;
mod routes;
mod secrets;
mod settings;
mod subnets;
mod volumes;

use crate::base::ids::VolumeId;
use crate::model::network::OverflowSetting;
pub(super) use app_restores::{change_restore, check_restore};
pub(super) use backups::note_backup;
pub(super) use certificates::change_certificates;
pub(crate) use certificates::planner;
pub(super) use cluster_backups::change_backups;
pub(super) use floating::change_floating;
pub(super) use listeners::set_listeners;
pub(super) use machine_pools::change_pool;
pub(super) use namespaces::{check_policy, existing_namespace, raise_floor_for_api, remove_namespace, set_namespace};
pub(super) use restores::volume_restored;
pub(super) use routes::{change_route_settings, check_routes, set_route_histories, with_route_histories};
pub(crate) use secrets::duty;
pub(super) use secrets::{check_secret_room, seal_put, secret_put, secrets_tick};
pub(super) use settings::{change_setting, write_report};
pub(crate) use subnets::shared_ports;
pub(super) use subnets::{own_port_clash, port_clash, with_addresses};
pub(super) use volumes::{volume_make, volume_release, volume_remove, volumes_tick};

/// What the driver has reported about this machine. The resources themselves are records in the ledger.
#[derive(Debug, Default)]
pub(super) struct ResourceState {
    /// This machine's overflow range, from the driver.
    overflow: OverflowSetting,
    /// The volumes on the disk that cannot be recorded yet, each with its stored name.
    unknown_volumes: Vec<(VolumeId, String)>,
}
