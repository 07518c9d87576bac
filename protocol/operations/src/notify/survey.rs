//! Selects the findings that a scope's targets follow, and defines the facts that each machine reports for them.

use std::collections::BTreeMap;

use rialto_protocol::model::setting::{CLUSTER, Topic};
use rialto_protocol::view::{Trouble, View};
use rialto_protocol::wire::{PROTOCOL_TRUST, PROTOCOL_V6};
use serde::{Deserialize, Serialize};

use super::digest;
use crate::{findings, forecast};

/// The kind of the incident that stands for those beyond a target's limit.
pub(super) const OVERFLOW: &str = "overflow";
const KINDS_OF_PROTOCOL_4: [&str; 11] = [
    Trouble::MACHINE_DOWN,
    Trouble::QUORUM_LOST,
    Trouble::DISK_FILLING,
    Trouble::TASK_FAILING,
    Trouble::ROLLOUT_FAILED,
    Trouble::JOB_FAILED,
    Trouble::BACKUP_FAILED,
    Trouble::CERTIFICATE_EXPIRING,
    Trouble::TOKEN_EXPIRING,
    Trouble::SOURCE_FAILED,
    Trouble::UPGRADE_STOPPED,
];
/// For this long after the loss of a machine, the forecast's news are only a consequence of it, in ms.
const AFTERMATH_MS: u64 = 900_000;

/// A disk is filling once less than this percentage and these bytes are free.
pub(crate) const FILLING: (u64, u64) = (10, 20 << 30);
/// It has recovered once this percentage or these bytes are free.
const RECOVERED: (u64, u64) = (15, 30 << 30);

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
    pub(crate) const REPORT: &'static str = "machine";
}

/// The troubles of one scope, by the key of their incident.
pub(super) type Troubles = BTreeMap<u64, Trouble>;

pub(super) fn key_of(trouble: &Trouble) -> u64 {
    digest(&[trouble.kind, trouble.namespace.as_deref().unwrap_or_default(), &trouble.subject])
}

/// The key of the trouble that explains this one, if the scope has it.
pub(super) fn cause_of(trouble: &Trouble, all: &Troubles) -> Option<u64> {
    let (kind, subject) = trouble.cause.as_ref()?;
    let keys =
        [trouble.namespace.as_deref().unwrap_or_default(), ""].map(|namespace| digest(&[kind, namespace, subject]));
    keys.into_iter().find(|key| all.contains_key(key))
}

/// The troubles of all scopes, without the forecast.
pub(super) fn survey(view: &View<'_>) -> Vec<Trouble> {
    let mut all: Vec<_> = findings::symptoms(view, CLUSTER).into_iter().filter_map(Trouble::into_incident).collect();
    // An older peer that became the sender would report an incident that it does not know as ended.
    if !view.all_support(PROTOCOL_TRUST) {
        all.iter_mut().for_each(|trouble| trouble.is_uncertain |= !KINDS_OF_PROTOCOL_4.contains(&trouble.kind));
    }
    if !view.all_support(PROTOCOL_V6) {
        all.iter_mut().for_each(|trouble| trouble.is_uncertain |= trouble.kind == Trouble::MACHINE_UNFIT);
    }
    all
}

/// Selects from a survey, and adds the scope's forecast. A namespace gets its own troubles, the quorum, and those of
/// the machines that it uses.
pub(super) fn of_scope(view: &View<'_>, survey: &[Trouble], scope: &str) -> Troubles {
    let select = |trouble: &Trouble| match trouble.machine {
        _ if scope == CLUSTER || trouble.kind == Trouble::QUORUM_LOST => Some(trouble.clone()),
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
    let mut trouble = Trouble::new(Trouble::FORECAST, namespace, "forecast", format!("forecast: {text}"));
    let has_risks = risks.is_some_and(|risks| !risks.is_empty());
    trouble.stage = digest(&[&text]);
    trouble.is_uncertain = !has_risks || view.last_loss_ms().is_some_and(|ms| ms < AFTERMATH_MS);
    (has_risks || !forecast::is_all_clear(view, scope)).then_some(trouble)
}
