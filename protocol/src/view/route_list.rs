//! Routes as users see them.

use super::RouteEntry;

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
