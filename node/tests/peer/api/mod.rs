//! The API over real brains.

mod calls;
mod explain;
mod fixture;
mod follow;
