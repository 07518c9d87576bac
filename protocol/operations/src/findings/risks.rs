//! The findings about what works now, but would not survive a failure.

use std::collections::BTreeMap;

use rialto_protocol::api::findings::{Finding, Knowledge, Severity, advice, app_volumes};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::model::volume::Named;
use rialto_protocol::view::View;

use crate::forecast::{Cause, Risk, StandingForecast, State};
use crate::notify::Target;

/// Adds the risks of a scope, or of one of its apps, to its symptoms.
pub(super) fn add(
    all: &mut Vec<Finding>,
    view: &View<'_>,
    scope: &str,
    only: Option<&str>,
    forecast: &StandingForecast,
) {
    let apps = view.lasting_apps().filter(|(app, _)| scope == CLUSTER || app.namespace == scope);
    let apps = apps.filter(|(app, _)| only.is_none_or(|only| only == app.name));
    let apps: BTreeMap<(&str, &str), &AppSpec> =
        apps.map(|(app, spec)| ((&*app.namespace, &*app.name), spec)).collect();
    for (&(namespace, app), spec) in &apps {
        for mut finding in advice(app, spec, &knowledge(&view.in_namespace(namespace), app, spec)) {
            finding.namespace = Some(namespace.into());
            all.push(finding);
        }
    }
    for risk in &forecast.risks {
        let finding = of_risk(risk, &apps, all);
        all.extend(finding);
    }

    for (app, _) in view.lasting_apps().filter(|(app, _)| apps.contains_key(&(&*app.namespace, &*app.name))) {
        // The forecast reports the only copy of an imported image as a serious risk.
        let is_forecast = |finding: &Finding| {
            forecast.risks.iter().any(|risk| {
                risk.cause == Cause::Image
                    && risk.namespace == finding.namespace
                    && risk.service.as_ref() == Some(&finding.subject)
            })
        };
        all.extend(view.image_copy_findings(app).into_iter().filter(|finding| !is_forecast(finding)));
    }

    if view.members_seen() < 2 {
        all.push(Finding::new(
            Finding::TOO_FEW_MACHINES,
            None,
            "cluster",
            "only one machine is up, so its loss stops everything".into(),
        ));
    } else if forecast.state != State::Current {
        let text = format!("room to fail over is not confirmed (forecast: {})", forecast.summary);
        let mut finding = Finding::new(Finding::FORECAST, None, "forecast", text);
        finding.severity = Severity::Warning;
        all.push(finding);
    }
    all.extend(missing_precautions(view, scope));
}

fn knowledge(view: &View<'_>, app: &str, spec: &AppSpec) -> Knowledge {
    let namespace = view.current_namespace();
    let has_default = view.namespace(namespace).is_some_and(|namespace| namespace.backup.is_some());
    let mut known = Knowledge::default();
    let (up, down) = view.members_by_state();
    known.machines = Some((up.len() + down.len()) as u32);
    known.checked = view.checked_services(app);
    for (name, volume) in app_volumes(app, spec) {
        let is_shared = matches!(volume.named, Named::Shared { .. });
        let declared =
            is_shared.then(|| view.declared_volume(&qualify(namespace, &name))).flatten().unwrap_or_default();
        // Another app may have exempted a shared volume from the namespace's default.
        if declared.options.backup.as_ref().map_or(has_default, |policy| !policy.disabled) {
            known.backed_up.insert(name.clone());
        }
        if declared.options.sync_always {
            known.synced.insert(name.clone());
        }
        known.copies.insert(name, declared.options.copies);
    }
    known
}

/// The finding for a risk of the forecast, unless it concerns another app, is accepted, or is in `known` already.
fn of_risk(risk: &Risk, apps: &BTreeMap<(&str, &str), &AppSpec>, known: &[Finding]) -> Option<Finding> {
    let kind = if risk.cause == Cause::LocalData { Finding::LOCAL_DATA } else { Finding::FORECAST };
    let subject = risk.service.as_deref().unwrap_or("cluster");
    let mut finding = Finding::new(kind, risk.namespace.as_deref(), subject, risk.text.clone());
    finding.cure = risk.cause.cure().map(String::from);
    if risk.machines.is_empty() {
        finding.severity = Severity::Warning;
    }
    let Some(namespace) = risk.namespace.as_deref() else { return Some(finding) };
    let (app, name) = subject.split_once('.')?;
    let service = apps.get(&(namespace, app))?.services.get(name)?;
    let is_settled = |kind| {
        service.accepts(kind)
            || known.iter().any(|one| one.kind == kind && one.subject == subject && one.namespace == risk.namespace)
    };
    let is_repeated = match risk.cause {
        // The volume has its own finding, unless it awaits its conversion or its copies share a rack.
        Cause::Volume => {
            let mut named = service.container.mounts.volumes.iter().filter(|volume| volume.name.is_some());
            named.any(|volume| service.options().volume(&volume.path).copies < 2)
                || known.iter().any(|one| {
                    one.kind == Finding::VOLUME_DEGRADED && one.namespace == risk.namespace && one.apps.contains(app)
                })
        }
        Cause::Placement => is_settled(Finding::PINNED),
        Cause::LocalData => is_settled(Finding::LOCAL_DATA),
        _ => false,
    };
    (!is_repeated && !service.accepts(kind)).then(|| finding.in_app(app))
}

fn missing_precautions(view: &View<'_>, scope: &str) -> Vec<Finding> {
    let mut targets = view.settings::<Target>();
    targets.retain(|target| target.scope == CLUSTER || target.scope == scope);
    let mut all = Vec::new();
    if targets.iter().all(|target| target.value.heartbeat_ms.is_some()) {
        let namespace = Some(scope).filter(|scope| *scope != CLUSTER);
        let text = if scope == CLUSTER { "no target hears of all failures" } else { "no target hears of a failure" };
        let mut finding = Finding::new(Finding::NO_NOTIFICATION, namespace, "notifications", text.into());
        finding.cure = (scope == CLUSTER).then(|| "run `rialto notify create ops --cluster --webhook URL`".into());
        all.push(finding);
    }
    if scope == CLUSTER && targets.iter().all(|target| target.value.heartbeat_ms.is_none()) {
        let text = "nothing outside would notice the loss of the whole cluster";
        all.push(Finding::new(Finding::NO_HEARTBEAT, None, "notifications", text.into()));
    }
    if view.cluster_backup().is_none_or(|backup| backup.policy.is_none()) {
        let text = "the cluster has no scheduled backup, so the loss of all machines loses its apps and secrets";
        let mut finding = Finding::new(Finding::BACKUP_MISSING, None, "cluster", text.into());
        // The users of a namespace cannot change that.
        finding.severity = if scope == CLUSTER { Severity::Serious } else { Severity::Warning };
        all.push(finding.cured_by("as a cluster administrator, run `rialto backups enable TARGET`"));
    }
    all
}
