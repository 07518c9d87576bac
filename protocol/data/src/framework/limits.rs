//! The limits that keep the state of frameworks bounded.

/// The maximum number of tasks in one call.
pub const BATCH_MAX: usize = 1_000;
/// The maximum encoded size of one call, in bytes.
pub const CALL_BYTES_MAX: usize = 900 << 10;
/// The maximum number of a framework's tasks that are unfinished or unacknowledged.
pub const TASKS_MAX: usize = 10_000;
/// The maximum total size of those tasks, in bytes.
pub const TABLE_BYTES_MAX: usize = 8 << 20;
/// The maximum size of one template, or of one task's command, variables and labels, in bytes.
pub const SPEC_BYTES_MAX: usize = 64 << 10;
/// The maximum number of a framework's groups.
pub const GROUPS_MAX: usize = 64;
/// The maximum number of a framework's templates, including those of its groups.
pub const TEMPLATES_MAX: usize = 256;
/// The maximum number of machines and volumes that one task prefers.
pub const PREFERRED_MAX: usize = 16;
/// The maximum number of open frameworks in a namespace.
pub const FRAMEWORKS_MAX: usize = 256;
/// The range of the failover timeout, in ms.
pub const FAILOVER_MS: std::ops::RangeInclusive<u64> = 1_000..=7 * 86_400_000;
/// The maximum grace period of a task that is stopped, in ms.
pub const GRACE_MS_MAX: u64 = 86_400_000;
