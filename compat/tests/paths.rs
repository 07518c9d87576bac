//! Compiles the public Rust paths of each release. This target has no test to run: a lost path fails the build.

// Later formatters and lints must not force an edit of a frozen file.
#[rustfmt::skip]
#[allow(warnings, clippy::all)]
#[path = "../releases/0a461c7/paths.rs"]
mod release_0a461c7;
