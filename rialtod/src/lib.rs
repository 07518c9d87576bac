//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The released paths of the daemon's library, [`rialto_node_peer`].
//!
//! The program `rialtod` contains the CLI, so this package depends on it. The library's code is in a package of its own,
//! so that an edit of the CLI does not compile it again.

pub use rialto_node_peer::{
    api, config, dns, driver, events, executor, handle, identity, invitation, logging, machine, mesh, peer, signals,
    store, updates, verify,
};
#[doc(hidden)]
pub use rialto_node_peer::{foresee, news};
