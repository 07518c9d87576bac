//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The encrypted tunnel between machines: WireGuard in the process `rialtod tunnel`, which outlives the daemon.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`table`] | What the daemon tells the tunnel, and what the tunnel reports |
//! | [`client`] | The daemon's access to the process |
//! | `control` | The protocol between the two |
//! | `process` | The process |
//! | [`wire`] | The relay header, and the framing over TCP |
//! | [`offload`] | Splits and joins the device's large TCP packets |
//!
//! # Invariants
//!
//! - The tunnel outlives the daemon and upgrades, so `rialtod tunnel` and version 1 of its control protocol are stable.
//!   It runs without privileges, and its key exists only in memory.

pub mod client;
mod control;
pub mod offload;
mod process;
pub mod table;
pub mod wire;

pub use process::tunnel_main;
