//! Rialto's data: what peers store, send to each other and show to clients. This crate has no I/O.
//!
//! `rialto-protocol` makes the decisions. A crate that needs none of them depends only on this one, so an edit of the brain
//! does not rebuild it.
//!
//! Hidden items are public only for `rialto-protocol` and `rialto-compose`. These crates construct a `#[non_exhaustive]`
//! struct with `build!`. They end a complete match on such an enum with `_ => unreachable!()` and deny
//! `clippy::wildcard_enum_match_arm` there, so that clippy reports a forgotten variant.
//!
//! A module imports only modules that come before it in this table. `protocol/tests/layers` enforces the order.
//!
//! | Module | Contents |
//! |---|---|
//! | [`base`] | Identifiers, time, CBOR and copy-on-write collections |
//! | [`model`] | Apps, tasks, machines and resources, with their validation |
//! | [`framework`] | The state of programs that manage their own tasks |
//! | [`placement`] | Scoring, spreading, preemption and rebalancing |
//! | [`ledger`] | Replicated records, documents and their index |
//! | [`wire`] | Messages between peers |
//! | [`api`] | The types of the HTTP API |
//! | [`logs`] | The retention and search of logs |
//! | [`forwarding`] | The receivers of logs |

#[macro_use]
extern crate rialto_derive;

pub mod api;
pub mod base;
#[doc(hidden)]
pub mod build;
pub mod forwarding;
pub mod framework;
pub mod ledger;
pub mod logs;
pub mod model;
pub mod placement;
pub mod wire;
