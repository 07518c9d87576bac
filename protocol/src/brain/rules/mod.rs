//! The placement rules that a steward and a bidding machine must both apply. They keep no state.
//!
//! - `filter`: why a machine cannot take a task.
//! - `architecture`, `policy`: the parts of that filter for CPU architectures and for the policies of namespaces.
//! - `fitness`: the abilities that a task needs of its machine.
//! - `copies`: the machines that can store, take over and serve a block volume.
//! - `switches`: whether the tasks of a block volume can all leave their machine.
//! - `disk`: the disk quota that keeps a task or its volumes from being placed.
//! - `slots`: the slots that a service needs, and the machines that they are tied to.
//! - `pipelines`: the state of a pipeline's runs.
//! - `terms`: the contents of solicitations and awards.
//! - `stop_order`: which services must end before which.
//! - `file_servers`: which tasks mount the files of which service.
//! - `images`: the images that a service needs, and whether a machine can provide them.
//! - `holds`: the capacity that is held for starving tasks, and which other tasks may use it.
//! - `restarts`: which attempts of a task count as restarts.
//! - `budgets`: which tasks a disruption budget protects.
//! - `preemption`: which tasks must give way under quotas, and why a quota holds a task back.
//! - `spare`: the part of a limit that spare tasks may use.

mod architecture;
mod budgets;
mod copies;
mod disk;
pub(super) mod file_servers;
mod filter;
mod fitness;
pub(crate) mod holds;
mod images;
mod pipelines;
mod policy;
mod preemption;
mod restarts;
mod slots;
mod spare;
pub(super) mod stop_order;
mod switches;
mod terms;

pub(super) use budgets::{budget_for, fits_budget};
pub(crate) use budgets::{budget_of, down_slots};
pub(crate) use copies::CopyGroup;
pub(super) use copies::{preferred_primary, unfit_for_copies};
pub(super) use disk::{VolumeSizes, has_volume_quota, overuse_hold, volume_growth, volume_sizes};
pub(crate) use disk::{disk_excess, disk_hold, disk_used, drill_disk_used, has_sizes, is_drill_volume, volume_hold};
pub(super) use filter::{home_app, ignores_drain, running_on, unfit_for_shared_network};
pub(crate) use filter::{passed_over, unfit};
pub(super) use fitness::decline_for_lack;
pub(crate) use fitness::{Lack, Needs};
pub(crate) use images::{NamedImage, images_to_run, images_to_start, is_reachable, stranded_image};
pub(crate) use pipelines::pipeline_of;
pub(super) use pipelines::turn_of;
pub(super) use policy::{limits_of, unfit_for_namespace};
pub(super) use preemption::{Hold, active_claims, describe_hold, plan_preemption};
pub(crate) use restarts::{encode_claim, restarts};
pub(super) use slots::{
    NO_SLOTS, machine_slots, may_host_replica, ownerless_slots, replica_home, task_of, volumes_of, wanted_slots,
};
pub(super) use spare::spare_limit;
pub(crate) use switches::SwitchDelay;
pub(super) use terms::{HOST_IMAGE, award, digest_to_run, held_digest, revision_of_any, solicit_for};
pub(crate) use terms::{apart_from, revision_of};
