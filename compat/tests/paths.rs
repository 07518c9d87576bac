//! Compiles the public Rust paths and signatures of the releases. This target has no test to run: a break fails the build.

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
