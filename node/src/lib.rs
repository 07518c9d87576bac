//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The library of the Rialto daemon, `rialtod`: runs the protocol on a real machine.
//! The crate `rialto-node` re-exports these modules under their released paths.
//!
//! Start with [`peer`], which assembles the other modules, and [`driver`], which runs the brain.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`peer`], [`config`], [`signals`] | Startup, configuration and shutdown |
//! | [`logging`] | The log |
//! | [`machine`] | The host's capacity, addresses and load |
//! | `foresee` | Forecasts for the dashboard, in a child process |
//!
//! The crates in `node/*` implement the other modules, which re-export their released items:
//!
//! | Module | Purpose |
//! |---|---|
//! | [`driver`], [`handle`], [`updates`], [`events`] | The brain's thread, access to it, and its notifications |
//! | [`mesh`] | Connections to other peers, over libp2p |
//! | [`store`] | The ledger on disk |
//! | [`executor`] | Containers, images and the task network |
//! | [`api`], [`dns`] | The HTTP API and the DNS server |
//! | [`identity`], [`invitation`], [`verify`] | Keys, join tokens and signatures |

pub mod config;
#[doc(hidden)]
pub mod foresee;
pub mod logging;
pub mod machine;
pub mod peer;
mod released;
pub mod signals;

pub use released::{api, dns, driver, events, executor, handle, identity, invitation, mesh, store, updates, verify};

// Names of release 0a461c7.
#[doc(hidden)]
pub use updates as news;
