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

/// The apps of all namespaces, by name.
pub(super) fn all_apps(view: View<'_>) -> std::collections::BTreeMap<String, AppSpec> {
    let apps = view.namespaces().flat_map(|namespace| {
        let apps = view.in_namespace(&namespace.name).apps().into_iter();
        apps.map(|app| (in_namespace(&namespace.name, &app.app), app.spec))
    });
    apps.collect()
}
