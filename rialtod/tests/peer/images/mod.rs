//! Tests of the image store.
//!
//! | Module | Subject |
//! |---|---|
//! | `registry` | Pulls from a real registry |
//! | `distribution` | Redirects, credentials, quotas and mirrors of scripted registries |
//! | `damage` | Flipped bits in the store |
//! | `store` | Garbage collection and the pull election |
//! | `sharing` | Layers that several images have, and those of earlier releases |
//! | `unpack` | Compatibility with other tools |
//! | `hostile` | Invalid and malicious archives |
//! | `speed` | Benchmarks |
//! | `support` | Image builders and local registries |

mod damage;
mod distribution;
mod hostile;
mod registry;
mod sharing;
mod speed;
mod store;
mod streaming;
pub mod support;
mod unpack;
