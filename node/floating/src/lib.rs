//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Holds floating addresses on this machine. The caller decides when.
//!
//! - `kernel` finds the interface for an address, and adds or removes the address.
//! - `arp` probes and announces an address on its network.
//! - `command` runs the program that moves a cloud provider's address.

mod arp;
mod command;
mod kernel;

pub use arp::{Arp, Mac};
pub use command::MoveCommand;
pub use kernel::{Interface, Kernel, Site};
