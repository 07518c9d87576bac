//! Decides whether a request that one peer may have applied can be sent to another.

use hyper::Method;
use serde::Deserialize;

use crate::transport::Call;

/// A request body with an idempotency key.
#[derive(Deserialize)]
struct Keyed {
    change: String,
}

impl Call {
    /// Whether sending the request twice has the same effect and result as sending it once.
    pub(crate) fn is_repeatable(&self) -> bool {
        let (path, query) = self.path.split_once('?').unwrap_or((&self.path, ""));
        let keyed = self.body.as_ref().and_then(|body| serde_json::from_slice::<Keyed>(body).ok());
        let has_key = keyed.is_some_and(|keyed| !keyed.change.is_empty())
            || query.split('&').any(|pair| pair.starts_with("change="));
        let is_idempotent_action = matches!(
            path.split('/').skip(2).collect::<Vec<_>>()[..],
            ["locks", "sessions", _, "renew"]
                | ["apps", _, "images" | "check"]
                | ["secrets", _, "compare"]
                | ["images", _, "pull"]
                | ["machines", _, "drain" | "undrain"]
                | ["frameworks", _, "tasks" | "ack"]
                | ["frameworks", _, "tasks", _]
                | ["sso", "exchange"]
                | ["backup"]
        );
        self.method == Method::GET || self.method == Method::PUT || has_key || is_idempotent_action
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_idempotent_requests_are_repeatable() {
        for (call, expected) in [
            (Call::get("/v1/tasks/a.b.1/exec"), true),
            (Call::with(Method::PUT, "/v1/secrets/a", &json!({ "value": "" })), true),
            (Call::with(Method::POST, "/v1/runs", &json!({ "change": "01" })), true),
            (Call::bare(Method::DELETE, "/v1/apps/a?change=01"), true),
            (Call::bare(Method::POST, "/v1/locks/sessions/1f/renew"), true),
            (Call::bare(Method::POST, "/v1/locks/queues/renew"), false),
            (Call::with(Method::POST, "/v1/locks/values/a", &json!({ "value": "1", "if_revision": 0 })), false),
            (Call::with(Method::POST, "/v1/tokens", &json!({ "user": "change" })), false),
            (Call::with(Method::POST, "/v1/volumes", &json!({ "name": "a" })), false),
            (Call::bare(Method::POST, "/v1/tasks/a.b.1/restart"), false),
            (Call::bare(Method::DELETE, "/v1/volumes/a?force=true"), false),
        ] {
            assert_eq!(call.is_repeatable(), expected, "{call:?}");
        }
    }
}
