//! Runs the frozen program that uses every call of `rialto-client` 0.1.0.

// Later formatters and lints must not force an edit of a frozen file.
#[rustfmt::skip]
#[allow(warnings, clippy::all)]
#[path = "../../releases/0.1.0/client.rs"]
mod client;

fn main() {
    client::main();
}
