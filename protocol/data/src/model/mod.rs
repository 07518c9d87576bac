//! The data model: plain types and their validation.
//!
//! - Desired state: [`app`], with its parts [`container`], [`health`], [`kind`], [`schedule`], [`singleton`],
//!   [`autoscale`], [`rollout`], [`placement`] and [`constraint`], bounded by [`limits`]. `scaling` checks a new size.
//! - Actual state: [`machine`], [`listeners`], [`proxy`], [`tls`], [`hardware`], [`task`] and [`event_log`].
//! - What a machine has shown that it cannot do: `fitness`.
//! - Resources: [`resources`], [`gpus`], [`network`], [`ports`], [`volume`], [`filesystem`],
//!   [`host_namespace`], [`images`], [`shipped`] and [`secret`]. Secrets as variables: `secret_env`.
//! - Tenancy: [`namespace`], [`policy`], [`access`], [`pool`] and [`disk_use`].
//! - Whether a machine could bind a published port: `port_report`.
//! - Docker compatibility: [`metadata`] and `docker_socket`.
//! - Networks of a service: [`attachment`]. The rules for names: [`names`].
//! - The volumes, names and addresses of single replicas: `replica` and `template`.
//! - Reservations that follow the measured use: [`auto_resources`].
//! - Which services are servers, and which are jobs: `server`.
//! - The states of a job's run: [`job_state`]. The outcomes that cancel its tasks: `cancellation`.
//! - The revision of a job whose limits change: `kept_revision`.
//! - Disruption budgets: [`disruption`]. Sidecars and steps before a task: [`sidecar`].
//! - Options that the closed types cannot hold: [`options`]. The results of a job's task: `output_dir`.
//! - The volumes on a machine's disks: [`volume_scan`]. The bind mounts that hold data: `host_data`.
//! - The snapshots of volumes: [`snapshots`]. Their schedules and those of backups: [`protection`].
//! - Backups of volumes: `backup_policy`, [`backup_target`], [`backup_task`] and [`backup_record`].
//! - The scheduled backup of the cluster: [`cluster_backup`].
//! - The certificates of routes: [`certificate`].
//! - Services that sleep: `sleep`. Other decisions from the requests of routes: [`traffic`].
//! - Routes through the proxy: [`route`], and the syntax of their parts in `route_names`.
//! - The replicated state of the features outside the brain: [`setting`].
//! - What the history of runs and hours learns from the brain: `facts`.
//! - Addresses that move between machines: [`floating`].
//! - Pools of machines that grow and shrink: [`machine_pool`].
//! - The network segments of a machine, and which pairs encrypt: [`place`].
//! - The measured use of tasks: [`sample`]. Tasks that run in what others do not use: `spare`.
//! - The tasks that a peer runs for itself: [`system_task`]. That of a pool's provider: [`provider_task`].
//! - Queue order: [`rank`]. The variables and restarts of gangs: `gang`.
//! - What a machine carries out: [`desired_network`] and [`lease`]. The names of slots: [`slot`].
//! - Units in messages: `format`.

pub mod access;
pub mod app;
pub mod attachment;
pub mod auto_resources;
pub mod autoscale;
mod backup_policy;
pub mod backup_record;
pub mod backup_target;
pub mod backup_task;
pub mod build_task;
pub(crate) mod cancellation;
pub mod certificate;
pub mod change;
#[doc(hidden)]
pub mod closed_ports;
pub mod cluster_backup;
pub mod constraint;
pub mod container;
pub mod copies;
#[doc(hidden)]
pub mod copy_records;
pub mod desired_network;
pub mod disk_use;
pub mod disruption;
#[doc(hidden)]
pub mod docker_socket;
pub mod drill;
pub mod event_log;
#[doc(hidden)]
pub mod facts;
pub mod filesystem;
#[doc(hidden)]
pub mod fitness;
pub mod floating;
#[doc(hidden)]
pub mod format;
#[doc(hidden)]
pub mod gang;
pub mod gpus;
pub mod hardware;
pub mod health;
#[doc(hidden)]
pub mod hold;
mod host_data;
pub mod host_namespace;
pub mod images;
pub mod job_state;
mod kept_revision;
pub mod kind;
pub mod lease;
pub mod limits;
pub mod listeners;
pub mod machine;
pub mod machine_pool;
pub mod metadata;
pub mod names;
pub mod namespace;
pub mod network;
pub mod one_off;
pub mod options;
pub(crate) mod outcome;
mod output_dir;
mod pipeline;
pub mod place;
pub mod placement;
pub mod policy;
pub mod pool;
#[doc(hidden)]
pub mod port_report;
pub mod port_variable;
pub mod ports;
pub mod protection;
pub mod provider_task;
pub mod proxy;
pub mod rank;
pub mod register;
#[doc(hidden)]
pub mod replica;
pub mod resources;
#[doc(hidden)]
pub mod restore;
pub mod rollout;
pub mod route;
#[doc(hidden)]
pub mod route_forwarding;
#[doc(hidden)]
pub mod route_names;
pub mod sample;
mod scaling;
pub mod schedule;
pub mod secret;
#[doc(hidden)]
pub mod secret_env;
mod selection;
mod server;
pub mod setting;
pub mod shipped;
pub mod sidecar;
pub mod singleton;
#[doc(hidden)]
pub mod sleep;
pub mod slot;
pub mod snapshots;
#[doc(hidden)]
pub mod spare;
pub mod system_task;
pub mod task;
#[doc(hidden)]
pub mod template;
pub mod tls;
pub mod token;
pub mod tolerance;
pub mod traffic;
mod version;
pub mod volume;
pub mod volume_move;
pub mod volume_scan;

pub use app::{AppSpec, OnLost, PortSpec, PullPolicy, Restart, ServiceSpec};
pub use container::Container;
pub use health::Health;
pub use kind::{Batch, Condition, Dependencies, Mode, RequestedRun};
pub use machine::{ClockReport, Executor, Machine};
pub use network::{NetworkMode, PortMode, Range, Ranges, Subnet, TaskNetwork};
pub use options::{ServiceOptions, TaskOptions, VolumeOptions};
pub use placement::{OnHeal, Placement, ServiceRef};
pub use resources::Resources;
pub use rollout::{FailureAction, Pace, RolloutCommand, RolloutPolicy, RolloutRequest, Sequence};
pub use schedule::{CatchUp, Overlap, Schedule};
pub use singleton::{Guard, Singleton};
pub use task::{Claim, ClaimState, Outcome, PortBinding, TaskSpec};
pub use volume::{Mounts, Volume};

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{
    ClockReport as Vitals, RequestedRun as Asked, RolloutCommand as OrderWord, RolloutRequest as RolloutOrder,
    ServiceRef as Other,
};
