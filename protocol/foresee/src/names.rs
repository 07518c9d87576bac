//! The names of apps and tasks in a forecast. Outside the default namespace they start with `NAMESPACE/`.

use rialto_protocol::base::ids::AppId;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::view::View;

/// The name of a namespace's app or task.
pub fn in_namespace(namespace: &str, name: &str) -> String {
    if namespace == NAMESPACE { name.into() } else { format!("{namespace}/{name}") }
}

/// Splits the result of [`in_namespace`].
pub(super) fn split(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or((NAMESPACE, name))
}

pub(super) fn of_app(app: &AppId) -> String {
    in_namespace(&app.namespace, &app.name)
}

/// The apps of all namespaces by name, and the frameworks with their templates.
pub(super) fn all_apps(view: View<'_>) -> std::collections::BTreeMap<String, AppSpec> {
    let apps = view.namespaces().flat_map(|namespace| {
        let view = view.in_namespace(&namespace.name);
        let mut apps: Vec<(String, AppSpec)> = view.apps().into_iter().map(|app| (app.app, app.spec)).collect();
        apps.extend(view.framework_templates().map(|(name, spec)| (name.to_string(), spec.clone())));
        apps.into_iter().map(|(name, spec)| (in_namespace(&namespace.name, &name), spec))
    });
    apps.collect()
}
