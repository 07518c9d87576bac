//! Holds floating addresses on this machine's local network.
