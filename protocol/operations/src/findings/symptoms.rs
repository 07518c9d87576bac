//! The symptoms that the machines' reports show. The brain does not read those.

use rialto_protocol::api::findings::Finding;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::view::View;

use super::failing_routes;
use crate::notify::{self, DiskLevel, FILLING, Facts, Target, digest};
use crate::{sources, upgrade};

/// A machine's own certificate nears its end in the last quarter of its lifetime, but at most this long, in ms.
const EXPIRING_MS: u64 = 30 * 86_400_000;
/// The machines report their facts within this time after the first target is added, in ms.
const FIRST_FACTS_MS: u64 = 10_000;

/// The symptoms of a namespace, or with [`CLUSTER`] all, that [`View::findings`] lacks.
pub fn reported_symptoms(view: &View<'_>, scope: &str) -> Vec<Finding> {
    let mut all = failing_routes(view);
    all.extend(of_machines(view));
    all.extend(crate::followed_images::findings(view));
    for (namespace, name, fault) in sources::failures(view) {
        let mut finding =
            Finding::new(Finding::SOURCE_FAILED, Some(&namespace), &name, format!("source {name}: {fault}"));
        finding.stage = sources::failed_commit(view, &namespace, &name).map_or(0, |commit| digest(&[&commit]));
        all.push(finding.in_app(&name).cured_by(format!("see `{} source inspect {name}`", cli_for(&namespace))));
    }
    // Only administrators may read the error.
    for target in notify::rows(view, |_| true).targets.into_iter().filter(|target| target.error.is_some()) {
        let text = format!("the last message to the target {} has failed", target.name);
        all.push(Finding::new(Finding::NOTIFICATION_FAILED, target.namespace.as_deref(), target.name, text));
    }
    all.extend(upgrade::failure(view).map(|text| Finding::new(Finding::UPGRADE_STOPPED, None, "upgrade", text)));
    let is_public = |finding: &Finding| finding.machine.is_some() || finding.kind == Finding::QUORUM_LOST;
    all.retain(|finding| scope == CLUSTER || finding.namespace.as_deref() == Some(scope) || is_public(finding));
    all
}

/// The machines report their facts only while the cluster has a target.
fn of_machines(view: &View<'_>) -> Vec<Finding> {
    let Some(first_at) = view.settings::<Target>().iter().map(|target| target.at).min() else { return Vec::new() };
    let now = view.cluster_time();
    let live = view.live_members();
    let facts = view.reports_of::<Facts>(CLUSTER, Facts::REPORT);
    let mut all = Vec::new();
    for report in facts.iter().filter(|report| report.value.disk != DiskLevel::Fine) {
        let name = view.name_of(&report.peer);
        let is_full = report.value.disk == DiskLevel::Full;
        let text = match is_full {
            true => format!("a disk of {name} is full; tasks fail there until space is freed"),
            false => format!("a disk of {name} is more than {}% full", 100 - FILLING.0),
        };
        let mut finding = Finding::new(Finding::DISK_FILLING, None, name, text);
        finding.machine = Some(report.peer);
        finding.stage = is_full.into();
        finding.is_uncertain = !live.contains(&report.peer);
        all.push(finding);
    }
    for report in &facts {
        let Some((start, end)) = report.value.certificate else { continue };
        if now >= end.saturating_sub(EXPIRING_MS.min(end.saturating_sub(start) / 4)) {
            let subject = format!("the API of {}", view.name_of(&report.peer));
            let verb = if now < end { "expires" } else { "expired" };
            let text = format!("the certificate for {subject} {verb} at {}", rfc3339(end));
            let mut finding = Finding::new(Finding::CERTIFICATE_EXPIRING, None, subject, text);
            finding.stage = (now >= end).into();
            finding.is_uncertain = !live.contains(&report.peer);
            all.push(finding.cured_by("replace the file of --api-tls-cert"));
        }
    }
    // This needs no voter, so it also holds when all of them are down.
    if !facts.iter().any(|report| report.value.has_quorum && live.contains(&report.peer)) {
        let text = "the lock group has no quorum, so locks fail and strict singletons stop";
        let mut finding = Finding::new(Finding::QUORUM_LOST, None, "locks", text.into());
        finding.is_uncertain = now.abs_diff(first_at) < FIRST_FACTS_MS;
        all.push(finding.cured_by("see `rialto locks status`"));
    }
    all
}
