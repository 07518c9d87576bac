//! When a task must stop before its lease expires.

/// The time between SIGKILL and the lease's expiry, in ms. The kernel needs a moment to end a container.
pub const KILL_MS: u64 = 300;
/// The maximum time between the stop signal and SIGKILL, in ms.
pub const TERM_MS_MAX: u64 = 2_000;

/// When to send SIGKILL to a task whose lease is valid until `until_ms`.
pub fn kill_at(until_ms: u64) -> u64 {
    until_ms.saturating_sub(KILL_MS)
}

/// When to send the stop signal to such a task.
pub fn term_at(until_ms: u64, grace_ms: u64) -> u64 {
    kill_at(until_ms).saturating_sub(grace_ms.min(TERM_MS_MAX))
}
