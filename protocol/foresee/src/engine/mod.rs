//! The models of everything around a brain, in simulated time. The forecast and the simulator both run on them.
//!
//! A [`Driver`] owns the state and the queue of events, and performs the actions of brains. Every driver gets the
//! methods of the other traits. The order of their random draws is part of every seed's trace.
//!
//! | Role | Modules |
//! |---|---|
//! | Time and chance | [`queue`], `event`, [`rng`] |
//! | One machine | [`machine`], `runtime`, [`disk`], [`executor`], [`preparation`], [`signing`] |
//! | Between machines | [`network`], [`attachment`], [`links`], `joining` |
//! | The lock group and its users | [`leases`], [`transactions`], [`copies`] |

pub mod attachment;
pub mod copies;
pub mod disk;
mod driver;
mod event;
pub mod executor;
mod joining;
pub mod leases;
pub mod links;
pub mod machine;
pub mod network;
pub mod preparation;
pub mod queue;
pub mod rng;
mod runtime;
pub mod signing;
pub mod transactions;

pub use copies::Copies;
pub use driver::Driver;
pub use event::EngineEvent;
pub use joining::Joining;
pub use leases::Leases;
pub use links::Links;
pub use preparation::Preparation;
pub use runtime::Runtime;
pub use transactions::Transactions;
