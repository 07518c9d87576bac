//! Summarizes the apps whose tasks wait to be placed, so that they do not crowd the other warnings out of the status.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, View};
use crate::ledger::Document;

/// The most apps of a group that keep their own warnings, and the number of names in a summary.
const NAMED_MAX: usize = 5;

/// The namespace and the name of an app.
type AppName = (String, String);

/// The app of a certain finding about a lack of tasks.
fn app_of(finding: &Finding) -> Option<AppName> {
    if finding.kind != Finding::SERVICE_DOWN || finding.is_uncertain {
        return None;
    }
    Some((finding.namespace.clone()?, finding.apps.first()?.clone()))
}

impl View<'_> {
    /// Removes the findings about waiting tasks if many apps have them, and returns the warnings that replace them.
    pub(super) fn summarize_waiting_apps(&self, findings: &mut Vec<Finding>) -> Vec<String> {
        let mut waiting = BTreeSet::new();
        let mut has_lost: BTreeMap<AppName, bool> = BTreeMap::new();
        for finding in findings.iter() {
            let Some(app) = app_of(finding) else { continue };
            let view = self.in_namespace(&app.0);
            let Some((_, document)) = view.living_of(Some(&app.1)).next() else { continue };
            let Some((_, name)) = finding.subject.split_once('.') else { continue };
            if self.waits_for_placement(document, name) {
                let is_new = finding.is_planned || document.spec.services[name].schedule.is_some();
                waiting.insert((finding.namespace.clone(), finding.subject.clone()));
                *has_lost.entry(app.clone()).or_default() |= !is_new;
            }
        }

        // An app that has lost tasks has an outage, which a long queue of new apps must not hide.
        let mut warnings = Vec::new();
        let mut summarized = BTreeSet::new();
        for (is_loss, state) in [(true, "have lost tasks whose replacements"), (false, "have tasks that")] {
            let apps: Vec<&AppName> = has_lost.keys().filter(|app| has_lost[*app] == is_loss).collect();
            if apps.len() > NAMED_MAX {
                warnings.push(self.waiting_apps_warning(&apps, state));
                summarized.extend(apps);
            }
        }

        findings.retain(|finding| {
            let is_summarized = app_of(finding).is_some_and(|app| summarized.contains(&app));
            let lacks_dependency = finding.cause.as_ref().is_some_and(|(kind, _)| *kind == Finding::SERVICE_DOWN);
            let waits = lacks_dependency || waiting.contains(&(finding.namespace.clone(), finding.subject.clone()));
            !(is_summarized && waits)
        });
        warnings
    }

    /// Whether the steward reports why it cannot place a service, or the owner of a sidecar.
    fn waits_for_placement(&self, document: &Document, name: &str) -> bool {
        let Some(spec) = document.spec.services.get(name) else { return false };
        let has_reasons = |service: &str| !self.reasons(&document.app, service).is_empty();
        has_reasons(name) || spec.sidecar_of().is_some_and(has_reasons)
    }

    fn waiting_apps_warning(&self, apps: &[&AppName], state: &str) -> String {
        let name = |(namespace, app): &AppName| {
            if namespace == self.namespace { app.clone() } else { format!("{app} in namespace {namespace}") }
        };
        let names: Vec<String> = apps.iter().copied().take(NAMED_MAX).map(name).collect();
        format!(
            "{} apps {state} wait to be placed: {} and {} more; `rialto check` lists them, and `rialto explain APP` says why",
            apps.len(),
            names.join(", "),
            apps.len() - names.len(),
        )
    }
}
