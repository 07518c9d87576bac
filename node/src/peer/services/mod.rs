//! The workers that run for as long as the peer does. Each has a row in [`rialto_node_runner::Name`].
//!
//! - `host_monitor` reports the machine's description and load to the brain, and `hardware` identifies the host.
//! - `builder_version` finds the version of buildah for that description.
//! - `trials` runs test containers, and reports what this machine lacks.
//! - `usage_monitor` reports the CPU and memory use of tasks, and `disk_monitor` the use under disk limits.
//! - `traffic` reports the proxy's requests for the services that sleep, autoscale or limit their errors.
//! - `cache_eviction` deletes the caches of tasks, `output_retention` their outputs, and `log_retention` their archived logs.
//! - `shipped` keeps three copies of the content that ships with apps, and deletes old versions.
//! - `image_copies` keeps three copies of imported images, and `image_retention` deletes the images that no app needs.
//! - `image_repair` verifies and repairs the stored images, and `short_names` pulls images that no machine has.
//! - `task_network` reconciles the task network and serves DNS to tasks, and `addresses` publishes the addresses and
//!   ports that confine the tasks of other machines.
//! - `network_fitness` tries the task network, and reports what it lacks.
//! - `port_reports` reports which published ports the machine could bind, as a part of `task_network`.
//! - `tunnel` runs the tunnel, keeps its table up to date, and publishes its key.
//! - `place` reports the machine's network segments, and which members have dialled it.
//! - `flaps` delays the reports of addresses while a link flaps.
//! - `floating` takes, renews and gives up floating addresses.
//! - `overflow` reports the overflow range, and any network of the machine that overlaps it.
//! - `sibling_hosts` keeps `/etc/hosts` of the tasks on the host network up to date.
//! - `volume_moves` copies and deletes the data of volumes that move or are converted.
//! - `copies` connects the copies of block volumes to the brain, and `registers` stores their registers in the lock group.
//! - `volume_scan` reports missing and unrecorded volumes, and deletes obsolete anonymous ones.
//! - `snapshots` takes and deletes the scheduled snapshots of volumes, and reports all snapshots to the brain.
//! - `routes` runs the proxy, and keeps its table up to date.
//! - `certificates` gives the proxy its certificates, and orders and renews them.
//! - `secrets` encrypts secrets and distributes their keys.
//! - `tls` issues or reloads the certificates of the TLS listener.
//! - `locks` connects the lock group to the mesh, and `lock_monitor` tracks its members' etcd addresses and its
//!   hash checks.
//! - `etcd_clients` serves the etcd API, and `key_spaces` names and deletes the stores of namespaces.
//! - `leases` holds the leases that tasks need, and `lease_rpc` sends their requests to a voter.
//! - `rights` stores the rights under hard limits in the lock group, and `permits` the permits of disruption budgets.

pub mod addresses;
mod builder_version;
pub mod cache_eviction;
pub mod certificates;
pub mod copies;
pub mod disk_monitor;
mod etcd_clients;
mod flaps;
pub mod floating;
mod hardware;
pub mod host_monitor;
mod image_copies;
pub mod image_repair;
pub mod image_retention;
pub mod image_stores;
pub mod key_spaces;
mod lease_rpc;
pub mod leases;
mod lock_monitor;
pub mod locks;
pub mod log_retention;
pub mod network_fitness;
mod output_retention;
pub mod overflow;
mod permits;
pub mod place;
mod port_reports;
mod registers;
mod rights;
pub mod routes;
pub mod secrets;
pub mod shipped;
mod short_names;
pub mod sibling_hosts;
pub mod snapshots;
pub mod superseded_copies;
pub mod task_network;
pub mod tls;
pub mod traffic;
pub mod trials;
pub mod tunnel;
pub mod usage_monitor;
pub mod volume_moves;
pub mod volume_scan;
