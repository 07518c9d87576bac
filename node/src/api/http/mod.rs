//! HTTP plumbing.

pub mod auth;
pub mod error;
pub mod extract;
pub mod forward;
pub mod listeners;
pub mod ndjson;
pub mod principal;
pub mod stamp;
pub mod token;
pub mod upload;
