//! Names what a failover needs from outside the cluster. No ledger shows whether that holds.

use std::collections::BTreeSet;

use rialto_protocol::api::listed;
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::view::View;

pub(super) fn of_scope(view: &View<'_>, scope: &str) -> Vec<String> {
    let apps_with = |test: &dyn Fn(&ServiceSpec) -> bool| {
        let apps = view.lasting_apps().filter(|(app, _)| scope == CLUSTER || app.namespace == scope);
        let found = apps.filter(|(_, spec)| spec.services.values().any(|one| one.replicas > 0 && test(one)));
        Some(listed(BTreeSet::from_iter(found.map(|(app, _)| app.name.clone())))).filter(|names| !names.is_empty())
    };
    let entry = match view.floating_addresses()[..] {
        [] => "try another machine's address, because the cluster has no floating address",
        _ => "use a floating address, or try another machine's",
    };
    let public = apps_with(&|one| one.gets_requests() || one.ports.iter().any(|port| port.host.is_some()));
    let pulled = apps_needing_registry(view, scope);
    let mounted = apps_with(&|one| one.container.mounts.filesystems.iter().any(|one| !one.device.starts_with("/dev/")));
    [
        public.map(|apps| format!("the clients of {apps} {entry}")),
        pulled.map(|apps| format!("the registries of {apps} answer")),
        mounted.map(|apps| format!("the file servers of {apps} answer")),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Lists the apps whose images have no second copy in the cluster.
fn apps_needing_registry(view: &View<'_>, scope: &str) -> Option<String> {
    let apps = view.lasting_apps().filter(|(app, _)| scope == CLUSTER || app.namespace == scope);
    let found = apps.filter(|(app, _)| view.failover_needs_registry(app));
    let names: BTreeSet<String> = found.map(|(app, _)| app.name.clone()).collect();
    (!names.is_empty()).then(|| listed(names))
}
