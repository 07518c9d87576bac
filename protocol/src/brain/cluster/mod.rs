//! Cluster membership: which machines and users belong to the cluster, and this machine's own record.
//!
//! - `members`: drives the failure detector and turns its commands into actions and records.
//! - `admission`: invitations, and the admission of joining machines.
//! - `drains`: starts and ends this machine's drain, and records its result.
//! - `expired`: which records about expired tokens and invitations are deleted.
//! - `machine_record`: this machine's own record, and the requests that change it.
//! - `machine_labels`: the labels that users set on this machine while it runs.
//! - `place`: this machine's segments, site and relays.
//! - `removal`: permanent removal of a machine.
//! - `revocation`: revokes invitations, and undoes the admissions that were made without knowledge of that.
//! - `shutdown`: graceful shutdown, and the wait for other machines after a restart.
//! - `tokens`: creates and revokes users' tokens.
//! - `tls`: this machine's TLS listener, and the replacement of the cluster's TLS root.

mod admission;
mod drains;
mod expired;
mod machine_labels;
mod machine_record;
mod members;
mod place;
mod removal;
mod revocation;
mod shutdown;
pub(super) mod tls;
mod tokens;

use self::admission::Admissions;
use self::members::Links;
use self::place::Places;
use crate::brain::state::Applied;
pub(super) use drains::{change_drain, drain};
pub(super) use machine_labels::label_machine;
pub(super) use machine_record::{announce_restart, describe};
pub(super) use members::{REMEMBERED, unfreeze, unfreeze_all};
pub(super) use removal::{depart, depart_keeping_tokens, retire};
pub(super) use revocation::revoke;
pub(crate) use revocation::revoked_by_removal;
pub(super) use tls::advertise_tls;
pub(crate) use tls::{tls_listeners, tls_roots};
pub(crate) use tokens::tokens_to_keep;
pub(super) use tokens::{create_token, revoke_token};

/// This peer's work in progress on the cluster's membership.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    links: Links,
    pub(super) places: Places,
    /// The incarnation number that refutes a suspicion. It is applied once the executor has reported this machine's
    /// tasks.
    refuting: Option<u64>,
    /// This machine was shut down, and stops draining once the executor has reported its tasks.
    resuming: bool,
    admissions: Admissions,
    lost_revocations: tokens::LostRevocations,
}

impl Cluster {
    pub(super) fn observe(&mut self, applied: &Applied) {
        if let Applied::TokenRevocationLost { id, expires } = applied {
            self.lost_revocations.insert(*id, *expires);
        }
        if matches!(applied, Applied::Place | Applied::Machine { .. } | Applied::Departure { .. }) {
            self.places.review_soon();
        }
    }
}
