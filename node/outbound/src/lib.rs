//! Connections to the addresses that users name.
