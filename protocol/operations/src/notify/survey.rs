//! Collects the troubles of the cluster, and selects those that a scope may learn of.

use std::collections::BTreeMap;

use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::setting::{CLUSTER, Topic};
use rialto_protocol::view::{Trouble, View};
use serde::{Deserialize, Serialize};

use super::digest;
use crate::{forecast, sources, upgrade};

pub(super) const QUORUM_LOST: &str = "quorum_lost";
pub(super) const SOURCE_FAILED: &str = "source_failed";
pub(super) const UPGRADE_STOPPED: &str = "upgrade_stopped";
pub(super) const FORECAST: &str = "forecast";
/// The kind of the incident that stands for those beyond a target's limit.
pub(super) const OVERFLOW: &str = "overflow";

/// A disk is filling once less than this percentage and these bytes are free.
const FILLING: (u64, u64) = (10, 20 << 30);
/// It has recovered once this percentage or these bytes are free.
const RECOVERED: (u64, u64) = (15, 30 << 30);
/// A machine's own certificate nears its end in the last quarter of its lifetime, but at most this long, in ms.
const EXPIRING_MS: u64 = 30 * 86_400_000;

/// How full a disk is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DiskLevel {
    #[default]
    Fine,
    Filling,
    Full,
}

impl DiskLevel {
    /// The level of a disk that is not full and had this level before, from its free and total bytes.
    pub fn next(self, free: u64, total: u64) -> Self {
        let (percent, bytes) = if self == Self::Fine { FILLING } else { RECOVERED };
        if free < bytes.min(total / 100 * percent) { Self::Filling } else { Self::Fine }
    }
}

/// What only one machine knows. Each machine reports it while the cluster has a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Facts {
    /// The level of the fullest disk of the data directory.
    pub disk: DiskLevel,
    /// Whether the machine votes in the lock group, knows a leader, and sees a majority of the voters.
    pub has_quorum: bool,
    /// The start and the end of the certificate of `--api-tls-cert`, in ms since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<(u64, u64)>,
}

impl Topic for Facts {
    const NAME: &'static str = "notification facts";
    const MAX: usize = 1;
}

impl Facts {
    /// The name of the report.
    pub(super) const REPORT: &'static str = "machine";
}

/// The troubles of one scope, by the key of their incident.
pub(super) type Troubles = BTreeMap<u64, Trouble>;

pub(super) fn key_of(trouble: &Trouble) -> u64 {
    digest(&[trouble.kind, trouble.namespace.as_deref().unwrap_or_default(), &trouble.subject])
}

/// The troubles of all scopes, without the forecast.
pub(super) fn survey(view: &View<'_>) -> Vec<Trouble> {
    let (mut all, live) = (view.troubles(), view.live_members());
    let facts = view.reports_of::<Facts>(CLUSTER, Facts::REPORT);
    for report in facts.iter().filter(|report| report.value.disk != DiskLevel::Fine) {
        let (name, is_full) = (view.name_of(&report.peer), report.value.disk == DiskLevel::Full);
        let text = match is_full {
            true => format!("a disk of {name} is full; tasks fail there until space is freed"),
            false => format!("a disk of {name} is more than {}% full", 100 - FILLING.0),
        };
        let mut trouble = Trouble::new(Trouble::DISK_FILLING, None, name, text);
        (trouble.machine, trouble.stage) = (Some(report.peer), is_full.into());
        trouble.is_uncertain = !live.contains(&report.peer);
        all.push(trouble);
    }
    for report in &facts {
        let Some((start, end)) = report.value.certificate else { continue };
        let now = view.cluster_time();
        if now >= end.saturating_sub(EXPIRING_MS.min(end.saturating_sub(start) / 4)) {
            let subject = format!("the API of {}", view.name_of(&report.peer));
            let (verb, at) = (if now < end { "expires" } else { "expired" }, rfc3339(end));
            let text = format!("the certificate for {subject} {verb} at {at}; replace the file of --api-tls-cert");
            let mut trouble = Trouble::new(Trouble::CERTIFICATE_EXPIRING, None, subject, text);
            (trouble.stage, trouble.is_uncertain) = ((now >= end).into(), !live.contains(&report.peer));
            all.push(trouble);
        }
    }
    // This needs no voter, so it also holds when all of them are down.
    if !facts.iter().any(|report| report.value.has_quorum && live.contains(&report.peer)) {
        let text = "the lock group has no quorum, so locks fail and strict singletons stop; see `rialto locks status`";
        all.push(Trouble::new(QUORUM_LOST, None, "locks", text.into()));
    }
    if let Some(backup) = view.cluster_backup().filter(|backup| backup.error.is_some() || backup.overdue) {
        let fault = backup.error.map_or("is overdue".into(), |error| format!("fails: {error}"));
        all.push(Trouble::new(Trouble::BACKUP_FAILED, None, "cluster", format!("the backup of the cluster {fault}")));
    }
    for (namespace, name, fault) in sources::failures(view) {
        let text = format!("source {name}: {fault}; see `{} source inspect {name}`", cli_for(&namespace));
        let stage = sources::failed_commit(view, &namespace, &name).map_or(0, |commit| digest(&[&commit]));
        let mut trouble = Trouble::new(SOURCE_FAILED, Some(&namespace), name, text);
        trouble.stage = stage;
        all.push(trouble);
    }
    all.extend(upgrade::failure(view).map(|text| Trouble::new(UPGRADE_STOPPED, None, "upgrade", text)));
    all
}

/// Selects from a survey, and adds the scope's forecast. A namespace gets its own troubles, the quorum, and those of
/// the machines that it uses.
pub(super) fn of_scope(view: &View<'_>, survey: &[Trouble], scope: &str) -> Troubles {
    let select = |trouble: &Trouble| match trouble.machine {
        _ if scope == CLUSTER || trouble.kind == QUORUM_LOST => Some(trouble.clone()),
        Some(machine) => {
            let mut trouble = trouble.clone();
            // A machine does not recover because the namespace's tasks have left it.
            trouble.is_uncertain |= !view.namespaces_on(&machine).contains(scope);
            Some(trouble)
        }
        None => (trouble.namespace.as_deref() == Some(scope)).then(|| trouble.clone()),
    };
    let mut all: Vec<Trouble> = survey.iter().filter_map(select).chain(forecast_trouble(view, scope)).collect();
    // Of two troubles with one key, the map keeps the last.
    all.sort_by_key(|trouble| (!trouble.is_uncertain, trouble.stage));
    all.into_iter().map(|trouble| (key_of(&trouble), trouble)).collect()
}

fn forecast_trouble(view: &View<'_>, scope: &str) -> Option<Trouble> {
    if forecast::is_switched_off(view) {
        return None;
    }
    let risks = forecast::risks(view, scope);
    let text = risks.as_deref().unwrap_or_default().join("; ");
    let namespace = Some(scope).filter(|scope| *scope != CLUSTER);
    let mut trouble = Trouble::new(FORECAST, namespace, "forecast", format!("forecast: {text}"));
    (trouble.stage, trouble.is_uncertain) = (digest(&[&text]), risks.is_none());
    risks.is_none_or(|risks| !risks.is_empty()).then_some(trouble)
}
