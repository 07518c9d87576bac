//! Tests of the image store.
//!
//! | Module | Subject |
//! |---|---|
//! | `registry` | Pulls from a real registry |
//! | `distribution` | Redirects, credentials, quotas and mirrors of scripted registries |
//! | `outages` | Retries, dead mirrors and the causes in error messages |
//! | `damage` | Flipped bits in the store |
//! | `store` | Garbage collection and the pull election |
//! | `sharing` | Layers that several images have, and those of earlier releases |
//! | `unpack` | Compatibility with other tools |
//! | `tolerance` | Unusual images that containerd accepts |
//! | `hostile` | Invalid and malicious archives |
//! | `speed` | Benchmarks |
//! | `support` | Image builders and local registries |

mod damage;
mod distribution;
mod hostile;
mod outages;
mod registry;
mod sharing;
mod speed;
mod store;
mod streaming;
pub mod support;
mod tolerance;
mod unpack;
