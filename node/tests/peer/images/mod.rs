//! Tests of the image store.
//!
//! | Module | Subject |
//! |---|---|
//! | `registry` | Pulls from a real registry |
//! | `store` | Garbage collection and the pull election |
//! | `unpack` | Compatibility with other tools |
//! | `hostile` | Invalid and malicious archives |
//! | `speed` | Benchmarks |
//! | `support` | Image builders and a local registry |

mod hostile;
mod registry;
mod speed;
mod store;
pub mod support;
mod unpack;
