//! Messages and their wording.

use std::collections::BTreeMap;

use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::setting::{CLUSTER, Setting};
use rialto_protocol::view::{Trouble, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::survey::OVERFLOW;
use super::{Target, digest};

/// The maximum length of the event in a title, in bytes.
const TITLE_BYTES_MAX: usize = 120;

/// What an event says about its incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NotifyState {
    Firing,
    Changed,
    Resolved,
    Test,
}

/// The beginning of an incident, a change to it, or its recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NotifyEvent {
    /// It is the same if the event is delivered again, also by another machine.
    pub id: String,
    /// It is the same for all events of one incident at one target.
    pub incident: String,
    pub state: NotifyState,
    /// Such as `machine_down`. Later versions can add kinds.
    pub kind: String,
    /// `null` if it belongs to no single namespace.
    pub namespace: Option<String>,
    /// The name of the machine, service, volume, source, host or token.
    pub subject: String,
    pub text: String,
    /// When the incident was recorded, in RFC 3339.
    pub since: String,
    /// The `incident` that explains this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

impl NotifyEvent {
    /// The event as one line for people.
    pub fn line(&self) -> String {
        let state = match self.state {
            NotifyState::Firing => "Problem",
            NotifyState::Changed => "Update",
            NotifyState::Resolved => "Resolved",
            NotifyState::Test => "Test",
        };
        match self.namespace.as_deref().filter(|namespace| *namespace != NAMESPACE) {
            Some(namespace) => format!("{state} in {namespace}: {}", self.text),
            None => format!("{state}: {}", self.text),
        }
    }
}

/// The events that a target receives together. A webhook gets it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NotifyMessage {
    /// It is derived from the IDs of the events.
    pub id: String,
    pub cluster: String,
    pub target: String,
    /// The name of the machine that sends it.
    pub sender: String,
    pub title: String,
    /// One line for each event.
    pub text: String,
    /// The most urgent come first, and each consequence follows its cause.
    pub events: Vec<NotifyEvent>,
}

impl NotifyMessage {
    pub(super) fn new(view: &View<'_>, target: &Setting<Target>, mut events: Vec<NotifyEvent>) -> Self {
        // The cluster's own failures usually cause those of the namespaces.
        events.sort_by_cached_key(|one| {
            (one.state, one.kind == OVERFLOW, one.namespace.clone(), one.kind.clone(), one.subject.clone())
        });
        let ranks = events.iter().enumerate().map(|(at, event)| {
            let cause = position_of_cause(event, &events);
            (cause.unwrap_or(at), cause.is_some(), at)
        });
        let events: Vec<_> = BTreeMap::from_iter(ranks.zip(events.clone())).into_values().collect();
        let lines = lines(&events);
        let cluster = view.cluster_id().hex();
        // What follows a semicolon is advice.
        let first = lines.first().and_then(|line| line.split(';').next()).unwrap_or_default();
        let more = if lines.len() > 1 { format!(", and {} more", lines.len() - 1) } else { String::new() };
        Self {
            id: format!("{:016x}", digest(&Vec::from_iter(events.iter().map(|event| event.id.as_str())))),
            title: format!("[rialto {}] {}{more}", &cluster[..8], shortened(first, TITLE_BYTES_MAX)),
            cluster,
            target: target.name.clone(),
            sender: view.own_machine().map(|own| own.machine.name).unwrap_or_default(),
            text: lines.join("\n"),
            events,
        }
    }

    /// One line for each event. A consequence is indented under its cause.
    pub fn lines(&self) -> Vec<String> {
        lines(&self.events)
    }

    /// The message with which a user tries a target.
    pub fn test(view: &View<'_>, target: &Setting<Target>, user: &str) -> Self {
        let now = view.cluster_time();
        let incident = format!("{:016x}", digest(&[&target.value.secret, &now.to_string()]));
        let event = NotifyEvent {
            id: format!("{incident}-0"),
            incident,
            state: NotifyState::Test,
            kind: "test".into(),
            namespace: Some(target.scope.clone()).filter(|scope| scope != CLUSTER),
            subject: target.name.clone(),
            text: shortened(&format!("{user} is trying the target {}", target.name), usize::MAX),
            since: rfc3339(now),
            cause: None,
        };
        Self::new(view, target, vec![event])
    }
}

