//! Task leases: what a machine must obtain from the lock group before it starts a task that must not run twice, and how
//! long that task may run.
//!
//! A task's [`LeaseRenewer`] decides which requests to send and interprets the responses. Its driver sends the requests
//! and supplies the time.
//!
//! A lease's expiry is measured from when its renewal was *sent*, on a clock that keeps running during suspend, minus a
//! margin for clock drift. The component that runs the task receives each new expiry. It stops the task by then, even
//! if the renewer has failed.

mod renewer;

pub use renewer::{LeaseAction, LeaseRenewer};

use std::ops::Range;

pub use crate::model::lease::{KILL_MS, TERM_MS_MAX, kill_at, term_at};
use serde::{Deserialize, Serialize};

use crate::base::ids::{AppId, ClaimId, TaskId};
use crate::model::schedule::slot_of;
use crate::model::singleton::Guard;
use crate::permits::{PermitRequest, Permits};
use crate::rights::{RightsRequest, RightsResponse};
use crate::steward::array;

/// The lifetime of a task's lease, in seconds. Another machine can acquire it this long after its holder fails.
pub const TTL_SECONDS: i64 = 10;
/// The renewal interval, in ms.
pub const RENEW_MS: u64 = 2_500;
/// The delay before a failed request is retried, in ms.
pub const RETRY_MS: u64 = 250;
/// The percentage of a lease's lifetime that is relied on. Two clocks that each drift by up to 1 % differ by just over
/// 2 %.
const SURE_PERCENT: u64 = 97;
/// How far behind a schedule's newest run the lock group remembers exactly-once runs, in ms.
const REMEMBERED_MS: u64 = 86_400_000;

/// The time until which a lease is certainly valid, given when its request was sent.
pub fn until(sent_ms: u64) -> u64 {
    sent_ms + TTL_SECONDS as u64 * 1000 * SURE_PERCENT / 100
}

/// The guarantee that a task needs from the lock group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Need {
    pub guard: Guard,
    /// The lock name: the service for a lease, or the service and the app's generation for a run.
    pub name: String,
    /// The run that must happen only once.
    pub run: String,
    /// The oldest run that the lock group must remember.
    pub floor: Option<String>,
    /// The requester: the claim's ID, and its machine's name for display.
    pub holder: String,
    /// The fencing token of a task that is already running. Only the lease with this token is then valid.
    pub fence: Option<u64>,
}

impl Need {
    /// The requirement for a task's claim. All generations of an app share one lease, so a new generation waits for the
    /// tasks of the previous one.
    pub fn of(guard: Guard, task: &TaskId, claim: &ClaimId, machine: &str, fence: Option<u64>) -> Self {
        let AppId { namespace, name, generation } = &task.app;
        let service = &task.service;
        let floor = array::instant(&task.slot).map(|instant| slot_of(instant.saturating_sub(REMEMBERED_MS)));
        Self {
            guard,
            name: match guard {
                Guard::Lease => format!("{namespace}/{name}/{service}"),
                Guard::Once => format!("{namespace}/{name}.{generation}/{service}"),
            },
            run: task.slot.clone(),
            floor,
            holder: format!("{claim} on {machine}"),
            fence,
        }
    }

    /// The namespace of the task.
    pub fn namespace(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }
}

/// The IDs of tasks' leases. The lock group grants none of them to its clients.
pub const RESERVED_LEASES: Range<i64> = 0x7269_6000_0000_0000..0x7269_7000_0000_0000;

/// The lease ID of a claim. It is derived from the claim's ID, so it need not be stored.
fn reserved_lease_of(claim: &ClaimId) -> i64 {
    RESERVED_LEASES.start + lease_of(claim) % (RESERVED_LEASES.end - RESERVED_LEASES.start)
}

/// The lease ID of a claim whose task was started by release 0a461c7.
pub fn lease_of(claim: &ClaimId) -> i64 {
    let mut first = [0; 8];
    first.copy_from_slice(&blake3::hash(&claim.0).as_bytes()[..8]);
    ((u64::from_be_bytes(first) >> 1) as i64).max(1)
}

/// A report about a lease to the component that runs the task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseReport {
    /// The task may start, with this fencing token.
    Granted { token: u64 },
    /// The task must wait. The text is a reason for users.
    Waits(String),
    /// The lease is lost, and the task must stop.
    Lost(String),
    /// Another holder has already claimed the run.
    Spent(String),
}

/// A request to the lock group. All requests are idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockRequest {
    Grant {
        lease: i64,
        ttl_seconds: i64,
    },
    Renew {
        lease: i64,
    },
    /// Renews the lease of a lock's holder. The response is `Gone` also if the lease lives but its key for the lock was
    /// deleted. Voters of protocol 2 do not know this request.
    RenewHeld {
        name: String,
        lease: i64,
    },
    /// Joins a lock's queue, or returns the position that the lease already has there.
    Enqueue {
        name: String,
        lease: i64,
        holder: String,
    },
    /// Waits until the token is first in the queue, for at most `wait_ms`.
    Await {
        name: String,
        lease: i64,
        token: i64,
        wait_ms: u64,
    },
    Revoke {
        lease: i64,
    },
    /// Reads or changes the rights under a hard limit.
    Rights(RightsRequest),
    /// Reads or changes the permits under a disruption budget.
    Permits(PermitRequest),
    /// Claims an exactly-once run.
    Claim {
        name: String,
        run: String,
        floor: Option<String>,
        holder: String,
    },
}

/// A response from the lock group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockResponse {
    /// The lease was granted or renewed for its full lifetime.
    Lives,
    /// The lease already exists. Its remaining time is unknown.
    Exists,
    /// The lease or the queue position no longer exists.
    Gone,
    Placed {
        token: i64,
    },
    First,
    /// Another holder is ahead in the queue.
    Behind {
        holder: String,
    },
    /// The result of [`LockRequest::Rights`]. An error is a message for users.
    Rights(Result<RightsResponse, String>),
    /// The result of [`LockRequest::Permits`]. An error is a message for users.
    Permits(Result<Permits, String>),
    /// The requester has claimed the run, now or earlier.
    Mine {
        token: i64,
    },
    Taken {
        by: String,
    },
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{
    LeaseAction as Act, LeaseRenewer as Keeper, LeaseReport as Word, LockRequest as Ask, LockResponse as Answer,
};
