//! The part of the route table that concerns the standing forecast.

use super::route::{Section, get, put};
use super::table::{ANY_USER, CLUSTER};
use crate::forecast;

pub fn section() -> Section {
    let introduction = "What the loss of one machine or rack would leave down. See [The standing \
                        forecast](clusters/failures.md#the-standing-forecast).";
    let routes = vec![
        get("/v1/forecast", ANY_USER, forecast::show).about(
            "Get the answer. It covers all namespaces for a cluster administrator, and otherwise the request's.",
        ),
        put("/v1/forecast", CLUSTER, forecast::set).about("Set when the checks run."),
    ];
    Section { name: "Standing forecast", introduction, routes }
}
