//! Routes as users see them.

use super::{Availability, RouteEntry, View};
use crate::api::{RouteRow, RouteTraffic};
use crate::base::order::OrderBy;
use crate::model::proxy::{HTTP_PORT, HTTPS_PORT};
use crate::model::route::AUTO;

impl RouteEntry {
    /// The host, and the path unless it is `/`.
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.route.path.trim_end_matches('/'))
    }

    /// The key under which a proxy counts the route's requests.
    pub fn id(&self) -> String {
        format!("{}/{}/{}/{}", self.app.namespace, self.app.name, self.service, self.name())
    }
}

impl View<'_> {
    /// The routes of the view's namespace, each with its [`RouteEntry::id`] if it is served. They lack their traffic.
    /// The arguments are the ports of this machine's proxy.
    pub fn route_rows(&self, http: Option<u16>, https: Option<u16>) -> Vec<(Option<String>, RouteRow)> {
        let (scheme, port) = match (http, https) {
            (Some(port), None) => ("http", Some(port).filter(|port| *port != HTTP_PORT)),
            (_, port) => ("https", port.filter(|port| *port != HTTPS_PORT)),
        };
        let (port, certificates) = (port.map(|port| format!(":{port}")).unwrap_or_default(), self.route_certificates());
        let row = |entry: RouteEntry| {
            let id = entry.refusal.is_none().then(|| entry.id());
            let (state, reason) = match (&entry.refusal, &entry.route.redirect) {
                (Some(refusal), _) => ("refused", Some(refusal.to_string())),
                (None, Some(redirect)) => ("redirect", Some(format!("to {}", redirect.to))),
                (None, None) if entry.route.forward_auth.is_some() && entry.auth_backends.is_empty() => {
                    (Availability::Unhealthy.word(), Some("the service in forward_auth has no ready task".into()))
                }
                (None, None) => (entry.availability.word(), None),
            };
            let url = format!("{scheme}://{}{port}{}", entry.host, entry.route.path.trim_end_matches('/'));
            let row = build!(RouteRow {
                url: if entry.host == AUTO { String::new() } else { url },
                certificate: certificates.get(&entry.host).filter(|_| id.is_some()).cloned(),
                host: entry.host,
                path: entry.route.path,
                app: entry.app.name,
                service: entry.service,
                state: state.into(),
                reason,
                ready_tasks: entry.backends.len() as u32,
                traffic: RouteTraffic::default(),
            });
            (id, row)
        };
        let apps = self.brain.state().routed_apps().keys().filter(|app| app.namespace == self.namespace);
        let mut rows: Vec<_> = apps.flat_map(|app| self.routes_of(app)).map(row).collect();
        rows.order_by(|(_, one), (_, other)| (&one.host, &one.path).cmp(&(&other.host, &other.path)));
        rows
    }
}