fn position_of_cause(event: &NotifyEvent, all: &[NotifyEvent]) -> Option<usize> {
    all.iter().position(|other| Some(&other.incident) == event.cause.as_ref() && other.state == event.state)
}

fn lines(events: &[NotifyEvent]) -> Vec<String> {
    let indent = |event: &NotifyEvent| if position_of_cause(event, events).is_some() { "  - " } else { "" };
    events.iter().map(|event| format!("{}{}", indent(event), event.line())).collect()
}

/// Whether a member of the cluster has this name.
pub(super) type IsMember<'a> = &'a dyn Fn(&str) -> bool;

/// The text of a recovery. It also holds if the subject was removed.
pub(super) fn recovery(kind: &str, subject: &str, is_forecast_off: bool, is_member: IsMember<'_>) -> String {
    match kind {
        Trouble::MACHINE_DOWN | Trouble::MACHINE_UNFIT | Trouble::DISK_FILLING if !is_member(subject) => {
            format!("machine {subject} was removed from the cluster")
        }
        Trouble::MACHINE_DOWN => format!("machine {subject} is no longer down"),
        Trouble::MACHINE_UNFIT => format!("machine {subject} is no longer unfit for tasks"),
        Trouble::DISK_FILLING => format!("the disk of {subject} is no longer short of space"),
        Trouble::TASK_FAILING => format!("{subject} no longer keeps failing"),
        Trouble::SERVICE_DOWN => format!("{subject} no longer lacks tasks"),
        Trouble::ROUTE_ERRORS => format!("the route {subject} no longer answers with errors"),
        Trouble::ROUTE_UNSERVED => format!("the route {subject} needs no more attention"),
        Trouble::VOLUME_BLOCKED => format!("volume {subject} is no longer blocked"),
        Trouble::VOLUME_DEGRADED => format!("volume {subject} is no longer degraded"),
        Trouble::VOLUME_FULL => format!("volume {subject} is no longer short of space"),
        Trouble::VOLUME_DAMAGED => format!("volume {subject} needs no more repair"),
        Trouble::BACKUP_MISSING => format!("volume {subject} no longer awaits its first backup"),
        Trouble::BACKUP_UNPROVEN => format!("{subject} no longer awaits a drill"),
        Trouble::ROLLOUT_FAILED => format!("{subject} no longer has a failed rollout"),
        Trouble::JOB_FAILED => format!("the job {subject} no longer fails"),
        Trouble::BACKUP_FAILED => format!("the backup of {subject} no longer fails"),
        Trouble::CERTIFICATE_EXPIRING => format!("the certificate for {subject} needs no more attention"),
        Trouble::TOKEN_EXPIRING => format!("the token {subject} was revoked, or expired an hour ago"),
        Trouble::QUORUM_LOST => "the lock group has a quorum again".into(),
        Trouble::SOURCE_FAILED => format!("source {subject} no longer fails"),
        Trouble::UPGRADE_STOPPED => "the stopped upgrade was cancelled or started again".into(),
        Trouble::FORECAST if is_forecast_off => "forecast: it is off, so its risks may remain".into(),
        Trouble::FORECAST => "forecast: survives the loss of any one machine".into(),
        OVERFLOW => "all incidents are reported one by one again".into(),
        _ => format!("the incident \"{}\" of {subject} has ended", kind.replace('_', " ")),
    }
}

/// One line of at most `bytes_max` bytes, which must be at least 3. Users' text can then forge no line and no header.
pub(super) fn shortened(text: &str, bytes_max: usize) -> String {
    let is_break = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
    let mut line = text.replace(is_break, " ");
    if line.len() > bytes_max {
        while line.len() + "...".len() > bytes_max && line.pop().is_some() {}
        line += "...";
    }
    line
}
