//! Building blocks that depend on nothing else in this crate.

pub(crate) mod chunks;
pub mod codec;
pub mod ids;
pub mod injected_bug;
pub mod table;
pub mod time;
