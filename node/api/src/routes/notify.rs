//! The part of the route table that concerns notifications.

use rialto_protocol::model::access::Role;

use super::route::{Section, delete, get, post};
use crate::http::authorize::Access;
use crate::notify;

const ADMIN: Access = Access::Namespace(Role::Admin);

pub fn section() -> Section {
    let introduction =
        "Where the cluster reports its incidents. See [Notifications](clusters/monitoring.md#notifications).";
    let routes = vec![
        get("/v1/notifications", ADMIN, notify::list).about(
            "List the namespace's targets, with their open incidents. A cluster administrator also gets the cluster's.",
        ),
        post("/v1/notifications", ADMIN, notify::add).about("Add a target."),
        delete("/v1/notifications/{name}", ADMIN, notify::remove).about("Remove a target."),
        post("/v1/notifications/{name}/test", ADMIN, notify::test)
            .about("Send a test message from this peer. The request fails if the delivery does."),
    ];
    Section { name: "Notifications", introduction, routes }
}
