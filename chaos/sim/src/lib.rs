//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! A deterministic simulator that runs the production brain under injected faults.
//!
//! A seed determines the workload and the faults, and the invariants are checked throughout the run. The simulator
//! reads no real clock and no real randomness, so a failing seed always fails in the same way.
//!
//! The [`World`] is a queue of events, ordered by simulated time and then by insertion. Each machine has its own brain,
//! disk, executor and clocks. The network delays, drops, duplicates and reorders messages, and can be partitioned.
//! The models of those parts are in [`rialto_foresee::engine`], which ships. This crate adds the faults, the workloads
//! and the invariants.
//!
//! | Role | Modules |
//! |---|---|
//! | One run and its phases | [`mod@run`], `steps`, `rollouts`, `deploys`, `contention`, `invitations`, `tokens`, `autoscaling` |
//! | The hard-limit phase, also as a run of its own | [`hard_limits`] |
//! | The phase of disruption budgets, also as a run of its own | [`disruptions`] |
//! | The phase of volume moves, also as a run of its own | [`volume_moves`] |
//! | The phase of ordered stops, also as a run of its own | [`stop_order`] |
//! | The phase of block volumes, also as a run of its own | [`mirrors`] |
//! | The phase of a gang that restarts together, also as a run of its own | [`gangs`] |
//! | The phase of a job's run and its cancellation, also as a run of its own | [`job_runs`] |
//! | The phase of retries, also as a run of its own | [`retries`] |
//! | The phase of unfit machines, also as a run of its own | [`fitness`] |
//! | The phase of routes, also as a run of its own | [`routes`] |
//! | Proxies, and the phase of sleeping services, also as a run of its own | [`sleep`] |
//! | The phase of the summaries of use, also as a run of its own | [`summaries`] |
//! | The phase of a floating address, also as a run of its own | [`floating`] |
//! | The phase of spare tasks, also as a run of its own | [`spare`] |
//! | The phase of holds for starving gangs, also as a run of its own | [`holds`] |
//! | The phase of automatic resources, also as a run of its own | [`resizes`] |
//! | The trials of small events that must cause no outage | [`outages`] |
//! | Bad releases and an operator's second step, as runs of their own | [`incidents`] |
//! | Machine pools: their provider, their phase and their benchmark | [`pools`] |
//! | The common part of those phases | `phase` |
//! | Frameworks, also as a run of its own | [`frameworks`] |
//! | Notifications, sources, certificates, scheduled backups, restores of apps, image copies and confined runs | [`duties`] |
//! | Many runs | [`parallel`] |
//! | Event loop and driver | [`world`], `driver`, `perform`, [`slow_peers`], `newer_messages`, `joining`, `links`, `leases` |
//! | Simulated parts | [`machine`], `copies`, [`disk`], [`disk_use`], [`usage`], [`executor`], [`preparation`], [`network`], `sites`, [`places`], [`signing`], [`rng`] |
//! | Inputs | [`workload`], `tenants`, `ranges`, [`faults`], [`scenario`], `disk_faults`, `corruption`, `clones`, `hostile`, `restore` |
//! | Checks | [`invariants`], [`oracle`], [`injected_bug`] |
//! | Output | [`trace`], `trace_format` |
//! | Other uses | [`size`] for scale benchmarks, [`test_cluster`] for tests |

mod autoscaling;
mod clones;
mod contention;
mod copies;
mod corruption;
mod deploys;
mod disk_faults;
pub mod disk_use;
pub mod disruptions;
mod driver;
pub mod duties;
pub mod faults;
pub mod fitness;
pub mod floating;
pub mod frameworks;
pub mod gangs;
pub mod hard_limits;
pub mod holds;
mod hostile;
pub mod incidents;
pub mod injected_bug;
pub mod invariants;
mod invitations;
pub mod job_runs;
mod joining;
mod leases;
mod links;
pub mod machine;
pub mod mirrors;
mod newer_messages;
pub mod oracle;
pub mod outages;
pub mod parallel;
mod perform;
mod phase;
pub mod places;
pub mod pools;
mod ranges;
pub mod resizes;
mod restore;
pub mod retries;
mod rollouts;
pub mod routes;
pub mod run;
pub mod scenario;
mod sites;
pub mod size;
pub mod sleep;
pub mod slow_peers;
pub mod spare;
mod steps;
pub mod stop_order;
pub mod summaries;
mod tenants;
pub mod test_cluster;
mod tokens;
pub mod trace;
mod trace_format;
pub mod usage;
mod volume_data;
pub mod volume_moves;
pub mod workload;
pub mod world;

pub use injected_bug::InjectedBug;
pub use parallel::{SeedResult, run_many};
pub use rialto_foresee as foresee;
use rialto_foresee::engine::queue;
pub use rialto_foresee::engine::{disk, executor, network, preparation, rng, signing};
pub use rng::SimRng;
pub use run::{Outcome, Settings, run};
pub use scenario::Scenario;
pub use world::World;

// Names of release 0a461c7.
#[doc(hidden)]
pub use injected_bug as plants;
#[doc(hidden)]
pub use injected_bug::InjectedBug as Plant;
#[doc(hidden)]
pub use parallel as many;
#[doc(hidden)]
pub use parallel::SeedResult as Ran;
#[doc(hidden)]
pub use rng as dice;
#[doc(hidden)]
pub use rng::SimRng as Dice;
#[doc(hidden)]
pub use test_cluster as town;
