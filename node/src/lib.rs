//! The Rialto daemon, `rialtod`: runs the protocol on a real machine.
//!
//! Start with [`peer`], which assembles the other modules, and [`driver`], which runs the brain.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`peer`], [`config`], [`signals`] | Startup, configuration and shutdown |
//! | [`driver`], [`handle`], [`updates`], [`events`] | The brain's thread, access to it, and its notifications |
//! | [`mesh`] | Connections to other peers, over libp2p |
//! | [`store`] | The ledger on disk |
//! | `backup` | The format and encryption of backup files |
//! | [`executor`] | Containers, images and the task network |
//! | [`api`], [`dns`] | The HTTP API and the DNS server |
//! | [`identity`], [`invitation`], [`verify`], `sealing` | Keys, join tokens, signatures and secret encryption |
//! | `foresee` | Forecasts for the dashboard, in a child process |
//! | `certificates` | The certificates of the API's TLS listener |
//! | [`logging`], `instruments` | The log, and the counters and histograms behind the metrics |
//! | [`machine`] | The host's capacity, addresses and load |

pub mod api;
mod backup;
mod certificates;
pub mod config;
pub mod dns;
pub mod driver;
pub mod events;
pub mod executor;
#[doc(hidden)]
pub mod foresee;
pub mod handle;
pub mod identity;
mod instruments;
pub mod invitation;
pub mod logging;
pub mod machine;
pub mod mesh;
pub mod peer;
mod sealing;
pub mod signals;
pub mod store;
pub mod updates;
pub mod verify;

// Names of release 0.1.0.
#[doc(hidden)]
pub use updates as news;
