//! A finding is one thing that is wrong, or that would go wrong. Every report about health and safety is a selection of
//! findings.
//!
//! `kinds` has what all findings of one kind share. `advice` finds the weaknesses of an app's definition.
//! `stores` lists the places of a service's data, and `flushing` knows which programs flush their writes.
//! `passwords` recognises the passwords among its variables.

mod advice;
mod flushing;
mod kinds;
mod passwords;
mod stores;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::ids::PeerId;
#[doc(hidden)]
pub use advice::{AppVolume, Knowledge, advice, app_volumes, only_machine, plain_ports, web_port};
#[doc(hidden)]
pub use kinds::{ACCEPTED_BY_SERVICES, ACCEPTED_BY_VOLUMES, KINDS, Kind};
#[doc(hidden)]
pub use stores::{local_data, local_writes};

/// The most findings of one kind that [`lines`] lists.
const LINES_PER_KIND_MAX: usize = 20;

/// How much a finding matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "FindingSeverity")]
#[non_exhaustive]
pub enum Severity {
    /// Something is down, or one failure would cause an outage or lose data.
    Serious,
    /// It needs attention, but not at once.
    #[default]
    #[serde(other)]
    Warning,
}

impl Severity {
    pub fn word(self) -> &'static str {
        match self {
            Self::Serious => "serious",
            Self::Warning => "warning",
        }
    }
}

/// Something that is wrong. Its kind, namespace and subject identify it on every peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    pub kind: &'static str,
    /// `None` if it belongs to no single namespace.
    pub namespace: Option<String>,
    /// The name of the machine, service, volume, host or token.
    pub subject: String,
    pub severity: Severity,
    /// It does not name the finding's own namespace.
    pub text: String,
    /// The cure of this case. Without one, that of its kind applies.
    pub cure: Option<String>,
    /// The apps of its namespace that it concerns.
    pub apps: BTreeSet<String>,
    /// The kind and the subject of the finding that explains this one.
    pub cause: Option<(&'static str, String)>,
    /// The service whose lack of tasks the text already describes.
    pub pending_service: Option<String>,
    /// The machine, if the finding affects everything on one.
    pub machine: Option<PeerId>,
    /// It changes when there is something new to say, unlike the text, which can change at any time.
    pub stage: u64,
    /// Whether it may be beginning or ending, so that it is neither a failure nor a recovery yet.
    pub is_uncertain: bool,
    /// Whether an administrator has probably caused it on purpose.
    pub is_planned: bool,
    /// Whether it is shown, but opens no incident.
    pub is_quiet: bool,
}

impl Finding {
    pub fn new(kind: &'static str, namespace: Option<&str>, subject: impl Into<String>, text: String) -> Self {
        let severity = Kind::of(kind).map(|kind| kind.severity).unwrap_or_default();
        Self { kind, namespace: namespace.map(Into::into), subject: subject.into(), severity, text, ..Self::default() }
    }

    #[must_use]
    pub fn cured_by(self, cure: impl Into<String>) -> Self {
        Self { cure: Some(cure.into()), ..self }
    }

    #[must_use]
    pub fn in_app(mut self, app: &str) -> Self {
        self.apps.insert(app.into());
        self
    }

    /// The text, followed by the cure of this case.
    pub fn line(&self) -> String {
        self.cure.as_ref().map_or_else(|| self.text.clone(), |cure| format!("{}; {cure}", self.text))
    }

    /// The finding as notifications follow it, with the cure in its text. `None` if its kind is never an incident.
    #[doc(hidden)]
    pub fn into_incident(self) -> Option<Self> {
        Kind::of(self.kind)?.incident_after?;
        Some(Self { text: self.line(), cure: None, is_uncertain: self.is_uncertain || self.is_quiet, ..self })
    }

    /// Like [`Finding::line`], for a reader in `namespace`.
    fn line_in(&self, namespace: &str) -> String {
        let mut line = self.line();
        let Some(own) = self.namespace.as_deref().filter(|own| *own != namespace) else { return line };
        let title = format!("namespace {own}");
        if self.text.contains(&title) {
            return line;
        }
        let subject = self.subject.trim_end_matches('/');
        let starts = self.text.match_indices(subject).filter(|(at, _)| *at == 0 || self.text[..*at].ends_with(' '));
        let mut ends = starts.map(|(at, _)| at + subject.len());
        match ends.find(|end| self.text[*end..].starts_with([' ', ':', ','])) {
            Some(end) => line.insert_str(end, &format!(" in {title}")),
            None => line.insert_str(0, &format!("in {title}, ")),
        }
        line
    }
}

/// The certain findings as warnings for a reader in `namespace`.
#[doc(hidden)]
pub fn lines(findings: &[Finding], namespace: &str) -> Vec<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut lines = Vec::new();
    let pending: BTreeSet<_> =
        findings.iter().filter_map(|finding| Some((&finding.namespace, finding.pending_service.as_ref()?))).collect();
    let is_repeated =
        |one: &Finding| one.kind == Finding::SERVICE_DOWN && pending.contains(&(&one.namespace, &one.subject));
    for finding in findings.iter().filter(|finding| !finding.is_uncertain && !is_repeated(finding)) {
        let count = counts.entry(finding.kind).or_default();
        *count += 1;
        if *count <= LINES_PER_KIND_MAX {
            lines.push(finding.line_in(namespace));
        }
    }
    for (kind, count) in counts.into_iter().filter(|(_, count)| *count > LINES_PER_KIND_MAX) {
        lines.push(format!("further findings of the kind {kind}: {}; see `rialto check`", count - LINES_PER_KIND_MAX));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_names_a_foreign_namespace_after_the_subject() {
        let of = |text: &str| [Finding::new(Finding::VOLUME_FULL, Some("team"), "e", text.into()).cured_by("wait")];
        assert_eq!(lines(&of("volume e is full"), "team"), ["volume e is full; wait"]);
        assert_eq!(lines(&of("volume e is full"), "default"), ["volume e in namespace team is full; wait"]);
        assert_eq!(lines(&of("it is full"), "default"), ["in namespace team, it is full; wait"]);
    }

    #[test]
    fn many_findings_of_one_kind_hide_no_other_kind() {
        let mut all = vec![Finding::new(Finding::MACHINE_DOWN, None, "m", "down".into()); 25];
        all.push(Finding::new(Finding::DISK_FILLING, None, "m", "full".into()));
        let rest = "further findings of the kind machine_down: 5; see `rialto check`";
        assert_eq!(lines(&all, "default")[LINES_PER_KIND_MAX..], ["full", rest]);
    }
}
