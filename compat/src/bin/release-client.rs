//! Runs the frozen program that uses every call of `rialto-client` in release 0a461c7.

// Later formatters and lints must not force an edit of a frozen file.
#[rustfmt::skip]
#[allow(warnings, clippy::all)]
#[path = "../../releases/0a461c7/client.rs"]
mod client;

fn main() {
    client::main();
}
