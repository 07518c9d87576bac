//! This machine's part in an upgrade.

pub mod agent;
mod health;
