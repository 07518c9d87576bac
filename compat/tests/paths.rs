//! Compiles the public Rust paths of each release. This target has no test to run: a lost path fails the build.

// Later formatters and lints must not force an edit of a frozen file.
#[rustfmt::skip]
#[allow(warnings, clippy::all)]
#[path = "../releases/0.1.0/paths.rs"]
mod release_0_1_0;
