//! Small rules that the brain, the daemon, its child processes and the CLI share. None of them performs I/O or reads a clock.

mod backoff;

pub use backoff::Backoff;
