//! A task's memory reservation, and the kills for memory that the daemon has reported.
//!
//! Both are files in the task's directory, so they survive a restart of the daemon.

use std::fs;
use std::time::Duration;

use rialto_data::model::Resources;
use rialto_data::model::resources::{RESERVED_MEMORY_BYTES, RESERVED_MEMORY_PERMILLE};

use super::dir::TaskDir;

const RESERVATION: &str = "reservation";
const KILLS: &str = "oom-kills";
/// For how long after its report a kill still explains the task's exit.
const RECENT: Duration = Duration::from_secs(15);

/// The memory that a task has reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reservation {
    pub bytes: u64,
    /// In thousandths of the machine's memory.
    pub permille: u64,
}

impl Reservation {
    /// The reservation in the limits of a task's specification. Sidecars and spare tasks have none.
    pub fn of(limits: &Resources) -> Option<Self> {
        let bytes = Some(limits.get(RESERVED_MEMORY_BYTES)).filter(|bytes| *bytes > 0)?;
        Some(Self { bytes, permille: limits.get(RESERVED_MEMORY_PERMILLE) })
    }

    pub fn read(dir: &TaskDir) -> Option<Self> {
        let text = fs::read_to_string(dir.path().join(RESERVATION)).ok()?;
        let (bytes, permille) = text.split_once(' ')?;
        Some(Self { bytes: bytes.parse().ok()?, permille: permille.parse().ok()? })
    }

    /// Stores the reservation. On a full disk, the task runs without one.
    pub fn write(self, dir: &TaskDir) {
        let _ = fs::write(dir.path().join(RESERVATION), format!("{} {}", self.bytes, self.permille));
    }
}

fn reported_kills(dir: &TaskDir) -> u64 {
    fs::read_to_string(dir.path().join(KILLS)).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns how many of a task's `total` kills have not been reported, and records them as reported.
pub fn take_new_kills(dir: &TaskDir, total: u64) -> u64 {
    let new = if total == 0 { 0 } else { total.saturating_sub(reported_kills(dir)) };
    if new > 0 {
        let _ = fs::write(dir.path().join(KILLS), total.to_string());
    }
    new
}

/// Whether one of a task's `total` kills is recent enough to explain its exit.
pub fn has_recent_kill(dir: &TaskDir, total: u64) -> bool {
    let age = || fs::metadata(dir.path().join(KILLS)).ok()?.modified().ok()?.elapsed().ok();
    total > 0 && (total > reported_kills(dir) || age().is_none_or(|age| age < RECENT))
}
