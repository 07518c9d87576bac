//! Decides which requests are recorded, and names their actions. A new route needs no row here.

/// How the requests of a route are recorded. A refusal is always recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recording {
    /// The route changes nothing.
    Never,
    Each,
    /// Programs call the route all the time, so equal requests share an entry.
    Summary,
}

/// The routes whose method misleads.
const EXCEPTIONS: &[(&str, &str, Recording)] = &[
    // These export data.
    ("GET", "/v1/apps/{app}/definition", Recording::Each),
    ("GET", "/v1/backup/locks", Recording::Each),
    ("GET", "/v1/blobs/{digest}", Recording::Each),
    ("GET", "/v1/images/{name}/archive", Recording::Each),
    ("GET", "/v1/ledger", Recording::Each),
    ("POST", "/v1/apps/{app}/check", Recording::Never),
    ("POST", "/v1/apps/{app}/images", Recording::Never),
    ("POST", "/v1/apps/{app}/volumes", Recording::Never),
    ("POST", "/v1/compose/plan", Recording::Never),
    ("POST", "/v1/files/missing", Recording::Never),
    ("POST", "/v1/foresee", Recording::Never),
    ("PUT", "/v1/frameworks/{framework}", Recording::Summary),
    ("POST", "/v1/frameworks/{framework}/ack", Recording::Summary),
    ("PUT", "/v1/frameworks/{framework}/groups/{group}", Recording::Summary),
    ("POST", "/v1/frameworks/{framework}/tasks", Recording::Summary),
    ("DELETE", "/v1/frameworks/{framework}/tasks/{id}", Recording::Summary),
    ("POST", "/v1/locks/queues/{name}", Recording::Summary),
    ("POST", "/v1/locks/sessions", Recording::Summary),
    ("DELETE", "/v1/locks/sessions/{session}", Recording::Summary),
    ("POST", "/v1/locks/sessions/{session}/renew", Recording::Summary),
    ("POST", "/v1/locks/values/{key}", Recording::Summary),
    ("DELETE", "/v1/locks/values/{key}", Recording::Summary),
    ("POST", "/v1/backup-secrets/check", Recording::Summary),
    ("POST", "/v1/secrets/{name}/compare", Recording::Summary),
    ("POST", "/v1/terminals/input", Recording::Summary),
];

impl Recording {
    /// `route` is a path pattern. `is_session` tells whether the request asks for a session.
    pub fn of(method: &str, route: &str, is_session: bool) -> Self {
        let is_read = matches!(method, "GET" | "HEAD");
        let method = if is_read { "GET" } else { method };
        match EXCEPTIONS.iter().find(|row| (row.0, row.1) == (method, route)) {
            Some((_, _, recording)) => *recording,
            None if is_read && !is_session => Self::Never,
            None => Self::Each,
        }
    }
}

/// Names an action by the fixed parts of its route, and by its method unless the route ends with a verb.
pub fn action(method: &str, route: &str) -> String {
    match (method, route) {
        ("PUT", "/v1/apps/{app}") | ("POST", "/v1/compose/deploy") => return "apps.deploy".into(),
        ("POST", "/v1/tasks/{task}/command" | "/v1/tasks/{task}/terminal") => return "tasks.exec".into(),
        ("POST", "/v1/locks/values/{key}") => return "locks.values.set".into(),
        _ => {}
    }
    let mut words: Vec<&str> =
        route.split('/').filter(|part| !matches!(*part, "" | "v1") && !part.contains('{')).collect();
    let ends_with_noun = words.len() < 2 || route.ends_with(['}', 's']);
    words.extend(match method {
        "GET" | "HEAD" => ends_with_noun.then_some("read"),
        "POST" => ends_with_noun.then_some("create"),
        "PUT" => Some("set"),
        "PATCH" => Some("change"),
        "DELETE" => Some("remove"),
        _ => Some("other"),
    });
    words.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_is_named_after_its_route() {
        for (method, route, name) in [
            ("POST", "/v1/apps/{app}/scale", "apps.scale"),
            ("PUT", "/v1/apps/{app}", "apps.deploy"),
            ("DELETE", "/v1/secrets/{name}", "secrets.remove"),
            ("POST", "/v1/backup", "backup.create"),
            ("POST", "/v1/volumes/{name}/backups", "volumes.backups.create"),
            ("GET", "/v1/tasks/{task}/exec", "tasks.exec"),
            ("GET", "/v1/apps", "apps.read"),
            ("HUNTER2", "/v1/apps", "apps.other"),
        ] {
            assert_eq!(action(method, route), name);
        }
    }

    #[test]
    fn a_new_route_is_recorded_unless_it_is_a_plain_read() {
        let of = |method, is_session| Recording::of(method, "/v1/new", is_session);
        assert_eq!([of("POST", false), of("DELETE", false), of("GET", true)], [Recording::Each; 3]);
        assert_eq!([of("GET", false), of("HEAD", false)], [Recording::Never; 2]);
    }
}
