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

pub mod client;
mod control;
pub mod offload;
mod process;
pub mod table;
pub mod wire;

pub use process::tunnel_main;
