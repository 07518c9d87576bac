//! The part of the route table that concerns the audit log.

use super::route::{Section, get, post, put};
use super::table::{ANY_ADMIN, CLUSTER};
use crate::audit::{copies, list};

pub fn section() -> Section {
    let introduction = "Who did what. See [The audit log](teams/users.md#the-audit-log).";
    let routes = vec![
        get("/v1/audit", ANY_ADMIN, list::all).about(
            "List the audit log. It queries every machine that is up. Without `namespace`, a cluster administrator \
             gets the entries of all namespaces and of the cluster.",
        ),
        get("/v1/audit/here", ANY_ADMIN, list::here).for_peers().about("List the entries that this machine stores."),
        get("/v1/audit/retention", ANY_ADMIN, list::retention).about("Get the audit log's retention."),
        put("/v1/audit/retention", CLUSTER, list::set_retention)
            .about("Set the audit log's retention. Older entries are deleted."),
        post("/v1/audit/copies", CLUSTER, copies::receive)
            .for_peers()
            .about("Store copies of another machine's audit log. Only peers may."),
    ];
    Section { name: "Audit log", introduction, routes }
}
