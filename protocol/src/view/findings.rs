//! The one list of what the ledger and the failure detector show to be wrong now.
//!
//! The module of each subject contributes its findings. A text names nothing of another namespace.

use std::collections::BTreeSet;

use super::{Finding, Reach, TokenFault, View};
use crate::base::ids::{AppId, PeerId};
use crate::base::time::rfc3339;
use crate::brain::resources;
use crate::ledger::Document;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::index::tokens::TokenRecord;
use crate::ledger::results::{Ending, Request};
use crate::membership::State;
use crate::model::change::ChangeKind;
use crate::model::namespace::{cli_for, unqualify};
use crate::model::rollout::Phase;

/// The longest time between the change that orders a rollback and the start of that rollback, in ms.
const ROLLBACK_MS: u64 = 600_000;
/// A token with a shorter lifetime is meant to expire, in ms.
const TOKEN_LIFETIME_MS_MIN: u64 = 86_400_000;
/// The earliest warning about a token, before its expiry, in ms.
const TOKEN_EXPIRING_MS: u64 = 7 * 86_400_000;

/// A finding about a service. `text` gets the service's full name.
pub(super) fn of_service(kind: &'static str, app: &AppId, name: &str, text: impl FnOnce(&str) -> String) -> Finding {
    let service = format!("{}.{name}", app.name);
    Finding::new(kind, Some(&app.namespace), &service, text(&service)).in_app(&app.name)
}

/// Whether an app is meant to last. The callers of single runs, frameworks and drills see their results themselves.
pub(super) fn is_lasting(document: &Document) -> bool {
    !document.spec.single_run && !document.app.is_framework() && document.spec.drill_mark().is_none()
}

/// Findings about a subject that has no namespace.
fn of_cluster(kind: &'static str, subject: &str, texts: impl IntoIterator<Item = String>) -> Vec<Finding> {
    texts.into_iter().map(|text| Finding::new(kind, None, subject, text)).collect()
}

