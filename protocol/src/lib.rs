//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The deterministic core of Rialto, a container scheduler without a master.
//!
//! Every machine runs a *peer*. All peers replicate the *ledger*, a set of signed records. An app's desired state is a
//! *document*, a CRDT whose changes are records. For each app, one peer acts as the *steward*: it compares the document
//! with the running tasks and auctions the missing ones. Machines *bid* with capacity that they have reserved, and each
//! winner writes a *claim*, its durable commitment to run the task.
//!
//! # Main types
//!
//! A [`Brain`] holds the state and the logic of one peer. It performs no I/O, reads no clock, and takes all randomness
//! from the seed in its [`Config`]. A *driver* passes each [`Trigger`] to [`Brain::react`] and performs the returned
//! [`Action`]s in order:
//!
//! ```text
//! messages, timers, requests,                     messages, disk writes, replies,
//! disk and container results  -> Brain::react ->  container starts and stops
//!         (Trigger)                                        (Action)
//! ```
//!
//! [`Event`] and [`Input`] are the released forms of a trigger, and [`Effect`] and [`Output`] those of an action.
//! [`Brain::handle`] and [`Brain::step`] convert them.
//!
//! The daemon and the simulator are both drivers, so the simulator tests the code that ships. The same triggers always
//! produce the same actions; `clippy.toml` bans the standard library APIs that would break this. [`Brain::view`] gives
//! read-only access for the API and DNS.
//!
//! # Layers
//!
//! A module imports only modules that come before it in this table. `tests/layers` enforces the order.
//!
//! | Module | Contents |
//! |---|---|
//! | [`base`], [`model`], [`framework`], [`placement`], [`ledger`], [`wire`] | Re-exported from [`rialto_data`] |
//! | [`membership`] | Failure detection and the mass-failure guard |
//! | [`market`] | Auctions and bids |
//! | [`steward`] | Reconciliation, rolling updates and schedules |
//! | [`rights`] | Rights under hard limits |
//! | [`permits`] | Permits under disruption budgets |
//! | [`lease`] | Leases for tasks that must not run twice |
//! | [`intake`] | The order in which a driver serves its queues, and the detection of overload |
//! | [`event`], [`effect`] | Requests and replies, and the released forms of inputs and outputs |
//! | [`trigger`], [`action`] | The inputs and outputs of a brain |
//! | [`api`] | The types of the HTTP API, from [`rialto_data`] |
//! | [`brain`] | The state machine that connects all of the above |
//! | [`view`] | Read-only queries on a brain |
//! | [`backup`] | Cluster backups, and the first ledger of a restored cluster |
//! | [`compose`] | The parser for Compose app files, from [`rialto_compose`] |
//! | `released` | The conversions that keep the released inputs, outputs and methods of a brain working |

#[macro_use(build)]
extern crate rialto_data;

pub mod action;
pub mod backup;
pub mod brain;
pub mod compose;
pub mod effect;
pub mod event;
pub mod intake;
pub mod lease;
pub mod market;
pub mod membership;
pub mod permits;
mod released;
pub mod rights;
pub mod steward;
pub mod trigger;
pub mod view;

pub use action::Action;
pub use base::time::Now;
pub use brain::{Brain, Config, FORGET_AFTER_MS, Restored};
pub use effect::{Effect, Output};
pub use event::{Event, Input};
pub use rialto_data::{api, base, framework, ledger, model, placement, wire};
pub use trigger::Trigger;

// Names of release 0a461c7.
#[doc(hidden)]
pub use api::{plan, session};
#[doc(hidden)]
pub use base::{ids, injected_bug as plant, table, time as rfc3339};
#[doc(hidden)]
pub use view::{cursor, explain, history, network, snapshot};
