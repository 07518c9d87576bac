//! Integration tests of a peer's components, alone or with real neighbours. They form one test binary, because each
//! further binary would link the whole peer again.

mod api;
mod config;
mod dns;
mod driver;
mod executor;
mod images;
mod mesh;
mod program;
mod store;
