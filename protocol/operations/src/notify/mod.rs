//! Targets, incidents and their messages.
//!
//! One peer per target is its sender. It compares the cluster's troubles with the target's journal, records each
//! difference that lasts, and delivers the new entries. The journal is a report, so another peer can take over.
//!
//! | Module | Contents |
//! |---|---|
//! | `api` | The types of the HTTP API |
//! | `survey` | The troubles of each scope, and the facts that only one machine knows |
//! | `journal` | The incidents of one target, and the merge of several peers' journals |
//! | `sender` | When a trouble becomes an incident, and when a message is due |
//! | `notifier` | One peer's state machine for all targets |
//! | `message` | Messages and their wording |
//!
//! # Invariants
//!
//! - Notifications need no quorum. An event's ID depends only on its target's journal, and a sender records a delivery
//!   only after it succeeded.

mod api;
mod journal;
mod message;
mod notifier;
mod sender;
mod survey;
#[cfg(test)]
mod tests;

use rialto_protocol::model::secret::SETTING_PREFIX;
use rialto_protocol::model::setting::{CLUSTER, Topic};
use rialto_protocol::view::View;
use serde::{Deserialize, Serialize};

pub use api::{NotifyBody, NotifyKind, NotifyRow, NotifyTargets, rows};
pub use message::{NotifyEvent, NotifyMessage, NotifyState};
pub use notifier::{Delivery, Notifier, Step};
pub(crate) use survey::FILLING;
pub use survey::{DiskLevel, Facts};

/// The setting of a target. Its URL and credentials are in a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Target {
    /// The stored name of the secret, whose value is a [`NotifyBody`] in JSON. It also tells this target from an
    /// earlier one with the same name.
    pub secret: String,
    pub kind: NotifyKind,
    /// The part of the destination that is not secret.
    pub destination: String,
    /// With an interval in ms, the target gets heartbeats instead of incidents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
}

impl Topic for Target {
    const NAME: &'static str = "notification target";
    const MAX: usize = 16;
}

impl Target {
    /// Describes a new target in a scope. `id` must be random.
    pub fn new(view: &View<'_>, scope: &str, id: u64, kind: NotifyKind, destination: String) -> Self {
        let secret = match scope {
            CLUSTER => format!("{SETTING_PREFIX}notify/{id:016x}"),
            _ => format!("{SETTING_PREFIX}notify/{scope}/{}/{id:016x}", view.incarnation_of(scope)),
        };
        Self { secret, kind, destination, heartbeat_ms: None }
    }
}

/// The secrets of targets that have ended with their namespace, if this peer must delete them.
pub fn orphaned_secrets(view: &View<'_>) -> Vec<String> {
    if view.removed_namespaces().next().is_none() {
        return Vec::new();
    }
    let is_orphaned = |name: &str| {
        let mut parts = name.strip_prefix(SETTING_PREFIX)?.strip_prefix("notify/")?.split('/');
        let (scope, incarnation) = (parts.next()?, parts.next()?.parse::<u32>().ok()?);
        Some(incarnation < view.incarnation_of(scope))
    };
    let names = view.secret_versions().into_iter().map(|(name, _)| name);
    let orphans: Vec<String> = names.filter(|name| is_orphaned(name) == Some(true)).collect();
    // The choice of the worker visits every machine, so it comes last.
    if orphans.is_empty() || view.is_worker_for("notify") { orphans } else { Vec::new() }
}

/// A hash that every peer and every version computes alike.
pub(crate) fn digest(parts: &[&str]) -> u64 {
    let hash = blake3::hash(parts.join("\0").as_bytes());
    hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}
