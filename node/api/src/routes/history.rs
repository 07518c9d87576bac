//! The part of the route table that concerns the history of runs and hours.

use super::route::{Section, get, post};
use super::table::{ANY_USER, CLUSTER, VIEWER};
use crate::history;

pub fn section() -> Section {
    let introduction = "The runs and the reserved hours of the last 30 days.";
    let routes = vec![
        get("/v1/history/runs", VIEWER, history::runs).about(
            "List the current and the earlier runs. It queries every machine that is up. See \
             [Earlier runs](programs/batch.md#earlier-runs).",
        ),
        get("/v1/history/runs/here", VIEWER, history::runs_here)
            .for_peers()
            .about("List the ended runs that this machine stores."),
        get("/v1/history/hours", ANY_USER, history::hours).about(
            "Get the reserved CPU, memory and GPU hours by namespace and user. Without `namespace`, it lists all of \
             the caller's. See [Hours](teams/namespaces.md#hours).",
        ),
        get("/v1/history/hours/here", ANY_USER, history::hours_here)
            .for_peers()
            .about("Get the hours that this machine stores."),
        post("/v1/history/copies", CLUSTER, history::receive_copies)
            .for_peers()
            .about("Store copies of another machine's history. Only peers may."),
    ];
    Section { name: "History", introduction, routes }
}
