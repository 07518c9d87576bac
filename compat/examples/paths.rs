//! The public Rust paths and signatures of the releases. A break is a type error, or a constant that fails to evaluate.
//!
//! This target is an example so that `cargo clippy --all-targets` checks it, while a build of the tests skips it.

// Later formatters and lints must not force an edit of a frozen file.
#[rustfmt::skip]
#[allow(warnings, clippy::all)]
#[path = "../releases/0a461c7/paths.rs"]
mod release_0a461c7;

#[rustfmt::skip]
#[allow(warnings, unused_must_use, clippy::all)]
#[path = "../releases/5dfb702c/signatures.rs"]
mod release_5dfb702c;

#[rustfmt::skip]
#[allow(warnings, unused_must_use, clippy::all)]
#[path = "../releases/293ea295/signatures.rs"]
mod release_293ea295;

#[rustfmt::skip]
#[path = "../releases/293ea295/discriminants.rs"]
mod discriminants_293ea295;

#[rustfmt::skip]
#[allow(warnings, unused_must_use, clippy::all)]
#[path = "../releases/bb2a02a6/signatures.rs"]
mod release_bb2a02a6;
