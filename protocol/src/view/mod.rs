//! Read-only queries over a brain's state, in the shapes that the API, DNS and the task network need.
//!
//! Each submodule adds methods to [`View`] for one subject. [`cursor`] tracks a reader's position in an event log.

mod advice;
mod app_backups;
mod app_claims;
mod app_restores;
mod apps;
mod auto_resources;
mod autoscale;
mod awaited;
mod backup_secrets;
mod budgets;
mod certificate_choice;
mod certificate_work;
mod certificates;
mod cluster_backups;
mod copies;
pub mod cursor;
mod dependents;
mod disk_use;
mod disks;
mod drain_results;
mod drains;
mod drill_storage;
mod drills;
mod endpoints;
mod events;
mod exits;
pub mod explain;
mod facts;
mod failed_jobs;
mod findings;
mod fitness;
mod floating;
mod framework_tasks;
mod frameworks;
mod gateways;
mod hardware;
mod health;
pub mod history;
pub mod holds;
mod image_builds;
mod image_spares;
mod image_uses;
mod images;
mod ingress;
mod invitations;
mod lookup;
mod machine_pools;
mod machines;
mod mirror_status;
pub mod monitoring;
mod names;
mod namespaces;
mod near;
pub mod network;
pub mod network_members;
pub mod network_tenancy;
#[doc(hidden)]
pub mod new_work;
mod one_off;
mod outgoing;
mod outlook;
mod outputs;
mod overview;
mod paths;
mod pipelines;
mod places;
mod pool_demand;
mod port_reports;
mod port_warnings;
mod preemptions;
pub mod proxies;
mod reach;
mod readiness;
mod rebalance;
mod recoveries;
mod replicas;
mod restarts;
mod restore_findings;
mod restore_holds;
mod restores;
mod results;
mod retirement;
mod retry;
mod rights;
mod roles;
mod round_trips;
mod route_list;
mod routes;
mod runs;
mod samples;
mod schedules;
mod screening;
mod secret_holders;
mod settings;
mod shares;
mod shipped;
pub mod snapshot;
mod spare_tasks;
mod subnets;
mod switchovers;
mod task_service;
mod tasks;
mod ties;
mod tls;
mod tokens;
mod traffic;
mod usage;
mod versions;
mod volume_backups;
mod volume_details;
mod volume_groups;
mod volume_moves;
mod volume_presence;
mod volume_snapshots;
mod waiting_apps;

use std::sync::Arc;

use crate::base::ids::{AppId, PeerId};
use crate::base::time::Now;
use crate::brain::Brain;
use crate::ledger::Document;
use crate::model::ClaimState;
use crate::model::app::NAMESPACE;

pub use advice::AdviceDraft;
pub use app_claims::AppClaims;
pub use app_restores::{RestoreDuty, RestoreStep, RestoreWait};
pub use backup_secrets::{BackupUse, Repository};
pub use certificate_work::{CertificateNeeds, CertificateWork};
pub use certificates::CertificateSource;
pub use cluster_backups::{BackupTurn, OwnImage};
pub use disk_use::DiskWatch;
pub use drain_results::OpenDrain;
pub use drill_storage::DrillStorage;
pub use drills::{DrillDuties, RunningDrill};
pub use endpoints::{Endpoint, Endpoints};
pub use gateways::Gateways;
pub use image_builds::{ImageBuild, ImageSurvey};
pub use image_spares::{SpareCopy, Spares};
pub use image_uses::{Histories, ImageUses, RevisionImages};
pub use invitations::InvitationRoute;
pub use lookup::{Eligible, LookupError};
pub use machine_pools::PoolMember;
pub use names::{AppHosts, NameClient};
pub use outlook::ServiceOutlook;
pub use outputs::AppRuns;
pub use paths::PathEnd;
pub use places::Pair;
pub use pool_demand::Work;
use reach::Reach;
pub use recoveries::RecoveryTurn;
pub use restores::{RestorePlan, VolumeUser};
pub use results::{Definition, ResultWatch};
pub use retry::RetrySelection;
pub use routes::{Availability, RouteBackend, RouteEntry};
#[doc(hidden)]
pub use screening::Screened;
pub use secret_holders::SecretHolders;
pub use shares::NamespaceShare;
pub use shipped::{Retention, ShippedVersion};
pub use subnets::SubnetUsage;
pub use switchovers::PrimaryMove;
pub use task_service::TaskService;
use tasks::is_apart;
pub use tasks::{ClaimAt, TaskFilter};
#[doc(hidden)]
pub use ties::{Tie, TieKind};
pub use volume_backups::{BackupJob, BackupSource};
pub use volume_snapshots::{SnapshotAt, SnapshotDuty};

use crate::api::findings::Finding;
pub use crate::api::findings::Finding as Trouble;
pub use crate::ledger::index::token_checker::{TokenChecker, TokenFault};

/// Ends the suggestion of a command that only cluster administrators may run, in a message that any user can see.
const FOR_ADMINS: &str = " (needs a cluster administrator)";

/// A read-only view of a brain at one moment.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    pub(crate) brain: &'a Brain,
    pub(crate) now: Now,
    /// The namespace in which names are looked up.
    pub(crate) namespace: &'a str,
}

impl Brain {
    /// Returns a read-only view of this peer's state, which looks up names in the default namespace.
    pub fn view(&self, now: Now) -> View<'_> {
        View { brain: self, now, namespace: NAMESPACE }
    }
}

impl View<'_> {
    /// The number of machines that are considered alive, including this one.
    pub fn members_seen(&self) -> u32 {
        self.brain.members().live_count() as u32
    }

    /// The number of members, including those that are down.
    pub fn members_known(&self) -> u32 {
        self.brain.members().known_count() as u32
    }

    /// Whether a task has finished, according to the document or to a claim that is not recorded there yet. `revision`
    /// is the service's revision.
    pub(crate) fn is_finished(&self, document: &Document, service: &str, revision: u64, slot: &str) -> bool {
        let is_meant = |of: u64| of == revision || is_apart(slot);
        let outcome = document.outcome(service, slot);
        if outcome.is_some_and(|outcome| is_meant(outcome.revision) && !crate::steward::retry::is_retry(outcome)) {
            return true;
        }
        // A claim from before another revision's outcome does not count, even if it had the same revision as now.
        let floor = outcome.map(|outcome| outcome.attempt);
        let entries = self.brain.index().slots(&document.app, service).and_then(|slots| slots.get(slot));
        entries.into_iter().flatten().any(|entry| {
            let claim = &entry.claim;
            claim.state == ClaimState::Exited
                && is_meant(claim.revision)
                && Some(claim.attempt) > floor
                && document.spec.services[service].finishes(claim.exit_code)
                && !document.spec.services[service].restarts_together()
        })
    }

    /// The existing apps of all namespaces.
    pub(crate) fn living(&self) -> impl Iterator<Item = (&AppId, &Arc<Document>)> {
        self.apps_within(Reach::Cluster)
    }

    /// The display name of a peer's machine.
    pub fn name_of(&self, peer: &PeerId) -> String {
        self.brain.state().machine_name(peer)
    }

    /// Whether a peer was removed from the cluster.
    pub fn has_departed(&self, peer: &PeerId) -> bool {
        self.brain.index().departed.contains_key(peer)
    }
}

#[cfg(test)]
mod tests;
