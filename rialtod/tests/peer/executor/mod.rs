//! Tests of the executor on a single machine.
//!
//! | Module | Subject |
//! |---|---|
//! | `containers` | Lifecycle, limits, isolation and adoption |
//! | `sessions` | Exec, attach, copy and container options |
//! | `health` | Health checks |
//! | `fork_server` | The process from which shims start |
//! | `standard_mounts` | The file systems that every container has |
//! | `like_docker` | Name files, the console, nested cgroups and devices, as Docker has them |
//! | `hanging` | A process that survives SIGKILL |
//! | `images`, `volumes`, `userns`, `lease` | Tasks with images, mounts, remapped users and leases |
//! | `spare`, `resize` | The priorities and the eviction of spare tasks; new limits for running tasks |
//! | `null` | The null executor |
//! | `speed` | Benchmarks |
//! | `support` | The test fixture |

mod cgroups;
mod containers;
mod fork_server;
mod hanging;
mod health;
mod images;
mod lease;
mod like_docker;
mod null;
mod resize;
mod sessions;
mod spare;
mod speed;
mod standard_mounts;
pub mod support;
mod userns;
mod volumes;
