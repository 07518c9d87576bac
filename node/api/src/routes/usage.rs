//! The part of the route table that compares reservations with measured use.

use super::route::{Section, get};
use super::table::{ANY_USER, VIEWER};
use crate::usage::{self, advice, history, samples};

pub fn section() -> Section {
    let introduction = "What namespaces and services reserve, and what they use.";
    let routes = vec![
        get("/v1/usage", ANY_USER, usage::read).about(
            "Get each namespace's allocation and measured use. Without `namespace`, it lists all of the \
             caller's.",
        ),
        get("/v1/usage/history", ANY_USER, history::read).about(
            "Get the capacity, allocation and use of the last hour. Without `namespace`, it sums all of the caller's. \
             See [Charts](start/dashboard.md#charts).",
        ),
        get("/v1/apps/{app}/samples", VIEWER, samples::read).for_peers().about(
            "Get the CPU, memory, requests, kills and releases of an app's services, for each minute of up to a day. \
             See [Charts](start/dashboard.md#charts).",
        ),
        get("/v1/advice", VIEWER, advice::read).about(
            "Get the recommended reservations of services. See \
             [Sizing reservations](apps/placement.md#sizing-reservations).",
        ),
    ];
    Section { name: "Usage", introduction, routes }
}
