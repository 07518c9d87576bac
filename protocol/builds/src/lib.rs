//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The decisions of image builds, which `rialto deploy`, sources and the building peer share. This crate has no I/O.
//!
//! | Module | Contents |
//! |---|---|
//! | [`buildah`] | The versions of the builder, and the features of Dockerfiles that each has |
//! | [`services`] | Which services are built, and the names of their images |
//! | `request` | A build as a client asks for it, and the digest of its inputs |
//! | `ignore` | The rules of `.dockerignore` |
//! | `dockerfile` | The images that a Dockerfile needs, and the keys that correct the builder's cache |
//! | [`placement`] | The architecture and the machine of a build |
//!
//! # Invariants
//!
//! - An image that the cluster builds is named after its inputs, so unchanged inputs build nothing. A download is an
//!   input that each deploy takes as changed.

pub mod buildah;
mod dockerfile;
mod ignore;
pub mod placement;
mod request;
pub mod services;

pub use dockerfile::{Dockerfile, with_cache_keys};
pub use ignore::Ignore;
pub use request::{BuildEvent, BuildRequest, Directory, Project};
