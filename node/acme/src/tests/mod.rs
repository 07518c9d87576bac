//! Tests against real programs on loopback: Pebble as the authority, Knot as the name server, and OpenSSL and curl as
//! clients.

mod certificates;
mod faults;
mod orders;
mod relay;
pub mod servers;
