//! The executor on a machine of its own.

mod containers;
mod images;
mod lease;
mod null;
mod sessions;
mod speed;
pub mod support;
mod userns;
mod volumes;