impl View<'_> {
    /// The findings of all namespaces, and those that only cluster administrators may see.
    pub fn cluster_findings(&self) -> Vec<Finding> {
        self.findings_within(Reach::Cluster)
    }

    /// The findings of the view's namespace, and those about the machines.
    pub fn findings(&self) -> Vec<Finding> {
        self.findings_within(Reach::Namespace)
    }

    /// The findings of all namespaces that can be incidents. Their texts include their cures.
    pub fn troubles(&self) -> Vec<Finding> {
        self.cluster_findings().into_iter().filter_map(Finding::into_incident).collect()
    }

    pub(super) fn findings_within(&self, reach: Reach) -> Vec<Finding> {
        let mut all = self.machine_findings();
        all.extend(self.fitness_findings());
        all.extend(self.obstacles(reach));
        for (document, name) in self.services_within(reach) {
            all.extend(self.availability_findings(document, name));
            all.extend(self.memory_finding(document, name));
            all.extend(self.exit_finding(document, name));
            all.extend(self.preemption_finding(document, name));
            if is_lasting(document) {
                all.extend(self.rollout_finding(document, name));
                all.extend(self.job_finding(document, name));
            }
        }
        all.extend(self.conflict_findings(reach));
        all.extend(self.restore_findings(reach));
        all.extend(self.disk_limit_findings(reach));
        all.extend(self.snapshot_findings(reach));
        all.extend(self.certificate_findings(reach));
        let backups = self.backup_statuses(reach);
        all.extend(backups.iter().filter_map(|backup| self.backup_finding(backup)));
        all.extend(self.drill_findings(reach, &backups));
        all.extend(of_cluster(Finding::DRAIN_STALLED, "machines", self.drain_warnings(reach)));
        all.extend(of_cluster(Finding::ADDRESS_FAULT, "addresses", self.floating_warnings(reach)));
        all.extend(of_cluster(Finding::POOL_FAULT, "pools", self.pool_warnings(reach)));
        let faults = [self.namesakes(), self.floods(), self.subnet_warnings(), self.proxy_warnings()].concat();
        let faults = faults.into_iter().chain(self.floor_warning()).chain(self.encryption_warning());
        all.extend(of_cluster(Finding::MACHINE_FAULT, "machines", faults));
        if reach == Reach::Cluster {
            all.extend(self.cluster_backup_findings());
            all.extend(self.token_findings());
        }
        all
    }

    /// The findings that explain why tasks wait or get no traffic. Every list of tasks shows them, so they are cheap.
    pub(super) fn obstacles(&self, reach: Reach) -> Vec<Finding> {
        let mut all = self.volume_findings(reach);
        all.extend(self.mirror_findings(reach));
        all.extend(of_cluster(Finding::REPLACEMENTS_HELD, "machines", self.hold_remark(reach)));
        let ports = resources::shared_ports(&self.brain.env, self.only(reach));
        all.extend(of_cluster(Finding::PORT_CONFLICT, "ports", ports));
        all.extend(self.route_findings(self.only(reach)));
        all.extend(self.image_findings(reach));
        all.extend(of_cluster(Finding::MACHINE_FAULT, "machines", self.hardware_warnings()));
        all
    }

    /// A finding about the volume with this stored name.
    pub(super) fn of_volume(&self, kind: &'static str, stored: &str, text: String) -> Finding {
        let (namespace, name) = unqualify(stored);
        let mut finding = Finding::new(kind, Some(namespace), name, text);
        let users = if name.contains('/') { vec![name.to_string()] } else { self.brain.state().services_with(stored) };
        finding.apps = users.iter().filter_map(|name| Some(name.split_once('/')?.0.to_string())).collect();
        finding
    }

    /// The first of these machines that is down, as the cause of a finding.
    pub(super) fn lost_machine(&self, mut peers: impl Iterator<Item = PeerId>) -> Option<(&'static str, String)> {
        let lost = peers.find(|peer| self.brain.members().state(peer) == State::Down)?;
        Some((Finding::MACHINE_DOWN, self.name_of(&lost)))
    }

    /// How long ago the latest of the machines that are down went down, in ms.
    pub fn last_loss_ms(&self) -> Option<u64> {
        let times = self.members_by_state().1.into_iter().filter_map(|peer| self.brain.members().since(&peer));
        times.max().map(|since_ms| self.now.ms.saturating_sub(since_ms))
    }

    /// The namespaces that have a task or a volume on a machine.
    pub fn namespaces_on(&self, peer: &PeerId) -> BTreeSet<&str> {
        let index = self.brain.index();
        let tasks = index.claims_of(peer).filter(|claim| !claim.state.has_ended());
        let volumes = index.volumes.of(peer).filter(|volume| !volume.given_up).map(|volume| unqualify(&volume.name).0);
        tasks.map(|claim| claim.task.app.namespace.as_str()).chain(volumes).collect()
    }

    fn machine_findings(&self) -> Vec<Finding> {
        let index = self.brain.index();
        let mut all = Vec::new();
        for (peer, machine) in index.machines.iter() {
            let name = &machine.name;
            let state = self.brain.members().state(peer);
            if matches!(state, State::Suspect | State::Down) {
                let verb = if machine.switched_off { "was shut down, and has not returned" } else { "is down" };
                let mut down = Finding::new(Finding::MACHINE_DOWN, None, name, format!("machine {name} {verb}"));
                down.machine = Some(*peer);
                down.is_uncertain = state == State::Suspect;
                down.is_planned = machine.draining;
                all.push(down);
            }
            if state != State::Left && index.vitals.get(peer).is_some_and(|one| one.signed.vitals.is_disk_full()) {
                let text = format!("the disk is full on {name}; no task starts there until space is freed");
                let mut full = Finding::new(Finding::DISK_FILLING, None, name, text);
                full.machine = Some(*peer);
                full.stage = 1;
                full.is_uncertain = state != State::Alive;
                all.push(full);
            }
        }
        all
    }

    /// A rollout that has stopped or was rolled back automatically. The next one that succeeds ends the finding.
    fn rollout_finding(&self, document: &Document, name: &str) -> Option<Finding> {
        let (app, progress) = (&document.app, self.brain.state().progress_of(&document.app, name)?);

        // A restart that rescues a failing rollback counts as that rollback, so only its change records the success.
        let results = document.results();
        let revises = |request: &Request| request.targets.get(name).is_some_and(|target| target.is_revised);
        if !progress.is_on()
            && let Some((id, request)) = results.requests().rfind(|(_, request)| revises(request))
            && !request.by_steward
            && results.end(id).is_some_and(|end| end.ending == Ending::Succeeded)
        {
            return None;
        }

        let outcome = match progress.phase {
            Phase::Failed => Some("failed"),
            _ if progress.back && self.is_automatic_rollback(document, progress.began) => {
                Some("failed and was rolled back")
            }
            Phase::Done => return None,
            _ => None,
        };
        let reason = progress.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        let text = |service: &str| format!("the rollout of {service} {}{reason}", outcome.unwrap_or("runs"));
        let mut finding = of_service(Finding::ROLLOUT_FAILED, app, name, text);
        finding.stage = progress.began.wrapping_add(u64::from(progress.phase == Phase::Failed));
        finding.is_uncertain = outcome.is_none();
        Some(finding.cured_by(format!("see `{} events {}`", cli_for(&app.namespace), app.name)))
    }

    /// Whether a steward ordered the rollback that is closest in time to `began`.
    fn is_automatic_rollback(&self, document: &Document, began: u64) -> bool {
        let changes = self.brain.index().changes_of(&document.app);
        let records = changes.filter_map(|(owner, key)| Some(&self.brain.ledger().get(owner, key)?.record));
        let rollbacks = records.filter(|record| record.stamp.abs_diff(began) < ROLLBACK_MS).filter_map(|record| {
            let class = ClassifiedChange::decode(record.value.as_deref()?)?.class;
            let is_rollback = matches!(class.kind, ChangeKind::Rollback | ChangeKind::ServiceRollback);
            is_rollback.then_some((record.stamp.abs_diff(began), class.by_steward))
        });
        rollbacks.min().is_some_and(|(_, by_steward)| by_steward)
    }

    /// The tokens in the last quarter of their lifetime, and those that are still listed after their expiry.
    fn token_findings(&self) -> Vec<Finding> {
        let (checker, now) = (self.token_checker(), self.cluster_time());
        let finding = |record: &TokenRecord| {
            let (grant, lifetime) = (&record.grant, record.grant.expires.saturating_sub(record.created));
            let is_due = now >= grant.expires.saturating_sub(TOKEN_EXPIRING_MS.min(lifetime / 4));
            if !is_due || lifetime < TOKEN_LIFETIME_MS_MIN || record.is_from_sign_on() {
                return None;
            }
            let (stage, verb) = match checker.check(grant, 0) {
                Ok(()) => (0, "expires"),
                Err(TokenFault::Expired(_)) if checker.survives(grant, None) => (1, "expired"),
                Err(_) => return None,
            };
            let namespaces: Vec<&String> = checker.namespaces_in(grant).collect();
            let only = namespaces.first().filter(|_| namespaces.len() == 1 && !grant.cluster_admin);
            let (id, user, at) = (grant.id.hex()[..12].to_string(), &grant.user, rfc3339(grant.expires));
            let text = format!("the token {id} of {user} {verb} at {at}");
            let mut finding = Finding::new(Finding::TOKEN_EXPIRING, only.map(|name| name.as_str()), id, text);
            finding.stage = stage;
            Some(finding.cured_by("create another one, and revoke this one"))
        };
        self.token_records().filter_map(finding).collect()
    }
}
